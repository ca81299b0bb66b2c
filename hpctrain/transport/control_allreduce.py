"""The two small per-step all-reduces by which all ranks agree on what to do next.

Each rank contributes a few numbers to be summed (its losses, a non-finite flag, its seconds and
bytes) and a few to be maximized (a stop request, the state of its checkpoint writer). Decisions use
the reduced values, which are identical on all ranks. Both all-reduces start before the step waits
for its gradients and complete before the update. They run on a dedicated communicator, so they
overlap with the gradient exchange.
"""

from __future__ import annotations

from dataclasses import dataclass, fields

import numpy as np

from hpctrain.transport.communicator import Communicator, Handle


@dataclass
class SumStats:
    """Per-step statistics that are summed over ranks: losses, sample counts, timings and bytes.

    Holds one rank's contribution, or the totals when returned by `ControlMessage.wait`. The order
    of the fields is their order in the message.
    """

    loss: float = 0.0
    """Sum of the losses of this step's samples."""
    correct: float = 0.0
    samples: float = 0.0
    """Number of samples in this step."""
    non_finite: float = 0.0
    """1 from a rank whose loss is inf or NaN."""
    reached_all: float = 0.0
    """1 from a rank on which every parameter received a gradient in this step."""
    step_s: float = 0.0
    """Seconds in steps. This and the fields up to `measure_s` are totals up to the last step."""
    compute_s: float = 0.0
    exchange_s: float = 0.0
    sync_s: float = 0.0
    input_s: float = 0.0
    bytes_sent_intra: float = 0.0
    bytes_sent_inter: float = 0.0
    left_out: float = 0.0
    """Number of updates that the rank's replica skipped because of inf or NaN values."""
    unreadable: float = 0.0
    """Number of sample files that the rank could not read so far."""
    steps_timed: float = 0.0
    """Number of steps that the timings cover."""
    samples_timed: float = 0.0
    measure_s: float = 0.0
    """Seconds spent measuring gradient statistics."""
    steps_done: float = 0.0
    """Number of steps so far. This and `samples_done` include the current step."""
    samples_done: float = 0.0
    groups: float = 0.0
    """Number of gradient groups. This and the fields below are this step's `GradNormSums`."""
    weighted_sq: float = 0.0
    pieces: float = 0.0
    piece_weighted_sq: float = 0.0


@dataclass
class MaxStats:
    """Per-step control values that are max-reduced over ranks, such as a stop request.

    Holds one rank's contribution, or the maxima when returned by `ControlMessage.wait`.
    """

    stop_code: float = 0.0
    """Code of the reason to stop; 0 means continue."""
    saves: tuple[float, float, float] = (0.0, 0.0, 0.0)
    """State of the checkpoint writer, from `Checkpointer.progress_values()`."""
    seconds: float = 0.0
    """Seconds since the start of the run."""
    pending: float = 0.0
    """1 while an earlier all-reduce over all ranks is in flight, in asynchronous training."""


class ControlMessage:
    """Non-blocking all-reduce of the per-step statistics and control flags of all ranks.

    Sums and maxima are separate all-reduces. They may be started together or at different times,
    but in the same order on all ranks.

    Args:
        comm: A communicator that nothing else uses.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._sums = np.zeros(len(fields(SumStats)), dtype=np.float64)
        self._maxima = np.zeros(6, dtype=np.float64)
        self._handles: dict[str, Handle] = {}

    def start(self, sums: SumStats, maxima: MaxStats) -> None:
        """Start the non-blocking all-reduces of this rank's sums and maxima. Collective."""
        self.start_sums(sums)
        self.start_maxima(maxima)

    def start_sums(self, sums: SumStats) -> None:
        """Start the non-blocking sum all-reduce of this rank's statistics. Collective."""
        self._sums[:] = list(vars(sums).values())
        self._handles["sums"] = self._comm.iallreduce(self._sums)

    def start_maxima(self, maxima: MaxStats) -> None:
        """Start the non-blocking max all-reduce of this rank's control values. Collective."""
        self._maxima[:] = [maxima.stop_code, *maxima.saves, maxima.seconds, maxima.pending]
        self._handles["maxima"] = self._comm.iallreduce(self._maxima, "max")

    def wait(self) -> tuple[SumStats, MaxStats]:
        """Wait for both all-reduces, and return the sums and maxima over all ranks. Collective."""
        sums, maxima = self.wait_sums(), self.wait_maxima()
        assert sums is not None, "wait() without start()"
        assert maxima is not None
        return sums, maxima

    def wait_sums(self) -> SumStats | None:
        """Wait for the sum all-reduce and return it, or None if none is in flight. Collective."""
        if "sums" not in self._handles:
            return None
        self._handles.pop("sums").wait()
        return SumStats(*self._sums.tolist())

    def wait_maxima(self) -> MaxStats | None:
        """Wait for the max all-reduce and return it, or None if none is in flight. Collective."""
        if "maxima" not in self._handles:
            return None
        self._handles.pop("maxima").wait()
        stop_code, done, failed, requested, seconds, pending = self._maxima.tolist()
        return MaxStats(stop_code, (done, failed, requested), seconds, pending)

    @property
    def in_flight(self) -> bool:
        """True if an all-reduce has been started and not yet waited for. Local."""
        return bool(self._handles)

    def test(self) -> bool:
        """Return whether all started all-reduces have completed, without blocking. Local."""
        return all([handle.test() for handle in self._handles.values()])

    def gather_ranks_where(self, condition: bool) -> list[int]:
        """Return the list of ranks on which `condition` is true. Collective."""
        return [rank for rank, holds in enumerate(self._comm.allgather_json(condition)) if holds]
