"""Opens a run on all ranks: rank 0 locks the run folder and finds the checkpoint to resume from."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpctrain import errors
from hpctrain.errors import warn_user
from hpctrain.host.launcher_env import STOP_SIGNAL_ENV
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.experiment import edits, matching
from hpctrain.runs.experiment.launch_record import Launch, read_launch
from hpctrain.runs.file_formats import check_run_format_versions
from hpctrain.runs.io_timeout import warn_if_slow
from hpctrain.runs.lock import lease as leases
from hpctrain.runs.lock.lease import DEFAULT_TIMING, LEASES_DIR, RunFolderLock, RunLockedError
from hpctrain.runs.lock.select_run_folder import (
    RUNS_DIR,
    SelectedRunFolder,
    compile_numbered_name,
    select_run_folder,
    warn_if_purged,
)
from hpctrain.runs.lock.shared_verification import verify_on_all_ranks, verify_until_answer
from hpctrain.runs.log_files import log_to_file
from hpctrain.runs.model_export import BEST_MODEL_FILE
from hpctrain.runs.run_folder import TOKENS_FILE, RunFolder, make_write_error
from hpctrain.runs.status import read_status
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.failure_detection.watchdog import mark_deliberate_wait
from hpctrain.transport.shared_errors import copy_error, describe_error

if TYPE_CHECKING:
    from hpctrain.runs.checkpoint.kept_tensors import TensorKeeper


@dataclass(frozen=True)
class LockedRunFolder:
    """A training output folder that this job has locked, and the checkpoint to resume from, if any.

    Identical on all ranks.
    """

    folder: RunFolder
    note: str
    checkpoint: manifest.VerifiedCheckpoint | None
    check_lease: Callable[[], None] = lambda: None
    """`RunFolderLock.raise_if_lost` on rank 0, and a no-op on other ranks."""
    launch: dict[str, Any] = field(default_factory=dict)
    """The entry "launch" for env.json, on rank 0."""
    has_other_arguments: bool = False
    """True if the run is continued although its last launch had other arguments."""
    is_restart: bool = False
    """True if the submission that has last opened the run has also started this job."""

    def check_writable(self) -> None:
        """Check that this job still holds the lock on the run folder. Local.

        Raises:
            WriteError: Another job has taken the folder over, or it cannot be written.
        """
        try:
            self.check_lease()
        except OSError as error:
            raise make_write_error(self.folder.path, error) from None


@contextmanager
def open_and_lock_run_folder(
    name: str,
    out: Path | None,
    resume: str,
    comm: Communicator,
    base: Path = RUNS_DIR,
    keeper: TensorKeeper | None = None,
    launch: Launch | None = None,
) -> Iterator[LockedRunFolder]:
    """Lock the run folder, find its newest valid checkpoint and open the log files. Collective.

    Rank 0 locks and searches, all ranks verify, and rank 0 broadcasts the result or its error.
    Leaving the block closes the logs and releases the lease. A folder in which no run began is
    removed. The folder's path is absolute, so the program may change its working directory.

    Args:
        name: The name for a new folder.
        out: The value of `--out`.
        resume: The value of `--resume`.
        comm: The world communicator.
        base: The folder in which runs without `out` are numbered.
        keeper: Keeps the tensors that this rank verifies.
        launch: What this launch trains. It resumes no run of another experiment.

    Raises:
        RunLockedError: A running job holds the folder.
        UsageError: The folder does not match --resume or `launch`, or the run was stopped
            meanwhile.
        NewerFormatError: A newer hpctrain wrote the folder.
        WriteError: The folder cannot be written.
        DataError: The folder has checkpoints, but none of them is valid.
    """
    if STOP_SIGNAL_ENV in os.environ:  # the parent process holds the lock
        raise errors.UsageError(
            "--checkpoints is for programs that write their own checkpoints, but "
            "hpctrain saves and resumes this script: leave out --checkpoints"
        )
    launch = launch or Launch()
    with ExitStack() as stack:
        checkpoint = lease = None
        if comm.rank == 0:
            with sharing_errors(comm), _explaining_os_errors(out or base):
                requested = None if resume == "never" else matching.find_requested_run(base.parent)
                is_unnamed = out is None and resume == "auto"
                if requested and is_unnamed and not matching.is_continued(requested):
                    names = compile_numbered_name(name)
                    matching.check_requested_run_is_among(requested, base, names)
                    out = base / requested.name
                choice, lease = _select_and_lock_folder(name, out, resume, base, launch, requested)
                stack.callback(_unlock_and_remove_if_unused, lease)
                check_run_format_versions(choice.folder.path)
                warn_if_purged(choice.folder.path)
                manifest.remove_partial_checkpoints(choice.folder.checkpoints)
                for leftover in choice.folder.path.glob(f"{BEST_MODEL_FILE}.tmp-*"):
                    leftover.unlink(missing_ok=True)
                if choice.resumes:
                    check = partial(verify_on_all_ranks, comm, keeper=keeper)
                    checkpoint = manifest.find_latest_checkpoint(choice.folder.checkpoints, check)
            path = choice.folder.path
            earlier = read_launch(path)
            is_other = choice.resumes and matching.count_differences(launch, earlier, path) > 0
            is_restart = launch.job.is_restart_of(earlier.job)
            payload = str(path), choice.folder.attempt, choice.note, is_other, is_restart
            answer = comm.broadcast_json(payload)
        else:
            answer = verify_until_answer(comm, keeper)
        if isinstance(answer, dict):  # rank 0 has sent its error, in `sharing_errors`
            raise copy_error(answer)
        location, attempt, note, is_other, is_restart = answer
        folder = RunFolder(Path(location).absolute(), attempt)
        run = LockedRunFolder(folder, note, _broadcast_checkpoint_info(checkpoint, comm))
        run = replace(run, has_other_arguments=is_other, is_restart=is_restart)
        if lease:
            entry = launch.complete_with(earlier) if checkpoint else launch
            if checkpoint and earlier.files and not matching.is_continued(requested):
                # A job that went on despite an edit has not made the run that of the new text.
                entry = entry.model_copy(update={"files": earlier.files})
            run = replace(run, check_lease=lease.raise_if_lost, launch=entry.model_dump())
        log_file = folder.rank_log_path(comm.rank)
        stack.enter_context(log_to_file(log_file, rank=comm.rank, size=comm.size, attempt=attempt))
        yield run


@contextmanager
def _explaining_os_errors(folder: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise make_write_error(folder, error) from None


@contextmanager
def sharing_errors(comm: Communicator) -> Iterator[None]:
    """On rank 0, broadcast the error of a block, so that a script can catch it on all ranks."""
    try:
        yield
    except errors.HpctrainError as error:
        comm.broadcast_json(describe_error(error))
        raise


def find_and_broadcast_checkpoint(path: Path, comm: Communicator) -> manifest.VerifiedCheckpoint:
    """Find and verify the checkpoint at a user-given path. Collective.

    Raises:
        UsageError: The path holds no checkpoint.
        DataError: The checkpoint is damaged.
    """
    check = partial(verify_on_all_ranks, comm)
    local = manifest.find_checkpoint_at_path(path, check) if comm.rank == 0 else None
    checkpoint = _broadcast_checkpoint_info(local, comm)
    assert checkpoint is not None
    return checkpoint


def _broadcast_checkpoint_info(
    local: manifest.VerifiedCheckpoint | None, comm: Communicator
) -> manifest.VerifiedCheckpoint | None:
    """Broadcast rank 0's checkpoint description (path, step, world size), or None. Collective."""
    pairs = [(entry.name, entry.reason) for entry in local.rejected] if local else []
    if comm.rank == 0:
        description = (str(local.path), local.step, local.size, pairs) if local else None
        payload = comm.broadcast_json(description)
    else:
        payload = verify_until_answer(comm)
    if payload is None:
        return None
    path, step, size, pairs = payload
    rejected = tuple(manifest.RejectedCheckpoint(*pair) for pair in pairs)
    return manifest.VerifiedCheckpoint(Path(path).absolute(), step, size, rejected)


