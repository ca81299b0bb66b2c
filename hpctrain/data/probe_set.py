"""Training samples kept aside, for a batch on which all replicas are compared.

Nobody trains on them, so the comparison favours nobody, whatever shard a rank has; they are not
of the held-out set, so that stays unseen.
"""

from __future__ import annotations

import numpy as np
from torch import Tensor

from hpctrain.data.nested_batch import Part
from hpctrain.data.spec import Samples, StoredSamples
from hpctrain.data.stateless_rng import Purpose, generator
from hpctrain.errors import ConfigError


class Subset:
    """Some samples of a set, numbered anew; a `Samples`.

    Args:
        base: The set.
        chosen: Its sample numbers, ascending.
    """

    def __init__(self, base: Samples, chosen: np.ndarray) -> None:
        self._base, self._chosen = base, chosen

    @property
    def nbytes(self) -> int:
        """Of the whole set: no sample is stored twice."""
        return self._base.nbytes

    def __len__(self) -> int:
        return len(self._chosen)

    def batch(self, indices: np.ndarray, epoch: int) -> tuple[Part, Part]:
        """As `Samples.batch`."""
        return self._base.batch(self._chosen[indices], epoch)

    def labels(self) -> np.ndarray | None:
        """As `Samples.labels`."""
        labels = self._base.labels()
        return None if labels is None else labels[self._chosen]


class StoredSubset(Subset):
    """Of samples that travel to a GPU as they are stored; a `StoredSamples` too."""

    def __init__(self, base: StoredSamples, chosen: np.ndarray) -> None:
        super().__init__(base, chosen)
        self._stored = base

    def stored(self, indices: np.ndarray, epoch: int) -> tuple[Tensor, Tensor]:
        """As `StoredSamples.stored`."""
        return self._stored.stored(self._chosen[indices], epoch)

    def expand(self, inputs: Tensor) -> Tensor:
        """As `StoredSamples.expand`."""
        return self._stored.expand(inputs)


def reserve(samples: Samples, count: int, seed: int) -> tuple[Subset, Subset]:
    """Local, equal on all ranks. `count` samples chosen at random, behind the rest.

    Raises:
        ConfigError: there would be nothing left to train on.
    """
    if count >= len(samples):
        raise ConfigError(
            f"sync.probe_samples = {count} takes all {len(samples)} training samples; keep some"
        )
    aside = generator(Purpose.PROBE, seed).permutation(len(samples))[:count]
    rest = np.ones(len(samples), bool)
    rest[aside] = False
    kept, probe = np.flatnonzero(rest), np.sort(aside)
    if isinstance(samples, StoredSamples):
        return StoredSubset(samples, kept), StoredSubset(samples, probe)
    return Subset(samples, kept), Subset(samples, probe)
