"""Averages the further entries of a loss that returns a dictionary, over samples and ranks.

Like the loss, they are divided by the number of tokens if the model has a method `counts`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

import torch
from torch import Tensor

from hpctrain.models.custom_loss import LossTerms
from hpctrain.transport.communicator import Communicator


class TrainingTerms:
    """Sums a step's terms on the device, for the all-reduce that carries the loss. Local.

    Args:
        names: The terms that the all-reduce has room for, identical on all ranks.
        device: The model's device.
    """

    def __init__(self, names: Sequence[str], device: torch.device) -> None:
        self.names = list(names)
        self.unknown_names: set[str] = set()
        """The terms that the loss did not return when it was probed."""
        self._sums_T2 = torch.zeros(len(names), 2, dtype=torch.float64, device=device)

    def add(self, terms: LossTerms, scale: float, weight: float) -> None:
        """Add a pass's terms times `scale`, and the pass's `weight` in the mean."""
        self.unknown_names.update(terms.keys() - self.names)
        for row, name in enumerate(self.names):
            if name in terms:
                self._sums_T2[row, 0] += terms[name].sum() * scale
                self._sums_T2[row, 1] += weight

    def pop_sums(self) -> Tensor:
        """Return each term's sum and weight as one (2 T,) vector, and start again from zero."""
        sums_T2 = self._sums_T2
        self._sums_T2 = torch.zeros_like(sums_T2)
        return sums_T2.flatten()

    def name_means(self, sums: Sequence[float]) -> dict[str, float]:
        """Return the means by name, from the all-reduced result of `pop_sums`."""
        rows = zip(self.names, sums[::2], sums[1::2], strict=False)
        return {name: total / weight for name, total, weight in rows if weight}


class ValidationTerms:
    """Sums the terms of a validation. Its batches and ranks may have different ones."""

    def __init__(self) -> None:
        self._sums: dict[str, Tensor | float] = defaultdict(float)
        self._counts: dict[str, float] = defaultdict(float)

    def add(self, terms: LossTerms, count: float) -> None:
        """Add the terms of a batch with `count` samples or tokens. Local."""
        for name, term_B in terms.items():
            self._sums[name] += term_B.double().sum()
            self._counts[name] += count

    def reduce(self, comm: Communicator) -> dict[str, float]:
        """Return the means over all ranks, by name. Collective."""
        own = {name: [float(total), self._counts[name]] for name, total in self._sums.items()}
        sums: dict[str, float] = defaultdict(float)
        counts: dict[str, float] = defaultdict(float)
        for of_rank in comm.allgather_json(own):
            for name, (total, count) in of_rank.items():
                sums[name] += total
                counts[name] += count
        return {name: sums[name] / counts[name] for name in sums if counts[name]}