@warn_if_slow("locking the run folder")
def _select_and_lock_folder(
    name: str, out: Path | None, resume: str, base: Path, launch: Launch, requested: Path | None
) -> tuple[SelectedRunFolder, RunFolderLock]:
    """Choose the output folder for this launch and lock it against other jobs. Local, rank 0.

    The folder is examined again under the lease, since another job may have written until then.
    """
    # Wait for a running owner only if the user named the folder and allows resuming in it.
    is_explicit = resume != "never" and (out is not None or resume != "auto")
    wait_s = DEFAULT_TIMING.wait_s if is_explicit else 0.0
    timing = replace(DEFAULT_TIMING, wait_s=wait_s, on_poll=mark_deliberate_wait)
    busy: list[Path] = []
    while True:
        choice = select_run_folder(name, out, resume, base, busy, launch)
        path = choice.folder.path
        # A run that is still training is passed over, so an edit is no reason to refuse.
        may_be_passed_over = out is None and resume == "auto" and leases.find_lock_owner(path)
        checked = read_launch(path) if choice.resumes and not may_be_passed_over else None
        # A launch that will be refused must not wait for the lock, or take it.
        begins_afresh = checked is not None and _check_experiment(launch, checked, path, requested)
        if begins_afresh and out is None:
            resume = "never"
            continue
        try:
            lease = leases.acquire_folder_lock(path.absolute(), warn_user, timing=timing)
        except RunLockedError:
            if out is not None or resume != "auto":
                raise
            busy.append(path)  # the user has not named this folder, so try another one
            continue
        if begins_afresh:
            lease.release()  # it has shown that no job trains there
            edits.set_aside(path)
            continue
        try:
            _settle_withheld_checkpoint(lease)
            if out is not None or choice.resumes:
                choice = select_run_folder(name, path, resume)
            earlier = read_launch(path)
            is_unchecked = choice.resumes and earlier != checked
            if is_unchecked and _check_experiment(launch, earlier, path, requested):
                lease.release()  # the next round begins afresh
                continue
            # A stop request that is already there was meant for an earlier attempt.
            choice.folder.stop_request_file.unlink(missing_ok=True)
        except BaseException:
            lease.release()
            raise
        return choice, lease


