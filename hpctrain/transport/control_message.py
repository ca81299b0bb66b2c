"""Two tiny messages per step in which all ranks agree on what to do next.

Each rank contributes a few numbers: sums (its losses, whether they are finite, its seconds and
bytes) and maxima (whether it was asked to stop, how its checkpoint writer stands). The reduced
numbers, equal on all ranks, decide. Both reductions start before the step waits for its gradients
and end before the update, on a communicator of their own: they hide behind the gradient exchange.
"""

from __future__ import annotations

from dataclasses import dataclass, fields

import numpy as np

from hpctrain.transport.communicator import Communicator, Handle


@dataclass
class Sums:
    """What one rank adds, or after `StepMessage.wait` the sums over all ranks."""

    loss: float = 0.0
    """Sum of the losses of this step's samples."""
    correct: float = 0.0
    samples: float = 0.0
    """How many samples these are."""
    non_finite: float = 0.0
    """1 from a rank whose loss is inf or NaN."""
    reached_all: float = 0.0
    """1 from a rank whose losses reached every parameter in this step."""
    step_s: float = 0.0
    """Cumulative up to the step before, as all below."""
    compute_s: float = 0.0
    exchange_s: float = 0.0
    sync_s: float = 0.0
    input_s: float = 0.0
    bytes_sent_intra: float = 0.0
    bytes_sent_inter: float = 0.0
    left_out: float = 0.0
    """Updates that its replica left out, since something was inf or NaN."""
    unreadable: float = 0.0
    """Files of samples that it could not read so far."""
    steps_timed: float = 0.0
    """Steps that the seconds are of."""
    samples_timed: float = 0.0
    measure_s: float = 0.0
    """Spent measuring gradients."""
    steps_done: float = 0.0
    """Cumulative, with this step, as below."""
    samples_done: float = 0.0
    groups: float = 0.0
    """What `squares.Squares` says of this step, as all below."""
    weighted_sq: float = 0.0
    pieces: float = 0.0
    piece_weighted_sq: float = 0.0


@dataclass
class Maxima:
    """What one rank says, or after `StepMessage.wait` the maxima over all ranks."""

    stop_code: float = 0.0
    """Of `trainer.stop`; 0 = go on."""
    saves: tuple[float, float, float] = (0.0, 0.0, 0.0)
    """`Checkpointer.numbers()`."""
    seconds: float = 0.0
    """Since the start of the run."""
    pending: float = 0.0
    """1 while an earlier message to all ranks is under way, where ranks go at their own pace."""


class StepMessage:
    """Reduces what the ranks say. Every method is collective.

    Sums and maxima travel apart: they may be sent together or each in its own time, but in the same
    order on all ranks.

    Args:
        comm: A communicator that nothing else uses.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._sums = np.zeros(len(fields(Sums)), dtype=np.float64)
        self._maxima = np.zeros(6, dtype=np.float64)
        self._handles: dict[str, Handle] = {}

    def start(self, sums: Sums, maxima: Maxima) -> None:
        """Collective. Send this rank's numbers without waiting."""
        self.start_sums(sums)
        self.start_maxima(maxima)

    def start_sums(self, sums: Sums) -> None:
        """Collective. Only the sums."""
        self._sums[:] = list(vars(sums).values())
        self._handles["sums"] = self._comm.iallreduce(self._sums)

    def start_maxima(self, maxima: Maxima) -> None:
        """Collective. Only the maxima."""
        self._maxima[:] = [maxima.stop_code, *maxima.saves, maxima.seconds, maxima.pending]
        self._handles["maxima"] = self._comm.iallreduce(self._maxima, "max")

    def wait(self) -> tuple[Sums, Maxima]:
        """Collective. The numbers reduced over all ranks."""
        sums, maxima = self.wait_sums(), self.wait_maxima()
        assert sums is not None, "wait() without start()"
        assert maxima is not None
        return sums, maxima

    def wait_sums(self) -> Sums | None:
        """Collective. The sums over all ranks; None where none are under way."""
        if "sums" not in self._handles:
            return None
        self._handles.pop("sums").wait()
        return Sums(*self._sums.tolist())

    def wait_maxima(self) -> Maxima | None:
        """Collective. The maxima over all ranks; None where none are under way."""
        if "maxima" not in self._handles:
            return None
        self._handles.pop("maxima").wait()
        stop_code, done, failed, wanted, seconds, pending = self._maxima.tolist()
        return Maxima(stop_code, (done, failed, wanted), seconds, pending)

    @property
    def under_way(self) -> bool:
        """Local. Whether something was sent that nobody has waited for."""
        return bool(self._handles)

    def test(self) -> bool:
        """Whether `wait` would return at once. Local."""
        return all([handle.test() for handle in self._handles.values()])

    def ranks_with(self, condition: bool) -> list[int]:
        """Collective. The ranks on which `condition` holds."""
        return [rank for rank, holds in enumerate(self._comm.allgather_json(condition)) if holds]
