"""Parameters that no loss has reached in a step, on any rank of a replica.

In plain PyTorch their `.grad` is None, and an optimiser leaves them as they are: no decay, no
momentum, no moments, no step counted. In a flat vector their gradient is zero, which is another
thing. So the ranks agree on which they are: each says in its step message whether its own losses
reached everything, and only in a step in which no rank can say so do they compare in detail.
"""

from __future__ import annotations

import json
from functools import partial

import numpy as np
from torch import Tensor

from hpctrain.models.flat import FlatModel
from hpctrain.state import Counter
from hpctrain.transport.communicator import Communicator


class Unreached:
    """Watches the backward passes of each step.

    Args:
        flat: The model.
        comm: The ranks that hold equal parameters.
    """

    def __init__(self, flat: FlatModel, comm: Communicator) -> None:
        self._names, self._comm = flat.names, comm
        self.positions: list[int] = []
        """Which they are in this step, in the order of `flat.parameters`; equal on all ranks of
        `comm`."""
        self._never = set(range(len(flat.parameters)))
        self._reached_here = np.zeros(len(flat.parameters), np.uint8)
        for position, parameter in enumerate(flat.parameters):
            parameter.register_post_accumulate_grad_hook(partial(self._on_gradient, position))

    @property
    def names(self) -> list[str]:
        """Of those that no loss has reached in any step. Local."""
        return [self._names[position] for position in sorted(self._never)]

    @property
    def all_here(self) -> bool:
        """Whether this rank's losses reached every parameter in this step. Local."""
        return bool(self._reached_here.all())

    def begin(self) -> None:
        """The passes of a step begin. Local."""
        self._reached_here[:] = 0

    def agree(self, all_somewhere: bool = False) -> None:
        """Collective, unless `all_here` is known to hold on some rank: equal on all ranks.

        After a step's passes, and before its update.
        """
        reached = self._reached_here.copy()
        if not all_somewhere:
            self._comm.allreduce(reached, "max")
        self.positions = [] if all_somewhere else np.flatnonzero(reached == 0).tolist()
        self._never.intersection_update(self.positions)

    def counters(self) -> dict[str, Counter]:
        """For a checkpoint. Local."""
        return {"unreached": json.dumps(self.names)} if self._never else {}

    def load(self, counters: dict[str, Counter]) -> None:
        """Take them back; none where an earlier hpctrain wrote the checkpoint. Local."""
        names = json.loads(str(counters.get("unreached", "[]")))
        self._never = {p for p, name in enumerate(self._names) if name in names}

    def _on_gradient(self, position: int, _: Tensor) -> None:
        self._reached_here[position] = 1
