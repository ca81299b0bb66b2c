"""Supervises from rank 0 one launch (attempt) of a program that writes its own checkpoints.

Only rank 0 reads the checkpoints and writes the run folder.
"""

from __future__ import annotations

import logging
import math
import signal
import sys
import threading
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from multiprocessing.connection import Connection, Pipe, wait

from hpctrain import errors
from hpctrain.control import stop_request
from hpctrain.control.stop_request import StopRequestWatcher
from hpctrain.launch.own_checkpoints import stop_times
from hpctrain.launch.own_checkpoints.integrity import QUIET_S
from hpctrain.launch.own_checkpoints.links import connect_ranks
from hpctrain.launch.own_checkpoints.listing import Checkpoint
from hpctrain.launch.own_checkpoints.options import JOB_STOP, OwnCheckpoints
from hpctrain.launch.own_checkpoints.ownership import check_checkpoint_owner
from hpctrain.launch.own_checkpoints.parent import (
    CLEAN_EXIT,
    POLL_S,
    SIGNAL_SPREAD_S,
    STOP,
    receive,
    run_child,
    send,
)
from hpctrain.launch.own_checkpoints.record import read_record
from hpctrain.launch.own_checkpoints.resume import prepare_resume
from hpctrain.launch.own_checkpoints.watcher import SaveWatcher
from hpctrain.runs.account.attempt_times import AttemptTimes
from hpctrain.runs.account.job_records import find_submission_time_s
from hpctrain.runs.experiment import matching
from hpctrain.runs.experiment.launch_record import (
    describe_launch,
    list_program_arguments,
    read_launch,
)
from hpctrain.runs.lock.lease import FolderLockLostError, RunFolderLock, acquire_folder_lock
from hpctrain.runs.log_files import log_to_file
from hpctrain.runs.node_hours import NodeHourMeter, current_job_node_usage
from hpctrain.runs.run_folder import FinalState, RunFolder, make_write_error
from hpctrain.runs.status import read_status

log = logging.getLogger(__name__)

_STATES: dict[int, FinalState] = {errors.EXIT_COMPLETE: "complete", errors.EXIT_STOPPED: "stopped"}
_FAILURE_GRACE_S = 5.0
"""After one rank has failed, the others get this long to report their own errors."""
_SCAN_S = 2.0
_MAX_SCAN_PAUSE_S = 60
_PAUSE_PER_SCAN_TIME = 20
"""A slow scan is followed by a pause of this many times its duration."""
_MIN_GRACE_S = 1
"""Even at the time limit, the program gets this long after its signal or its first failure."""
_LAST_CHANCE_S = 1.0
"""In the last second of waiting for a pause between saves, only a truncated file delays a stop."""


