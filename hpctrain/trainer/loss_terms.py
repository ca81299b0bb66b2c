"""Averages the further entries of a loss that returns a dictionary, over samples and ranks.

Like the loss, they are divided by the number of tokens if the model has a method `counts`.
"""

from __future__ import annotations

import math
import sys
from collections import defaultdict
from collections.abc import Sequence
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn

from hpctrain.errors import ConfigError
from hpctrain.models.custom_loss import LossTerms
from hpctrain.transport.communicator import Communicator

_SECOND_VALUE = (
    "the second value that per_sample_loss returns is logged as the accuracy and is not trained, "
    "but it {}. To train and log several terms, return a dictionary such as "
    '{{"loss": first + second, "second": second}}'
)
_MAX_LATE_TERMS = 100
"""Each new name costs an all-gather, and then lengthens every step's all-reduce."""
_TOO_MANY_TERMS = (
    f"per_sample_loss has returned {_MAX_LATE_TERMS} new entries since its first step, and further "
    "ones are not logged. Return the same names in every step"
)


class TrainingTerms:
    """Sums a step's terms on the device, for the all-reduce that carries the loss.

    Their names come from the real steps. Only `agree_on_names` is collective.

    Attributes:
        names: The terms that the all-reduce has room for, identical on all ranks.
        is_first_step: True until a model with its own loss has made a step in this job.
        warning: A mistake that the first step has shown, or "".
    """

    def __init__(self, module: nn.Module, device: torch.device) -> None:
        self.names: list[str] = []
        self.is_first_step = hasattr(module, "per_sample_loss")
        self.warning = ""
        self._has_untrained_term = False
        self._max_names = sys.maxsize
        # With `counts`, the accuracy of a sample is its number of correct tokens.
        self._max_accuracy = math.inf if hasattr(module, "counts") else 1.0
        self._zero_2 = torch.zeros(2, dtype=torch.float64, device=device)
        self._sums: dict[str, Tensor] = {}
        """The sum and the weight of each term of this step, as (2,) tensors."""
        self.new_names: dict[str, None] = {}
        """The terms that this rank has seen since the ranks last agreed, in their order."""

    def inspect_result(self, returned: Any) -> None:
        """Note if the second value of the loss's pair is no accuracy. This waits for a GPU."""
        correct_B = returned[1] if isinstance(returned, tuple) else None
        if correct_B is None:
            return
        is_accuracy = not ((correct_B < 0) | (correct_B > self._max_accuracy)).any()
        if correct_B.requires_grad:
            self.warning = _SECOND_VALUE.format("has a gradient, as a term of the loss would")
            # A soft accuracy has a gradient too, and a part of the loss is trained anyway.
            self._has_untrained_term |= not (is_accuracy or _is_part_of(correct_B, returned[0]))
        elif not is_accuracy:
            self.warning = _SECOND_VALUE.format("lies outside 0 to 1")

    def add(self, terms: LossTerms, scale: float, weight: float) -> None:
        """Add a pass's terms times `scale`, and the pass's `weight` in the mean."""
        for name, term_B in terms.items():
            if name not in self.names and len(self.names) < self._max_names:
                self.new_names[name] = None
            if name not in self._sums:
                self._sums[name] = self._zero_2.clone()
            self._sums[name][0] += term_B.sum() * scale
            self._sums[name][1] += weight

    def agree_on_names(self, comm: Communicator, *, is_new_run: bool = False) -> str:
        """Append the new names of all ranks to `names`, and return a warning or "". Collective.

        Raises:
            ConfigError: The loss of a new run returns a second term in the accuracy's place.
        """
        own = [list(self.new_names), self.warning, self._has_untrained_term]
        names, warnings, has_untrained_terms = zip(*comm.allgather_json(own), strict=True)
        if is_new_run and any(has_untrained_terms):
            raise ConfigError(_SECOND_VALUE.format("has a gradient, and lies outside 0 to 1"))
        n_before = len(self.names)
        self.names = list(dict.fromkeys(chain(self.names, *names)))[: self._max_names]
        self.new_names = {}
        if not self.is_first_step:
            return _TOO_MANY_TERMS if n_before < len(self.names) == self._max_names else ""
        self.is_first_step = False
        self._max_names = len(self.names) + _MAX_LATE_TERMS
        return str(max(warnings))

    def pop_sums(self) -> list[Tensor]:
        """Return the (2,) sum and weight for each of `names`, and start again from zero."""
        sums = [self._sums.get(name, self._zero_2) for name in self.names]
        self._sums = {}
        return sums

    def name_means(self, sums: Sequence[float]) -> dict[str, float]:
        """Return the means by name, from the all-reduced `SummedStepStats.terms`."""
        rows = zip(self.names, sums[1::2], sums[2::2], strict=False)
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


def _is_part_of(term: Tensor, loss: Tensor) -> bool:
    """Return True if `term` is the loss, or autograd's graph leads from the loss to it."""
    seen = set()
    nodes = [loss.grad_fn]
    while nodes:
        node = nodes.pop()
        if node is not None and node not in seen:
            seen.add(node)
            nodes += [earlier for earlier, _ in node.next_functions]
    # The results of `unbind` and `split` share a node, so the position among them counts too.
    edges = {edge for node in seen for edge in node.next_functions}
    return (term.grad_fn, term.output_nr) in {(loss.grad_fn, loss.output_nr), *edges}