def _check_experiment(launch: Launch, earlier: Launch, run: Path, requested: Path | None) -> bool:
    """Refuse another experiment's run, and return True if an edit calls for a new run."""
    matching.check_same_experiment(launch, earlier, run, requested)
    return not matching.is_continued(requested) and edits.must_begin_afresh(launch, earlier, run)


def _settle_withheld_checkpoint(lease: RunFolderLock) -> None:
    """Publish or set aside a final checkpoint that a script has left (`withheld_run.py`).

    It counts only if the script is known to have exited with 0. A copy of the run that was made
    before that exit learns this from the original folder.
    """
    for path in manifest.list_withheld(RunFolder(lease.run).checkpoints):
        status = read_status(lease.run)
        has_failed = status is not None and status.state != "running"
        original = leases.find_original_folder(lease.run, lease.number - 1)
        names_there = _list_checkpoint_names(original) if original else set()
        aside = path.with_suffix(path.suffix.replace("end", "unused"))
        if has_failed or path.stem not in names_there or names_there & {path.name, aside.name}:
            path.rename(aside)
            warn_user(
                f"the script is not known to have exited with 0, so the run trains on; {aside} is "
                "kept"
            )
        else:
            publish_withheld_checkpoint(path)


def publish_withheld_checkpoint(path: Path) -> None:
    """Give a withheld checkpoint its final name. Rank 0 only."""
    step, attempt = map(int, re.findall(r"\d+", path.name))
    manifest.finalize_checkpoint_folder(path, step, attempt)


def _list_checkpoint_names(run: Path) -> set[str]:
    """Return the entries of a run's folder of checkpoints; none if that cannot be read."""
    try:
        return set(os.listdir(RunFolder(run).checkpoints))
    except OSError:
        return set()


def _unlock_and_remove_if_unused(lease: RunFolderLock) -> None:
    """Unlock the training output folder; remove it if the launch failed before writing to it."""
    run = lease.run
    resolved = lease.run.resolve()
    with suppress(OSError):
        names = os.listdir(run)
        is_first_launch = leases.latest_lock_number(run) == 1
        if is_first_launch and set(names) <= {"logs", TOKENS_FILE, LEASES_DIR}:
            # Move the entries away first, so that a job that locks the folder now creates new ones.
            unused = resolved.with_name(f".{resolved.name}.unused-{os.getpid()}")
            unused.mkdir()
            for name in sorted(names, reverse=True):  # the lease goes last
                (run / name).rename(unused / name)
            shutil.rmtree(unused, ignore_errors=True)
            if resolved != Path.cwd():  # never remove the working directory
                run.rmdir()
    lease.release()
