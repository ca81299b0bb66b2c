"""The small per-step all-reduce by which all ranks agree on what to do next.

Each rank contributes a few numbers to be summed (its losses, a non-finite flag, its seconds and
bytes) and a few to be maximized (a stop request, the state of its checkpoint writer). Decisions use
the reduced values, which are identical on all ranks. The all-reduce starts before the step waits
for its gradients and completes before the update. It runs on a dedicated communicator, so it
overlaps with the gradient exchange.

The sums also carry the ranks' squared gradient norms, so the gradient diversity of a dense exchange
needs no all-reduce of its own (`noise/noise_scale_estimate.py`).
"""

from __future__ import annotations

from dataclasses import dataclass, fields

import numpy as np

from hpctrain.transport.communicator import AsyncOpHandle, Communicator


@dataclass
class SummedStepStats:
    """Per-step statistics that are summed over ranks: losses, sample counts, timings and bytes.

    Holds one rank's contribution before the all-reduce, or the totals after it. The order of the
    fields is their order in the all-reduced vector.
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
    """1 from a rank that has measured its gradient in this step; see `SquaredGradNormSums`."""
    weighted_sq: float = 0.0
    """The rank's sample count b times the squared norm of its mean gradient g: b |g|²."""
    pieces: float = 0.0
    """Number of micro-batches whose gradients were measured individually."""
    piece_weighted_sq: float = 0.0
    """Sum of b |g|² over those micro-batches."""
    steps_profiled: float = 0.0
    """Number of steps so far whose timings the profiler has distorted."""
    terms: tuple[float, ...] = ()
    """For a model's own loss: 1 from a rank that has seen a new term, and then the sum and the
    weight of each known term. A message pads these with zeros.
    """


_N_SUMS = len(fields(SummedStepStats)) - 1
"""The number of values in `SummedStepStats` before its `terms`."""


def _list_sums(sums: SummedStepStats, terms_length: int) -> list[float]:
    *values, terms = vars(sums).values()
    return [*values, *terms, *[0.0] * (terms_length - len(terms))]


@dataclass
class MaxReducedFlags:
    """Values that are max-reduced over the ranks at each step, such as a request to stop.

    They let all ranks take the same decision to stop or to checkpoint. Holds one rank's
    contribution before the all-reduce, or the maxima after it.
    """

    stop_code: float = 0.0
    """Code of the reason to stop; 0 means continue."""
    saves: tuple[float, float, float] = (0.0, 0.0, 0.0)
    """State of the checkpoint writer, from `Checkpointer.status_for_allreduce()`."""
    seconds: float = 0.0
    """Seconds since the start of the run."""
    pending: float = 0.0
    """1 while an earlier all-reduce over all ranks is in flight, in asynchronous training."""
    profile_code: float = 0.0
    """The encoded request of `hpctrain profile` while a rank works on it; otherwise 0."""


_N_MAXIMA = 7
"""The number of values in `MaxReducedFlags`, of which `saves` holds three."""


