"""Builds the policy that the [batch] section describes, and the measurements that it needs."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, cast

from hpctrain.batch.config import (
    AdaBatch,
    BatchTable,
    Cosine,
    CustomBatch,
    DiveBatch,
    Diversity,
    Fixed,
    Goodput,
    NormTest,
    Replay,
    Seesaw,
)
from hpctrain.batch.policy import BatchPolicy

if TYPE_CHECKING:
    from hpctrain.data.spec import Samples, Spec
    from hpctrain.params.flat import FlatModel
    from hpctrain.research.batch.replay_policy import RecordedBatchDecision
    from hpctrain.research.noise.epoch_diversity import EpochDiversity
    from hpctrain.transport.communicator import Communicator


def build_policy(config: BatchTable) -> BatchPolicy:
    """Create the batch size policy. Local.

    Raises:
        ConfigError: A recorded plan or the user's function cannot be used.
    """
    if hasattr(config, "build"):
        return cast("BatchPolicy", config.build())

    match config:
        case Fixed():
            from hpctrain.batch.fixed_batch_size import FixedBatchPolicy

            return FixedBatchPolicy(config.batch_global)
        case Diversity():
            from hpctrain.batch.diversity_policy import DiversityPolicy

            return DiversityPolicy(config)
        case AdaBatch():
            from hpctrain.research.batch.adabatch import AdaBatchPolicy

            return AdaBatchPolicy(config)
        case Seesaw():
            from hpctrain.research.batch.seesaw import SeesawPolicy

            return SeesawPolicy(config)
        case DiveBatch():
            from hpctrain.research.batch.divebatch import DiveBatchPolicy

            return DiveBatchPolicy(config)
        case NormTest():
            from hpctrain.research.batch.norm_test_policy import NormTestBatchSizePolicy

            return NormTestBatchSizePolicy(config)
        case Cosine():
            from hpctrain.research.batch.gradient_cosine_policy import GradientCosineBatchPolicy

            return GradientCosineBatchPolicy(config)
        case Goodput():
            from hpctrain.research.batch.goodput import GoodputBatchSizePolicy

            return GoodputBatchSizePolicy(config)
        case Replay():
            from hpctrain.research.batch.replay_policy import build_batch_size_replay

            return build_batch_size_replay(config)
        case CustomBatch():
            from hpctrain.research.batch.custom_policy import build_custom_batch_policy

            return build_custom_batch_policy(config)
    raise config.missing_build_error()


def build_epoch_diversity(config: BatchTable, flat: FlatModel) -> EpochDiversity | None:
    """Create DiveBatch's estimator of an epoch's diversity, if the policy needs it. Local."""
    if "epoch" not in config.needs:
        return None
    from hpctrain.research.noise.epoch_diversity import EpochDiversity

    return EpochDiversity(flat.n_params, flat.grads_P.device)


def build_exact_diversity(
    config: BatchTable,
    flat: FlatModel,
    spec: Spec,
    train: Samples,
    comm: Communicator,
    heartbeat: Callable[[], None],
) -> Callable[[], float] | None:
    """Return a collective function that measures B_S over `train`, if the policy needs it. Local.

    Raises:
        ConfigError: The model has batch normalization, and so no per-sample gradients.
    """
    if "oracle" not in config.needs:
        return None
    from hpctrain.research.noise.full_dataset_diversity import measure_diversity
    from hpctrain.research.noise.per_sample_gradients import check_no_batch_norm

    check_no_batch_norm(flat.module)
    return lambda: measure_diversity(flat, spec, train, comm, tell=heartbeat).b_s


def load_replayed_lr_decisions(config: BatchTable) -> list[RecordedBatchDecision] | None:
    """Return the replayed run's decisions on the learning rate, or None without a replay. Local."""
    if not (isinstance(config, Replay) and config.replays):
        return None
    from hpctrain.research.batch.replay_policy import load_recorded_batch_sizes

    return [line for line in load_recorded_batch_sizes(config) if line.lr_height is not None]
