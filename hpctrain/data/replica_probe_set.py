"""Reserves training samples as a probe set, on which the replicas' losses are compared.

No rank trains on them, so the comparison favors no rank's shard. They are not taken from the
validation set, which therefore stays unseen.
"""

from __future__ import annotations

import numpy as np
from torch import Tensor

from hpctrain.data.loading.nested_batch import BatchData
from hpctrain.data.spec import CompactDataset, Samples
from hpctrain.data.stateless_rng import RngPurpose, make_seeded_generator
from hpctrain.errors import ConfigError


class Subset:
    """A view of selected samples of a dataset, indexed from 0, like `torch.utils.data.Subset`.

    Args:
        base: The full dataset.
        rows: The selected indices into `base`, ascending.
    """

    def __init__(self, base: Samples, rows: np.ndarray) -> None:
        self._base = base
        self._rows = rows
        self.is_opaque = getattr(base, "is_opaque", False)

    @property
    def nbytes(self) -> int:
        """Size of the underlying dataset in bytes; the subset stores no samples itself."""
        return self._base.nbytes

    def __len__(self) -> int:
        return len(self._rows)

    def batch(self, indices: np.ndarray, epoch: int) -> tuple[BatchData, BatchData]:
        """Return the batch (inputs, targets) of the samples at `indices` within this subset."""
        return self._base.batch(self._rows[indices], epoch)

    def labels(self) -> np.ndarray | None:
        """Return the class of each sample in the subset, or None if there are no classes."""
        labels = self._base.labels()
        return None if labels is None else labels[self._rows]


class CompactDatasetSubset(Subset):
    """A subset of a dataset whose batches go to the GPU in a compact dtype, such as uint8."""

    def __init__(self, base: CompactDataset, rows: np.ndarray) -> None:
        super().__init__(base, rows)
        self._stored = base

    def read_raw_batch(self, indices: np.ndarray, epoch: int) -> tuple[Tensor, Tensor]:
        """Return a batch (inputs, targets) with unconverted inputs, such as uint8 images.

        They are smaller than float32 inputs, and so cheaper to copy to the GPU.
        """
        return self._stored.read_raw_batch(self._rows[indices], epoch)

    def to_model_inputs(self, inputs: Tensor) -> Tensor:
        """Convert raw inputs, such as uint8 images, to the model's inputs, on the same device."""
        return self._stored.to_model_inputs(inputs)


def hold_out_scoring_samples(samples: Samples, count: int, seed: int) -> tuple[Subset, Subset]:
    """Withhold `count` random training samples, on which the model replicas' losses are compared.

    Returns (remaining training samples, withheld samples).

    The split is identical on all ranks.

    Raises:
        ConfigError: No sample would remain for training.
    """
    if count >= len(samples):
        raise ConfigError(
            f"sync.probe_samples = {count} takes all {len(samples)} training samples; lower it, so "
            "that some are left to train on"
        )
    picked = make_seeded_generator(RngPurpose.PROBE, seed).permutation(len(samples))[:count]
    rest = np.ones(len(samples), bool)
    rest[picked] = False
    train = np.flatnonzero(rest)
    probe = np.sort(picked)
    if isinstance(samples, CompactDataset):
        return CompactDatasetSubset(samples, train), CompactDatasetSubset(samples, probe)
    return Subset(samples, train), Subset(samples, probe)
