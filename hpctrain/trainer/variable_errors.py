"""Measures the error of each target variable of array files, and that of persistence.

Persistence is the forecast that repeats the last observation.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from hpctrain.data.arrays.dataset import OnDiskArrayDataset
from hpctrain.data.arrays.fields import name_variables
from hpctrain.data.config import ArrayFiles
from hpctrain.data.loading.map_dataset import TorchDatasetAdapter
from hpctrain.data.loading.sampler import eval_batch_indices
from hpctrain.trainer.training_context import TrainingContext


class VariableErrors:
    """Sums the squared errors of a validation by variable, in the original units."""

    def __init__(self, ctx: TrainingContext) -> None:
        self._ctx = ctx
        _, dataset = _get_validation_set(ctx)
        targets = dataset.target_array
        self._names = name_variables([array.name for array in targets.arrays])
        # A sample is summed in equal parts, each of which has one variable and one scale.
        scales = np.array(ctx.spec.target_std or [1.0])
        n_values = sum(targets.sizes)
        self._part_size = math.gcd(*targets.sizes, n_values // len(scales))
        starts_P = np.arange(0, n_values, self._part_size)
        self._scale_P = scales[starts_P * len(scales) // n_values]
        self._variable_P = np.searchsorted(np.cumsum(targets.sizes), starts_P, side="right")
        self._sums_2P = torch.zeros(2, len(starts_P), dtype=torch.float64, device=ctx.device)
        self._persistence: dict[str, float] | None = None if dataset.lead else {}

    @classmethod
    def create(cls, ctx: TrainingContext) -> VariableErrors | None:
        """Return None unless the errors by variable say more than the run's `rmse`. Local."""
        config = ctx.config.data
        has_rmse = ctx.spec.task == "regression" and not hasattr(ctx.flat.module, "per_sample_loss")
        if not isinstance(config, ArrayFiles) or config.collate or not has_rmse:
            return None
        has_several = isinstance(config.targets, list) and len(config.targets) > 1
        return cls(ctx) if config.lead or has_several or len(ctx.spec.target_std) > 1 else None

    def add(self, error_BK: Tensor, targets: Tensor) -> None:
        """Add a batch's errors in the units of its targets (B, ...), whose NaN are gaps. Local."""
        shape = (len(targets), -1, self._part_size)
        self._sums_2P[0] += error_BK.detach().reshape(shape).square().sum(2).double().sum(0)
        self._sums_2P[1] += (~targets.isnan()).reshape(shape).sum((0, 2))

    def finish(self) -> dict[str, float]:
        """Return the metrics of the batches since the last call, by name. Collective."""
        metrics = self._reduce("rmse", self._scale_P)
        if self._persistence is None:  # it does not depend on the model
            lead = _get_validation_set(self._ctx)[1].lead
            for indices in list_validation_indices(self._ctx):
                last = read_observed_targets(self._ctx, indices)
                change = (read_observed_targets(self._ctx, indices, lead) - last).to(
                    self._ctx.device
                )
                self.add(change.nan_to_num(), change)
                self._ctx.send_watchdog_heartbeat("evaluate")
            self._persistence = self._reduce("persistence_rmse", 1.0)
        return metrics | self._persistence

    def _reduce(self, metric: str, scale_P: np.ndarray | float) -> dict[str, float]:
        squares_P, count_P = self._sums_2P.cpu().numpy()
        parts = (squares_P * scale_P**2, count_P)
        sums_2V = np.stack([np.bincount(self._variable_P, weights) for weights in parts])
        self._sums_2P.zero_()
        self._ctx.comm.allreduce(sums_2V.reshape(-1))
        return {
            f"{metric}_{name}": math.sqrt(squares / count)
            for name, (squares, count) in zip(self._names, sums_2V.T, strict=True)
            if count
        }


def list_validation_indices(ctx: TrainingContext) -> list[np.ndarray]:
    """Return the indices of this rank's share of the validation set, in batches. Local."""
    batch = ctx.config.evaluate.batch_for(ctx.spec.sample_values)
    return eval_batch_indices(
        len(ctx.data.test),
        ctx.comm.rank,
        ctx.comm.size,
        batch,
        never_single=ctx.eval_needs_two_samples,
    )


def read_observed_targets(
    ctx: TrainingContext, indices: Sequence[int] | np.ndarray, ahead: int = 0
) -> Tensor:
    """Read the target variables (B, ...) of a forecast's validation samples as float64. Local.

    They are in their original units, and lie `ahead` rows after each sample's last input.
    """
    samples, dataset = _get_validation_set(ctx)
    rows = dataset.find_input_rows(samples.rows[np.asarray(indices)]) + ahead
    with samples.reader.lock:  # a background thread reads batches from the same files
        return torch.from_numpy(dataset.target_array.read_observed(rows).astype(float))


def _get_validation_set(ctx: TrainingContext) -> tuple[TorchDatasetAdapter, OnDiskArrayDataset]:
    samples = ctx.data.test
    assert isinstance(samples, TorchDatasetAdapter)
    assert isinstance(samples.dataset, OnDiskArrayDataset)
    return samples, samples.dataset