class StepStatsAllreduce:
    """Small non-blocking all-reduces that share each step's loss, timings and stop flags.

    Sums and maxima are separate all-reduces. They may be started together or at different times,
    but in the same order on all ranks.

    Args:
        comm: A communicator that nothing else uses.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self.terms_length = 0
        """The room for `SummedStepStats.terms`, which all ranks must change at the same step."""
        self._maxima = np.zeros(_N_MAXIMA, dtype=np.float64)
        self._handles: dict[str, AsyncOpHandle] = {}

    def start_sum_and_max(self, sums: SummedStepStats, maxima: MaxReducedFlags) -> None:
        """Start both the sum all-reduce of step statistics and the max all-reduce of flags.

        Neither blocks. Collective.
        """
        self.start_sum_allreduce(sums)
        self.start_max_allreduce(maxima)

    def start_sum_allreduce(self, sums: SummedStepStats) -> None:
        """Start a non-blocking all-reduce that sums losses, counts and timings. Collective."""
        self._sums = np.array(_list_sums(sums, self.terms_length), np.float64)
        self._handles["sums"] = self._comm.iallreduce(self._sums)

    def start_max_allreduce(self, maxima: MaxReducedFlags) -> None:
        """Start a non-blocking max all-reduce of the stop and checkpoint flags. Collective."""
        self._maxima[:] = [
            maxima.stop_code,
            *maxima.saves,
            maxima.seconds,
            maxima.pending,
            maxima.profile_code,
        ]
        self._handles["maxima"] = self._comm.iallreduce(self._maxima, "max")

    def wait(self) -> tuple[SummedStepStats, MaxReducedFlags]:
        """Wait for the all-reduces of step statistics and of stop flags. Collective.

        Returns the statistics summed over all ranks, and the maxima of the flags.
        """
        sums = self.wait_sum_allreduce()
        maxima = self.wait_max_allreduce()
        assert sums is not None, "wait() without start()"
        assert maxima is not None
        return sums, maxima

    def wait_sum_allreduce(self) -> SummedStepStats | None:
        """Wait for the all-reduce of losses, counts and timings, and return their sums.

        Returns None if no such all-reduce was started. Collective.
        """
        if "sums" not in self._handles:
            return None
        self._handles.pop("sums").wait()
        values = self._sums.tolist()
        return SummedStepStats(*values[:_N_SUMS], tuple(values[_N_SUMS:]))  # type: ignore[call-arg]

    def wait_max_allreduce(self) -> MaxReducedFlags | None:
        """Wait for the all-reduce of the stop and checkpoint flags, and return their maxima.

        Returns None if no such all-reduce was started. Collective.
        """
        if "maxima" not in self._handles:
            return None
        self._handles.pop("maxima").wait()
        stop_code, done, failed, requested, seconds, pending, profile_code = self._maxima.tolist()
        return MaxReducedFlags(
            stop_code=stop_code,
            saves=(done, failed, requested),
            seconds=seconds,
            pending=pending,
            profile_code=profile_code,
        )

    @property
    def has_pending_allreduce(self) -> bool:
        """True if an all-reduce has been started and not yet waited for. Local."""
        return bool(self._handles)

    def test(self) -> bool:
        """Return whether all started all-reduces have completed, without blocking. Local."""
        # Testing also lets MPI advance a request, so none is skipped.
        completed = [handle.test() for handle in self._handles.values()]
        return all(completed)

    def gather_ranks_where(self, condition: bool) -> list[int]:
        """Return the list of ranks on which `condition` is true. Collective."""
        conditions = self._comm.allgather_json(condition)
        return [rank for rank, holds in enumerate(conditions) if holds]


class LockstepStatsAllreduce:
    """Shares the sums and the maxima of ranks that all wait for them in every step.

    The flags seldom change, so the sum only counts the ranks whose flags have changed. Unless there
    is one, the last maxima still hold, and a step needs no second all-reduce. The seconds, which
    always change, are those of the first rank.

    Args:
        comm: A communicator that nothing else uses.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._flags_message = StepStatsAllreduce(comm)
        self.terms_length = 0
        self._handle: AsyncOpHandle | None = None
        self._own_flags = MaxReducedFlags()
        self._max_flags = MaxReducedFlags()

    def start(self, sums: SummedStepStats, flags: MaxReducedFlags) -> None:
        """Start the all-reduce of this rank's values, without blocking. Collective."""
        seconds = flags.seconds if self._comm.rank == 0 else 0.0
        flags = MaxReducedFlags(**vars(flags) | {"seconds": 0.0})
        values = [*_list_sums(sums, self.terms_length), seconds, flags != self._own_flags]
        self._message = np.array(values, np.float64)
        self._own_flags = flags
        self._handle = self._comm.iallreduce(self._message)

    def wait(self) -> tuple[SummedStepStats, MaxReducedFlags]:
        """Return the sums of the statistics and the maxima of the flags. Collective."""
        assert self._handle is not None, "wait() without start()"
        self._handle.wait()
        self._handle = None
        *sums, seconds, n_changed = self._message.tolist()
        if n_changed:
            self._flags_message.start_max_allreduce(self._own_flags)
            self._max_flags = self._flags_message.wait_max_allreduce() or self._max_flags
        stats = SummedStepStats(*sums[:_N_SUMS], tuple(sums[_N_SUMS:]))  # type: ignore[call-arg]
        return stats, MaxReducedFlags(**vars(self._max_flags) | {"seconds": seconds})
