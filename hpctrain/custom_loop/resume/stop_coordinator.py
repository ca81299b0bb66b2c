"""Lets the ranks of a script agree on when to write a checkpoint and when to stop."""

from __future__ import annotations

import time

from hpctrain.control import stop_request
from hpctrain.control.control_plane import StopRequestAllreducer
from hpctrain.control.run_manager import RunManager
from hpctrain.custom_loop.resume.grad_accumulation import GradAccumulationMonitor
from hpctrain.custom_loop.resume.script_state import ScriptCheckpointState
from hpctrain.errors import UsageError
from hpctrain.runs.resume_warnings import ResumeWarnings
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.control_allreduce import MaxReducedFlags, StepStatsAllreduce

_LOOP_ENDED_CODE = 100
"""Stop code sent by a rank whose loop has ended; it exceeds all others, so a max-reduce keeps it.
"""
_LONG_PAUSE_S = 30.0
"""SLURM's default time between SIGTERM and SIGKILL (`KillWait`)."""
_LONG_PAUSE_WITH_SIGNAL_S = 5.0
_WARMUP_POLLS = 2


class StopCoordinator:
    """Polls for stop requests between batches, and finds a step at which all ranks can save.

    Collective to create.

    Args:
        comm: The communicator of the training ranks.
        run_manager: Knows this rank's signals, time limit and running checkpoint.
        state: The script's models.
        warnings: Receives the warnings about gradients that a checkpoint loses.
    """

    def __init__(
        self,
        comm: Communicator,
        run_manager: RunManager,
        state: ScriptCheckpointState,
        warnings: ResumeWarnings,
    ) -> None:
        self._comm = comm
        self._run_manager = run_manager
        self._warnings = warnings
        self.accumulation = GradAccumulationMonitor(state.models)
        self._is_synchronous = state.replicas is None
        self._message = StepStatsAllreduce(comm.duplicate())
        self._poller = StopRequestAllreducer(self._message, synchronous=self._is_synchronous)
        self._start_s = time.monotonic()
        self.n_polls = 0
        self.stop_reason = stop_request.NONE
        """The stop code on which the ranks have agreed."""
        self._n_saved_polls = 0
        """The value of `n_polls` at the last loop's end or stop, when all work was saved."""
        run_manager.check_pause = self._warn_of_long_pause

    def _warn_of_long_pause(self) -> None:
        """Warn if the loop pauses for long while it has unsaved work. Local, in another thread."""
        stop = self._run_manager.stop
        limit_s = _LONG_PAUSE_WITH_SIGNAL_S if stop.is_signaled else _LONG_PAUSE_S
        # A loop's first steps may be slow because they compile, and they put little at risk.
        if self.n_polls > self._n_saved_polls + _WARMUP_POLLS and stop.pause_s > limit_s:
            self._warnings.warn(
                "pause",
                "the loop makes a long pause between two training batches, as for a validation, "
                "and cannot save during it. A job that is killed there loses the work since its "
                "last checkpoint. Save more often with track(every=...), and give hpctrain submit "
                "a --signal-lead that is longer than the pause",
            )

    def poll(self, step: int) -> MaxReducedFlags | None:
        """Exchange stop requests and the state of saving; None if there is no news. Collective.

        Raises:
            UsageError: Another rank has left its loop.
        """
        self.n_polls += 1
        delay_steps = self._poller.steps_until_all_ranks_know
        update_s = self.accumulation.optimizer_step_interval_s
        # The deadline must leave time for the ranks to agree, and to finish an accumulation.
        code, saves = self._run_manager.poll_stop_and_save_status(delay_steps, update_s)
        local = MaxReducedFlags(code, saves, time.monotonic() - self._start_s)
        local.profile_code = self._run_manager.profiler.code_for_allreduce
        reduced = self._poller.allreduce_if_due(self.n_polls, local)
        if reduced and reduced.stop_code == _LOOP_ENDED_CODE:
            raise UsageError(
                f"this rank asks for a batch after step {step}, and another rank has left its "
                "loop. All ranks must make the same number of steps: decide on early stopping by "
                "track.mean(x) or track.broadcast(x)"
            )
        if reduced:
            self.stop_reason = int(reduced.stop_code)
            self._run_manager.profiler.receive(reduced.profile_code)
        return reduced

    def announce_loop_end(self) -> None:
        """Announce this rank's loop end. Collective.

        Any rank that asks for another batch then raises an error instead of hanging. With model
        replicas, whose polls are not synchronous, this method does nothing.
        """
        if self._is_synchronous:
            self._poller.allreduce_if_due(self.n_polls, MaxReducedFlags(_LOOP_ENDED_CODE))

    def finish_pending(self) -> None:
        """Complete the poll in flight, and keep its result for the next loop. Collective."""
        self._n_saved_polls = self.n_polls
        if reduced := self._message.wait_max_allreduce():
            self.stop_reason = max(self.stop_reason, int(reduced.stop_code))

    def agree_on_checkpoint(self, step: int, *, begins_step: bool) -> bool:
        """Return True if all ranks are at a point where a checkpoint can be taken. Collective.

        They must be between two steps, and not in a gradient accumulation unless the checkpoint
        cannot wait any longer.

        Args:
            step: The global step, for messages.
            begins_step: True if this rank's loop is about to begin a step.
        """
        accumulation = self.accumulation
        manager = self._run_manager
        accumulates = begins_step and accumulation.poll_accumulation()
        if self.stop_reason:
            accumulation.start_stop_timer()
        save_s = manager.checkpointer.save_s
        is_urgent = accumulation.must_checkpoint_now(self.stop_reason, manager.stop, save_s)
        # Each rank sees only its own loop, and all must save at the same step.
        by_rank = self._comm.allgather_json([begins_step, accumulates, is_urgent])
        begins, waits, urgent = zip(*by_rank, strict=True)
        if not all(begins):
            return False
        if any(waits) and not any(urgent):
            return False  # a checkpoint holds no gradients, so it waits for the update
        if any(waits) and self.stop_reason and not accumulation.checkpoint_wait_expired:
            self._warnings.warn(
                "gradients",
                f"the stop after step {step} could not wait for the next update. The "
                "gradients that were accumulated since the last one are not saved, so the first "
                "update after the resume lacks them",
            )
        elif any(waits):
            self._warnings.warn(
                "gradients",
                "after every update the loop computes gradients for the next one, and checkpoints "
                "do not hold these. Unless the loop discards them, call optimizer.step() after the "
                "last backward pass of a step",
            )
        accumulation.reset_after_checkpoint()
        return True
