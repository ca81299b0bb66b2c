"""Checks the arguments `batch`, `lr_scaling` and `diversity` of `track`, before the first step."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch.optim import Optimizer

from hpctrain.batch import AdaBatch, AdaptiveTable, BatchTable, Diversity
from hpctrain.custom_loop.core.method_arguments import check_argument_type
from hpctrain.custom_loop.core.multi_optimizer import unwrap_optimizers
from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.errors import UsageError

LrScaling = Literal["none", "linear", "sqrt", "adascale"]
_LR_SCALINGS = ("none", "linear", "sqrt", "adascale")


@dataclass(frozen=True)
class BatchOptions:
    """The script's settings for measuring gradient diversity and adapting the batch size."""

    policy: BatchTable | None
    """The batch size policy; None if the script only measures."""
    lr_scaling: LrScaling
    metric: str
    """The metric of the gradient diversity, "euclidean" or "optimizer"; "" to measure nothing."""

    @classmethod
    def from_arguments(
        cls,
        optimizer: Optimizer,
        *,
        is_sharded: bool,
        batch: Any = None,
        lr_scaling: Any = None,
        diversity: Any = False,
    ) -> BatchOptions | None:
        """Check the arguments of `track`; return None if they ask for nothing.

        Raises:
            UsageError: An argument is wrong, or does not fit the optimizer or the model.
        """
        if diversity not in (False, True, "euclidean", "optimizer"):
            raise UsageError(
                f'diversity= got {diversity!r:.60}. Give it True, or the metric: "euclidean" or '
                '"optimizer"'
            )
        metric = diversity or ""
        if diversity is True:
            metric = "euclidean"
        if batch is None and lr_scaling is not None:
            raise UsageError("lr_scaling= has no effect without batch=; leave it out")
        if batch is not None:
            check_argument_type("batch", batch, BatchTable)
            _check_policy(batch, diversity)
            lr_scaling = _choose_lr_scaling(batch, lr_scaling, optimizer)
            wanted = "noise" in batch.needs or batch.measure == "on" or lr_scaling == "adascale"
            if diversity or wanted or batch.metric == "optimizer":
                metric = batch.metric
        if metric == "optimizer":
            _check_optimizer_metric(optimizer, is_sharded=is_sharded)
        if not batch and not metric:
            return None
        return cls(batch, lr_scaling or "none", metric)


def fit_policy_to_loader(
    policy: BatchTable, loader: PositionTrackingLoader | None, ranks: int
) -> tuple[BatchTable, int]:
    """Return the policy with its initial batch size, and the samples of one pass of all ranks.

    The initial batch size is that of one pass, unless the script has set `batch_global`.

    Raises:
        UsageError: The samples of a pass are unknown, or the policy's sizes cannot be reached.
    """
    per_pass = loader.global_batch_size if loader is not None else None
    if policy.micro_batch and per_pass not in (None, policy.micro_batch * ranks):
        raise UsageError(
            f"micro_batch={policy.micro_batch} differs from the loader's batches, which have "
            f"{per_pass} samples on {ranks} rank(s) together. Leave micro_batch out"
        )
    if not per_pass and policy.micro_batch:
        per_pass = policy.micro_batch * ranks
    if not per_pass:
        raise UsageError(
            "batch= must know how many samples a backward pass has. Give track a loader with a "
            "batch_size, or give the policy micro_batch=N, the samples of one pass on one rank"
        )
    if "batch_global" not in policy.model_fields_set:
        policy = policy.model_copy(update={"batch_global": per_pass})
    sizes = {"batch_global": policy.batch_global}
    if isinstance(policy, AdaptiveTable):
        sizes["batch_min"] = policy.smallest
        if not policy.smallest <= policy.batch_global <= policy.batch_max:
            raise UsageError(
                f"one batch of the loader has {per_pass} samples on {ranks} rank(s) together, "
                f"which is outside batch_min={policy.smallest} to batch_max={policy.batch_max}. "
                "Change these bounds, or the loader's batch size"
            )
    for key, size in sizes.items():
        if size % per_pass:
            raise UsageError(
                f"{key}={size} is no multiple of the {per_pass} samples that one batch of the "
                f"loader has on {ranks} rank(s) together. Give a multiple, or leave {key} out"
            )
    if isinstance(policy, AdaBatch) and (loader is None or loader.length is None):
        raise UsageError(
            "AdaBatch counts epochs, so give track a loader that has a length, or list the sizes "
            "by samples: Replay(plan=[[0, 64], [100_000, 128]])"
        )
    return policy, per_pass


def _check_policy(policy: BatchTable, diversity: Any) -> None:
    if policy.needs & {"epoch", "oracle"}:
        raise UsageError(
            f"{type(policy).__name__} needs the gradients of a whole epoch, which only `hpctrain "
            "train` collects. In a script use Diversity, which also follows the gradient diversity"
        )
    if diversity and policy.measure == "off":
        raise UsageError('diversity= contradicts measure="off" in batch=; leave one of them out')
    if isinstance(diversity, str) and diversity != policy.metric:
        raise UsageError(
            f'diversity="{diversity}" contradicts the metric of batch=, "{policy.metric}". Give '
            f'the policy metric="{diversity}", and leave diversity= out'
        )


def _choose_lr_scaling(policy: BatchTable, requested: Any, optimizer: Optimizer) -> LrScaling:
    """Return the rule by which the learning rate grows with the batch size."""
    if requested not in (None, *_LR_SCALINGS):
        raise UsageError(f"lr_scaling= got {requested!r:.60}. Give it one of {_LR_SCALINGS}")
    if policy.follows_schedule:
        if requested not in (None, "none"):
            raise UsageError(
                f'lr_scaling="{requested}" cannot be used with this policy, because '
                f"{type(policy).__name__} scales the learning rate itself; leave lr_scaling= out"
            )
        return "none"
    if requested == "adascale" and policy.measure == "off":
        raise UsageError(
            'lr_scaling="adascale" needs the gradient noise, but the policy in batch= turns its '
            'measurement off; leave measure="off" out'
        )
    if isinstance(policy, Diversity):
        return requested or "sqrt"
    is_sgd = all(isinstance(member, torch.optim.SGD) for member in unwrap_optimizers(optimizer))
    default: LrScaling = "sqrt"
    if is_sgd:
        default = "adascale" if "noise" in policy.needs else "linear"
    return requested or default


def _check_optimizer_metric(optimizer: Optimizer, *, is_sharded: bool) -> None:
    if is_sharded:
        raise UsageError(
            'the metric "optimizer" needs the optimizer\'s whole state, which FSDP shards. Give '
            "diversity=True"
        )
    for member in unwrap_optimizers(optimizer):
        name = type(member).__name__
        # Adamax has no second moment, and 8-bit variants store it quantized.
        is_adam = "Adam" in name and "Adamax" not in name and "8bit" not in name
        if not is_adam and "Muon" not in name:
            raise UsageError(
                'the metric "optimizer" works only with Adam or Muon, but the optimizer is '
                f"{name}. Use the Euclidean metric, which is the default"
            )
