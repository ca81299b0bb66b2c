"""Observes the order in which backward computes gradients, so that buckets can start in it."""

from __future__ import annotations

from functools import partial
from itertools import count

import numpy as np
from torch import Tensor

from hpctrain.params.flat import FlatModel
from hpctrain.transport.communicator import Communicator


class GradientOrderObserver:
    """Numbers a model's gradients as they arrive, until the ranks agree on one order."""

    def __init__(self, flat: FlatModel) -> None:
        self._flat = flat
        self._clock = count(1)
        self._times = np.zeros(len(flat.parameters), np.int64)
        self._hooks = [
            flat.register_gradient_hook(position, partial(self._on_gradient, position))
            for position, parameter in enumerate(flat.parameters)
            if parameter.requires_grad
        ]

    def agree(self, comm: Communicator) -> None:
        """Set `arrival_order` to each gradient's latest arrival on any rank. Collective.

        Parameters that no rank has reached come last, so that they delay no other bucket.
        """
        comm.allreduce(self._times, "max")
        is_unreached = self._times == 0  # the clock starts at 1
        self._times[is_unreached] = self._times.max() + 1
        self._flat.arrival_order = self._times.tolist()

    def close(self) -> None:
        """Remove the hooks. Local."""
        while self._hooks:
            self._hooks.pop().remove()

    def _on_gradient(self, position: int, _: Tensor) -> None:
        self._times[position] = next(self._clock)