@dataclass
class SupervisedAttempt:
    """One launch of a program with its own checkpoints."""

    argv: list[str]
    options: OwnCheckpoints
    folder: RunFolder
    walltime_s: float | None
    lead_s: float
    """The time that the program gets to save after its stop signal."""
    _must_end: threading.Event = field(default_factory=threading.Event)

    def run(self, env: dict[str, str]) -> int:
        """Run the program, and return the same exit code on all ranks. Collective.

        `env` has torchrun's variables.
        """
        links = connect_ranks(env)
        signal.signal(signal.SIGUSR2, lambda *_: None)  # --stall asks the program for its stacks
        if env["RANK"] != "0":
            with StopRequestWatcher() as stop:
                return run_child(self.argv, self.options.stop_signal, links[0], stop)
        try:
            return self._lead(env, links)
        except OSError as error:
            raise make_write_error(self.folder.path, error) from None

    def _lead(self, env: dict[str, str], peers: list[Connection]) -> int:
        folder = self.folder
        nodes = int(env["GROUP_WORLD_SIZE"])
        is_restart = env["TORCHELASTIC_RESTART_COUNT"] != "0"
        own_link, child_link = Pipe()
        links = [own_link, *peers]
        began_s = stop_request.process_start_time_s()
        times = AttemptTimes(nodes, began_s, began_s, untracked_ranks=len(links))
        times.submitted_s = find_submission_time_s()
        with ExitStack() as stack:
            lease = self._open_folder(stack, times)
            stop_file = folder.stop_request_file
            stop = StopRequestWatcher(self.walltime_s, stop_file, on_force=self._must_end.set)
            stack.enter_context(stop)
            arguments = (self.argv, self.options.stop_signal, child_link, stop)
            own_rank = threading.Thread(target=run_child, args=arguments, daemon=True)
            own_rank.start()
            watcher = None
            try:
                watcher = self._start_programs(links, is_restart=is_restart)
            except (errors.DataError, errors.NewerFormatError) as error:
                log.error("%s", error)
                code = error.exit_code
            else:
                scanner = threading.Thread(target=self._scan, args=(watcher, lease), daemon=True)
                scanner.start()
                code = self._wait_for_ranks(links, stop, watcher)
                self._must_end.set()
                scanner.join(QUIET_S)
            send(own_link, code)
            own_rank.join()
            lease.raise_if_lost()
            times.outcome = _STATES.get(code, "")
            step = 0
            if watcher:
                with suppress(OSError):  # the next attempt completes the record
                    step = self._note_checkpoint(watcher.finish(code))
            folder.write_final_status(_STATES.get(code, "failed"), step, 0, 0.0, code)
        _broadcast(peers, code)
        return code

    def _open_folder(self, stack: ExitStack, times: AttemptTimes) -> RunFolderLock:
        """Lock the run folder, and begin its log, its status and its count of node-hours."""
        folder = self.folder
        status = read_status(folder.path)
        if status and status.step and status.own_checkpoint is None:
            raise errors.UsageError(
                f"{folder.path}: holds a run with hpctrain's checkpoints; leave out --checkpoints, "
                "or give another --out"
            )
        launch = describe_launch(list_program_arguments(self.argv))
        requested = matching.find_requested_run()
        if status and status.own_checkpoint:
            matching.check_same_experiment(launch, read_launch(folder.path), folder.path, requested)
        else:
            check_checkpoint_owner(launch, self.options.pattern, folder.path, requested)
        lease = acquire_folder_lock(folder.path, errors.warn_user)
        stack.callback(lease.release)
        folder.attempt = lease.number
        last_checkpoint = status.own_checkpoint if status else None
        folder.own_checkpoint = last_checkpoint or ""
        folder.stop_request_file.unlink(missing_ok=True)
        log_file = folder.rank_log_path(0)
        size = times.untracked_ranks
        stack.enter_context(log_to_file(log_file, rank=0, size=size, attempt=folder.attempt))
        folder.write_startup_files(None, {"command": sys.argv, "launch": launch.model_dump()})
        log.info("the program's own output is in the job's log")
        usage = current_job_node_usage(times.began_s, times.nodes)
        meter = NodeHourMeter(folder.path, usage, lambda: replace(times, progress_s=time.time()))
        stack.enter_context(meter)
        return lease

    def _start_programs(self, links: list[Connection], *, is_restart: bool) -> SaveWatcher:
        """Send all ranks the arguments with which to resume."""
        folder = self.folder
        record = read_record(folder.path)
        if not record.attempt:  # without saves.json, only the status names the checkpoint
            record.resumed = folder.own_checkpoint or ""
        arguments = prepare_resume(self.options, folder, record, len(links), is_restart=is_restart)
        _broadcast(links, arguments)
        return SaveWatcher(record, self.options.pattern, folder.path)

    def _wait_for_ranks(
        self, links: list[Connection], stop: StopRequestWatcher, watcher: SaveWatcher
    ) -> int:
        """Wait until all programs have ended or their time is up, and return the attempt's code."""
        codes: dict[object, int] = {}
        n_clean = 0
        # Each of these times is infinite until it is known.
        due_s = math.inf  # when the stop signal is sent at the latest
        quiet_end_s = math.inf  # when the wait for a pause between saves ends
        check_s = math.inf  # when to look for such a pause next
        stopped_s = math.inf  # when the signal was sent
        failed_s = math.inf  # when the grace time after a rank's failure began
        began_s = stop_request.process_start_time_s()
        while running := [link for link in links if link not in codes]:
            save_s = stop_times.choose_save_s(self.lead_s, stop.job_end_time_s - began_s)
            reason = stop.poll_stop_reason(save_s)
            for link in wait(running, POLL_S):
                assert isinstance(link, Connection)
                if (message := receive(link)) == STOP:
                    reason = reason or stop_request.TERM
                    continue
                if message == CLEAN_EXIT:
                    n_clean += 1
                    continue
                if message:  # an exit code other than 0
                    watcher.ended_s = min(watcher.ended_s, time.time() - SIGNAL_SPREAD_S)
                    if check_s < math.inf and errors.EXIT_STOPPED in codes.values():
                        # This rank has failed only because its peers got the stop signal first.
                        message = errors.EXIT_STOPPED
                codes[link] = message
                if message not in _STATES and failed_s == math.inf:
                    log.warning("a rank has failed with %d, so the attempt ends", message)
                    failed_s = time.time()
            now_s = time.time()
            end_s = stop.job_end_time_s - stop_times.get_requeue_s(self.lead_s)
            is_ending = due_s < math.inf or failed_s < math.inf
            if reason and not is_ending:
                self._announce_stop(reason)
                due_s = min(now_s + self.lead_s / 2, end_s)
                quiet_end_s = stop_times.choose_quiet_end_s(self.lead_s, now_s, end_s)
                # Wait in case the scheduler signals the program, which must not be signaled twice.
                check_s = now_s + SIGNAL_SPREAD_S
            if now_s >= check_s:
                if _may_signal(watcher, quiet_end_s - now_s, due_s - now_s):
                    is_quiet = time.time() - watcher.written_s >= QUIET_S
                    watcher.was_stopped_between_saves = is_quiet and not codes
                    _broadcast(links, STOP)
                    stopped_s = time.time()
                    check_s = math.inf
                else:
                    check_s = time.time() + SIGNAL_SPREAD_S
            if now_s > failed_s + _FAILURE_GRACE_S:
                if not _is_saving(watcher):
                    break
                failed_s = now_s
            last_s = min(stopped_s + self.lead_s, end_s)
            earliest_kill_s = min(stopped_s, failed_s) + _MIN_GRACE_S
            if self._must_end.is_set() or now_s > max(last_s, earliest_kill_s):
                log.warning("the program is killed; --signal-lead sets its time to save and exit")
                break
        watcher.has_exited_cleanly = n_clean == len(links)
        if failures := set(codes.values()) - set(_STATES):
            # Losing a peer is only a consequence of another failure. Of the other codes, take the
            # highest, since a death by signal (above 128) is the likeliest cause.
            return max(failures - {errors.EXIT_PROCESS_LOST}, default=errors.EXIT_PROCESS_LOST)
        # The attempt is complete (0) only if every rank is. Otherwise it has stopped (75).
        return max(codes.get(link, errors.EXIT_STOPPED) for link in links)

    def _announce_stop(self, reason: int) -> None:
        cause = stop_request.describe_stop_reason(reason)
        with suppress(OSError):
            if self.folder.stop_request_file.read_bytes() == JOB_STOP:
                cause = "SLURM's signal before the time limit or the job's end"
        log.warning("stopped by %s: the program gets SIG%s", cause, self.options.stop_signal)

    def _scan(self, watcher: SaveWatcher, lease: RunFolderLock) -> None:
        """Poll the saves, and rewrite status.json whenever they change, which --stall observes."""
        noted_s = 0.0
        pause_s = 0.0
        while not self._must_end.wait(pause_s):
            start_s = time.monotonic()
            try:
                lease.raise_if_lost()
                newest = watcher.poll()
                if newest and watcher.changed_s != noted_s and not self._must_end.is_set():
                    noted_s = watcher.changed_s
                    self.folder.update_status(self._note_checkpoint(newest), 0, 0.0, at_once=True)
            except FolderLockLostError:
                self._must_end.set()
            except OSError as error:  # the program removes old checkpoints meanwhile
                log.debug("the checkpoints were not listed: %s", error)
            scan_s = time.monotonic() - start_s
            pause_s = min(max(_SCAN_S, _PAUSE_PER_SCAN_TIME * scan_s), _MAX_SCAN_PAUSE_S)

    def _note_checkpoint(self, newest: Checkpoint | None) -> int:
        """Name a checkpoint in the next status, and return its number."""
        self.folder.own_checkpoint = newest.path if newest else ""
        return newest.position.numbers[-1] if newest and newest.position.unit else 0


def _may_signal(watcher: SaveWatcher, quiet_left_s: float, left_s: float) -> bool:
    """Return True if the stop signal may be sent now: between two saves, or when time is up.

    Most programs die of the signal, which would leave a running save incomplete.
    """
    quiet_s = QUIET_S if quiet_left_s > _LAST_CHANCE_S else 0
    with suppress(OSError):  # the program removes old checkpoints meanwhile
        # Opening many files takes time, in which the next save may begin.
        if watcher.is_quiet(quiet_s) and not watcher.has_cut_file() and watcher.is_quiet(quiet_s):
            if not quiet_s and not watcher.is_quiet():
                log.warning("the saves did not pause for %g s before the signal was due", QUIET_S)
            return True
    if left_s <= 0:
        log.warning("the signal may cut a save, which needs more than half of --signal-lead")
    return left_s <= 0


def _is_saving(watcher: SaveWatcher) -> bool:
    """Return True if killing the program now would truncate a checkpoint, perhaps the only one."""
    with suppress(OSError):
        watcher.poll()
        return time.time() - watcher.written_s < QUIET_S and watcher.has_cut_file()
    return False


def _broadcast(links: list[Connection], message: object) -> None:
    for link in links:
        send(link, message)
