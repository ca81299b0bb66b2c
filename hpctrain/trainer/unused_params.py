"""Finds the parameters that received no gradient in a step on any rank of a replica.

In plain PyTorch their `.grad` is None and the optimizer skips them: no weight decay, momentum,
moments or step count. In a flat vector their gradient is zero, which is different. So each rank
reports in the all-reduce of the step's statistics whether all of its parameters got a gradient, and
only if no rank reports that do the ranks all-reduce one flag per parameter.
"""

from __future__ import annotations

import json
from functools import partial

import numpy as np
from torch import Tensor

from hpctrain.params.flat import FlatModel
from hpctrain.state import Counter
from hpctrain.transport.communicator import Communicator


class UnusedParameterTracker:
    """Uses gradient hooks to find the parameters that receive no gradient in a training step.

    The optimizer then skips them, as PyTorch does where `.grad` is None.

    Args:
        flat: The model.
        comm: The ranks of one replica.
    """

    def __init__(self, flat: FlatModel, comm: Communicator) -> None:
        self._names = flat.names
        self._comm = comm
        self.positions: list[int] = []
        """Indices into `flat.parameters` of this step's unused parameters; identical on all ranks.
        """
        self._never_used = set(range(len(flat.parameters)))
        self._used_locally = bytearray(len(flat.parameters))
        for position, parameter in enumerate(flat.parameters):
            parameter.register_post_accumulate_grad_hook(
                partial(self._mark_parameter_used, position)
            )

    @property
    def never_used_names(self) -> list[str]:
        """The names of the parameters that have not received a gradient in any step. Local."""
        return [self._names[position] for position in sorted(self._never_used)]

    @property
    def all_used_locally(self) -> bool:
        """True if every parameter received a gradient on this rank in this step. Local."""
        return 0 not in self._used_locally

    def clear_used_flags(self) -> None:
        """Mark all parameters as having no gradient yet, before a step's backward passes. Local."""
        self._used_locally = bytearray(len(self._names))

    def allreduce_used_flags(self, all_used: bool = False) -> None:
        """Find with an all-reduce the parameters that got no gradient on any rank in this step.

        Their indices are stored in `positions`. Call it before the optimizer step.

        Collective, unless `all_used` says that all parameters were used on some rank. `all_used`
        must be identical on all ranks.
        """
        self.positions = []
        if not all_used:
            used = np.array(self._used_locally, np.uint8)
            self._comm.allreduce(used, "max")
            self.positions = np.flatnonzero(used == 0).tolist()
        self._never_used.intersection_update(self.positions)

    def never_used_state_dict(self) -> dict[str, Counter]:
        """Return the names of the parameters that never got a gradient, for a checkpoint. Local."""
        return {"unreached": json.dumps(self.never_used_names)} if self._never_used else {}

    def load_never_used_state(self, counters: dict[str, Counter]) -> None:
        """Restore from a checkpoint which parameters have never received a gradient. Local."""
        names = json.loads(str(counters.get("unreached", "[]")))
        self._never_used = {index for index, name in enumerate(self._names) if name in names}

    def _mark_parameter_used(self, position: int, _: Tensor) -> None:
        self._used_locally[position] = 1
