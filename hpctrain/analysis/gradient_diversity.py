"""Measures a model's gradient diversity on its training set, for `hpctrain diversity`.

Nothing is trained and no run folder is touched. The module is in evaluation mode: dropout would add
its own noise to every sample's gradient and so raise B_S (Yin et al. 2018, section 5).
"""

from __future__ import annotations

import json
import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from hpctrain.config.loader import LoadedConfig
from hpctrain.config.resume_check import with_saved_class_labels
from hpctrain.control.device_setup import choose_device, set_thread_count
from hpctrain.control.rng_state import RngState
from hpctrain.errors import ConfigError
from hpctrain.params.flat import FlatModel
from hpctrain.research.noise import full_dataset_diversity
from hpctrain.research.noise.full_dataset_diversity import measure_diversity, measure_effective_rank
from hpctrain.research.noise.gradient_diversity import GradientDiversity, PerSampleGradientStats
from hpctrain.research.noise.per_sample_gradients import check_no_batch_norm
from hpctrain.runs.checkpoint import manifest, restore
from hpctrain.runs.lock.open_run import find_and_broadcast_checkpoint
from hpctrain.runs.run_folder import find_enclosing_run_folder
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, load_data_and_model


@dataclass(frozen=True)
class GradientDiversityReport:
    """A measurement of how much a model's per-sample gradients differ (gradient diversity).

    It is taken at a checkpoint or at initialization, and indicates how large a batch is useful.
    """

    source: str
    """The name of the configuration, such as its path."""
    checkpoint: str | None
    """None: the initial parameters of the configuration's seed."""
    step: int
    ranks: str
    batch_global: int
    """The configuration's initial global batch size."""
    diversity: GradientDiversity
    effective_rank: float | None
    """Effective rank of the per-sample gradients (grad_erank); None if not requested."""
    rank_samples: int

    def to_json(self) -> str:
        """Serialize the report as JSON, with null for inf and NaN. Local."""
        total = self.diversity
        content = {
            "source": self.source,
            "checkpoint": self.checkpoint,
            "step": self.step,
            "ranks": self.ranks,
            "batch_global": self.batch_global,
            "samples": total.samples,
            "population": total.population,
            **_stats_to_dict(total),
            "grad_erank": _finite_or_none(self.effective_rank),
            "grad_erank_samples": self.rank_samples,
            "layers": [{"name": name, **_stats_to_dict(layer)} for name, layer in total.layers],
        }
        return json.dumps(content, indent=1)


def measure_gradient_diversity(
    loaded: LoadedConfig,
    world: ProcessGroupInfo,
    *,
    checkpoint: Path | None = None,
    samples: int | None = None,
    rank_samples: int = 0,
) -> GradientDiversityReport:
    """Measure how much a model's per-sample gradients differ on its training set. Collective.

    The result is identical on all ranks.

    Args:
        loaded: The configuration: data, model, seed and device.
        world: The ranks that share the work.
        checkpoint: A run folder or a checkpoint; None: the initial parameters.
        samples: The size of a random subset to measure; None: all samples.
        rank_samples: The maximum number of samples for the effective rank; 0: skip it.

    Raises:
        UsageError: There is no such checkpoint, or `samples` is too small or too large.
        ConfigError: The model has batch normalization, or the checkpoint is of another model.
        DataError: The checkpoint is corrupt.
        NonFinite: A gradient is inf or NaN.
    """
    run = loaded.run
    comm = world.comm
    ckpt = None if checkpoint is None else find_and_broadcast_checkpoint(checkpoint, comm)
    device = choose_device(run.train.device, comm, share=run.train.share_gpus)
    set_thread_count(run.train.threads, comm)
    if ckpt and (folder := find_enclosing_run_folder(ckpt.path)):
        run = with_saved_class_labels(run, folder)
    rng = RngState(run.seed, comm.rank)
    run, data, flat = load_data_and_model(run, device, rng, comm, ckpt.path if ckpt else None)
    if ckpt is not None:
        _load_weights(flat, ckpt)
    flat.module.eval()
    seed = run.seed
    spec = data.spec
    # Fail on bad arguments before the slow measurement.
    full_dataset_diversity.choose_sample_indices(len(data.train), samples, seed)
    check_no_batch_norm(flat.module)
    diversity = measure_diversity(flat, spec, data.train, comm, count=samples, seed=seed)
    n_rank_samples = min(rank_samples, diversity.samples)
    effective_rank = None
    if n_rank_samples >= 2:
        effective_rank = measure_effective_rank(
            flat, spec, data.train, comm, count=n_rank_samples, seed=seed
        )
    data.close()
    return GradientDiversityReport(
        source=loaded.source,
        checkpoint=str(ckpt.path) if ckpt else None,
        step=ckpt.step if ckpt else 0,
        ranks=comm.topology.describe(),
        batch_global=run.batch.batch_global,
        diversity=diversity,
        effective_rank=effective_rank,
        rank_samples=n_rank_samples if effective_rank is not None else 0,
    )


def _load_weights(flat: FlatModel, ckpt: manifest.VerifiedCheckpoint) -> None:
    try:
        flat.load_state(restore.load_unsharded_component(ckpt.path, "model"))
    except ConfigError as error:
        raise ConfigError(f"{ckpt.path}: {error}") from None


def _stats_to_dict(moments: PerSampleGradientStats) -> dict[str, Any]:
    return {
        "sum_sq": moments.sum_sq,
        "sum_norm_sq": moments.sum_norm_sq,
        "delta_s": _finite_or_none(moments.delta_s),
        "b_s": _finite_or_none(moments.b_s),
        "resolved": moments.resolved,
        "s2": moments.s2,
        "mu2": moments.mu2,
    }


def _finite_or_none(value: float | None) -> float | None:
    return value if value is not None and math.isfinite(value) else None
