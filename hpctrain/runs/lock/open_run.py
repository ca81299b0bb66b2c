"""Where a run writes: the folder that rank 0 claimed, and the checkpoint to continue from."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from hpctrain.errors import say
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.file_formats import require_known_run
from hpctrain.runs.io_timeout import told
from hpctrain.runs.lock.lease import CLAIMS, PACE, FolderTaken, Lease, newest, take
from hpctrain.runs.lock.select_folder import RUNS, FolderChoice, choose
from hpctrain.runs.log_files import logging_to
from hpctrain.runs.model_export import BEST
from hpctrain.runs.run_folder import RunFolder, cannot_write
from hpctrain.transport.communicator import Communicator


@dataclass(frozen=True)
class ClaimedRun:
    """The run folder of this start, and the checkpoint it continues from. Equal on all ranks."""

    folder: RunFolder
    note: str
    checkpoint: manifest.VerifiedCheckpoint | None
    hold: Callable[[], None] = lambda: None
    """On rank 0: returns while this job has the folder (`Lease.hold`)."""

    def require(self) -> None:
        """Return if this job has the folder. Local.

        Raises:
            WriteError: another job has taken it over, or it cannot be written.
        """
        try:
            self.hold()
        except OSError as error:
            raise cannot_write(self.folder.path, error) from None


@contextmanager
def claimed(
    name: str, out: Path | None, resume: str, comm: Communicator, base: Path = RUNS
) -> Iterator[ClaimedRun]:
    """Collective. Rank 0 claims the run folder and finds its newest good checkpoint; all open logs.

    Leaving the block closes the logs and ends the claim. A folder in which no run began is removed.
    The folder's path is absolute, so the program may change its working directory.

    Args:
        name: Names a new folder.
        out: `--out`.
        resume: `--resume`.
        comm: All ranks.
        base: The folder in which runs without `out` are numbered.

    Raises:
        FolderTaken: a living job has the folder.
        UsageError: the folder does not fit --resume, or the run was stopped meanwhile.
        NewerFormat: a newer hpctrain wrote it.
        WriteError: the folder cannot be written.
        DataError: it has checkpoints, and none of them is good.
    """
    with ExitStack() as held:
        told = found = lease = None
        if comm.rank == 0:
            choice, lease = _claim(name, out, resume, base)
            held.callback(_leave, lease)
            require_known_run(choice.folder.path)
            manifest.clean(choice.folder.checkpoints)
            for left in choice.folder.path.glob(f"{BEST}.tmp-*"):
                left.unlink(missing_ok=True)
            found = manifest.latest(choice.folder.checkpoints) if choice.resumes else None
            told = str(choice.folder.path), choice.folder.attempt, choice.note
        path, attempt, note = comm.broadcast_json(told)
        folder = RunFolder(Path(path).absolute(), attempt)
        claimed_run = ClaimedRun(folder, note, _told(found, comm))
        if lease:
            claimed_run = replace(claimed_run, hold=lease.hold)
        log_file = claimed_run.folder.log(comm.rank)
        held.enter_context(logging_to(log_file, rank=comm.rank, size=comm.size, attempt=attempt))
        yield claimed_run


def agree_on(path: Path, comm: Communicator) -> manifest.VerifiedCheckpoint:
    """Collective. The checkpoint that a person points at, as rank 0 finds and verifies it.

    Raises:
        UsageError: the path holds no checkpoint.
        DataError: what is there cannot be used.
    """
    found = _told(manifest.named(path) if comm.rank == 0 else None, comm)
    assert found is not None
    return found


def _told(
    found: manifest.VerifiedCheckpoint | None, comm: Communicator
) -> manifest.VerifiedCheckpoint | None:
    """Collective. What rank 0 found, on every rank."""
    told = comm.broadcast_json(
        found
        and (str(found.path), found.step, found.size, [(r.name, r.reason) for r in found.refused])
    )
    if told is None:
        return None
    path, step, size, refused = told
    return manifest.VerifiedCheckpoint(
        Path(path).absolute(), step, size, tuple(manifest.Refusal(*one) for one in refused)
    )


def run_of(path: Path) -> Path | None:
    """The run folder that a path is, or that a checkpoint is in; None where it has no config.toml.

    Local.
    """
    for folder in (path, *path.resolve().parents[:2]):
        if RunFolder(folder).config.is_file():
            return folder
    return None


@told("claiming the run folder")
def _claim(name: str, out: Path | None, resume: str, base: Path) -> tuple[FolderChoice, Lease]:
    """Local, rank 0. The run folder, as it is once no other job writes there, and the claim."""
    # Worth waiting for is a folder that was named, and that may hold a run.
    named = resume != "never" and (out is not None or resume != "auto")
    pace = PACE if named else replace(PACE, patience_s=0.0)
    busy: list[Path] = []
    while True:
        choice = choose(name, out, resume, base, busy)
        path = choice.folder.path
        try:
            lease = take(path.absolute(), say, pace=pace)
        except FolderTaken:
            if out is not None or resume != "auto":
                raise
            busy.append(path)
            continue
        except OSError as error:
            raise cannot_write(path, error) from None
        try:
            if out is not None or choice.resumes:
                choice = choose(name, path, resume)
            choice.folder.stop_file.unlink(missing_ok=True)  # it was meant for an earlier attempt
        except BaseException:
            lease.release()
            raise
        return choice, lease


def _leave(lease: Lease) -> None:
    """End a claim; a start that failed before its first file of substance leaves no empty run."""
    run, place = lease.run, lease.run.resolve()
    with suppress(OSError):
        names = os.listdir(run)
        if newest(run) == 1 and set(names) <= {"logs", CLAIMS}:
            # Moved first: whoever claims the folder now makes new ones.
            unused = place.with_name(f".{place.name}.unused-{os.getpid()}")
            unused.mkdir()
            for name in sorted(names, reverse=True):  # the claim last
                (run / name).rename(unused / name)
            shutil.rmtree(unused, ignore_errors=True)
            if place != Path.cwd():  # where somebody works
                run.rmdir()
    lease.release()
