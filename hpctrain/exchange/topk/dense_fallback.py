"""Chooses per bucket between the sparse collective and a dense all-reduce by timing both.

    measure: each mode for `_TRIAL_STEPS` steps, with the buckets run sequentially (two steps if
             the modes differ by a factor of 2); the slowest rank's lower median counts
    choose:  the faster mode; the current one is only dropped if it is slower by `hysteresis`
    retry:   once one step in each mode is at most `retry_share` of the time since the last trial;
             a second trial must confirm a switch

One late rank slows down everyone's exchange, so a single step never changes the choice.

Both modes share the residuals, so switching loses nothing: a dense step sends the residual too. The
choices depend on timing and are not reproducible; `density` in metrics.jsonl records them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np

from hpctrain.state import Counter
from hpctrain.transport import profile_marks
from hpctrain.transport.communicator import Communicator

_SETTLING_STEPS = 2
_TRIAL_STEPS = 3
_DECISIVE_RATIO = 2.0
_SPARSE = 0
_DENSE = 1
_CHOICES_KEY = "whole"
"""The checkpoint counter with one character per bucket: "1" for dense and "0" for top-k."""


class DenseAllreduceFallback:
    """Switches each bucket to a dense all-reduce when that is measured to be faster than top-k.

    The choices are identical on all ranks. Construction is local.

    Args:
        hysteresis: Switch only if the other mode is faster by this factor.
        retry_share: Maximum fraction of the training time spent on repeated trials.
        n_buckets: Number of buckets.
        comm: All ranks.
    """

    def __init__(
        self, hysteresis: float, retry_share: float, n_buckets: int, comm: Communicator
    ) -> None:
        self._hysteresis = hysteresis
        self._retry_share = retry_share
        self._comm = comm
        self.is_dense = [False] * n_buckets
        """True for each bucket that is all-reduced densely in the next step."""
        self.is_timing = False
        """True if the next step's buckets run sequentially, so that each can be timed."""
        self.retry_s = 0.0
        """Seconds spent, after the first choice, in steps that tried the other mode."""
        self.total_s = 0.0
        """Total duration of all steps so far, in seconds."""
        self._choice = list(self.is_dense)
        self._has_chosen = False
        self._trial_mode = _SPARSE
        self._timings: list[list[np.ndarray]] = [[], []]
        self._steps_to_trial = _SETTLING_STEPS

    def record_step_times(
        self, step_s: float, exchange_s: Sequence[float], apply_s: Sequence[float]
    ) -> None:
        """Record a step's timings, to find out whether top-k or a dense all-reduce is faster.

        This starts, continues or concludes a trial, in which both are timed for a few steps.

        Collective in a timed step, otherwise local.

        Args:
            step_s: Duration of the step.
            exchange_s: Communication seconds of each bucket, if the step was timed.
            apply_s: Seconds spent on applying each bucket.
        """
        self.total_s += step_s
        if not self.is_timing:
            self._steps_to_trial -= 1
            if self._steps_to_trial <= 0:
                self._timings = [[], []]
                self._start_timing_mode(_SPARSE)
            return
        # One all-reduce carries the time of each bucket, of the step, and of the whole run.
        seconds = np.array([*np.add(exchange_s, apply_s), step_s, self.total_s])
        if profile_marks.distorts_times:
            seconds[:] = math.inf
        self._comm.allreduce(seconds, "max")
        bucket_s = seconds[:-2]
        slowest_step_s, total_s = seconds[-2:].tolist()
        if math.isinf(total_s):  # a profiler distorted the times, so all ranks measure again
            return
        self._timings[self._trial_mode].append(bucket_s)
        self.total_s = total_s
        if self._has_chosen and self.is_dense != self._choice:
            self.retry_s += slowest_step_s
        if self._has_enough_timings():
            if self._trial_mode == _SPARSE:
                self._start_timing_mode(_DENSE)
            else:
                self._choose_sparse_or_dense()

    def choices_for_checkpoint(self) -> dict[str, Counter]:
        """Return each gradient bucket's choice, top-k or dense, for a checkpoint. Local."""
        return {_CHOICES_KEY: "".join("1" if dense else "0" for dense in self._choice)}

    def restore_choices(self, counters: Mapping[str, Counter]) -> None:
        """Restore from a checkpoint which gradient buckets use a dense all-reduce, not top-k.

        Nothing is restored if the number of buckets differs. Local.
        """
        stored = str(counters.get(_CHOICES_KEY, ""))
        if len(stored) == len(self._choice):
            self._choice = [mark == "1" for mark in stored]
            self.is_dense = list(self._choice)
            self.is_timing = False

    def _has_enough_timings(self) -> bool:
        # Only the first trial takes several steps per mode. It may end after two dense steps.
        if self._has_chosen or len(self._timings[self._trial_mode]) == _TRIAL_STEPS:
            return True
        if len(self._timings[_DENSE]) < 2:
            return False
        sparse_s, dense_s = (seconds.sum() for seconds in self._median_bucket_seconds())
        return bool(max(sparse_s, dense_s) > _DECISIVE_RATIO * min(sparse_s, dense_s))

    def _median_bucket_seconds(self) -> list[np.ndarray]:
        """Return each gradient bucket's median time with top-k and with a dense all-reduce.

        The times are lower medians in seconds, in one array for each of the two methods.
        """
        return [np.quantile(timings, 0.5, axis=0, method="lower") for timings in self._timings]

    def _start_timing_mode(self, mode: int) -> None:
        self._trial_mode = mode
        self.is_timing = True
        self.is_dense = [mode == _DENSE] * len(self.is_dense)

    def _choose_sparse_or_dense(self) -> None:
        sparse, dense = self._median_bucket_seconds()
        hysteresis = self._hysteresis if self._has_chosen else 1.0
        # The factor favors each bucket's current mode.
        favor = np.where(self._choice, hysteresis, 1 / hysteresis)
        prefers_dense = (dense < favor * sparse).tolist()
        rounds = len(self._timings[_DENSE]) if self._has_chosen else 1
        if self._has_chosen and rounds == 1 and prefers_dense != self._choice:
            # A second round must confirm a switch.
            self._start_timing_mode(_SPARSE)
            return
        self._choice = prefers_dense
        self.is_dense = list(prefers_dense)
        self._has_chosen = True
        self.is_timing = False
        # A round of the trial takes at most one step in each mode. Compute time is ignored here;
        # including it would only lower the trials' share of the total time.
        trial_s = rounds * float(sparse.sum() + dense.sum())
        step_s = float(np.minimum(sparse, dense).sum())
        self._steps_to_trial = math.ceil(trial_s / step_s / self._retry_share)
