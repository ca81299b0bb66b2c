"""One run folder belongs to one job: a claim that its holder renews and that others may end.

    claims/00000001/owner.json    who has, or had, the run folder; stays, so a number is given once
    claims/00000001/heartbeat     a count that the holder rewrites; gone when its claim is over
    claims/00000001/ended.json    who ended it, where that was not its holder

A claim appears whole: a prepared folder is renamed to the next number, which fails if that exists,
so that of several jobs one gets it. Number N + 1 is tried only by a job that saw N over, or ended
it by removing its heartbeat. The holder renews by opening its heartbeat, never by creating it: the
file server itself then says whether it is still there, whatever this node remembers of the folder.
No file locks are needed and no clocks are compared. Needs neither torch nor MPI.
"""

from __future__ import annotations

import errno
import logging
import os
import shutil
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from hpctrain.errors import UsageError, WriteError
from hpctrain.runs.checkpoint.atomic_io import reason
from hpctrain.runs.io_timeout import SAYS_AFTER_S
from hpctrain.runs.lock.owner import GONE, UNKNOWN, Holder
from hpctrain.runs.run_folder import RunFolder

log = logging.getLogger(__name__)

CLAIMS = "claims"


@dataclass(frozen=True)
class Pace:
    """How often a claim is renewed, and how long others listen to it."""

    beat_s: float = 5.0
    """The holder renews its claim so often."""
    valid_s: float = 2.0
    """It writes only so long after a renewal; later it renews again first."""
    silent_s: float = 90.0
    """A heartbeat that stands still for so long is that of a dead job. Where a site has relaxed the
    rules of NFS, a file may look as it did 60 s ago."""
    patience_s: float = 60.0
    """So long a batch job waits for a living one to end; a person is told at once."""
    look_s: float = 0.5
    """From one look at a heartbeat to the next."""


PACE = Pace()


class FolderTaken(UsageError):
    """A living job has the run folder."""


class ClaimLost(WriteError):
    """The run folder is another job's now, or gone: this one may write nothing more there."""


class Lease:
    """This job's claim on a run folder, made by `take`; a thread renews it until `release`."""

    def __init__(self, run: Path, number: int, pace: Pace) -> None:
        self.run = run
        self.number = number
        """Counts the claims on this folder from 1."""
        self._pace = pace
        self._beat = _claim(run, number) / "heartbeat"
        self._count = 0
        self._renewed_s = float("-inf")
        self._lost = False
        self._lock = threading.Lock()
        self._released = threading.Event()
        # Daemon: a run that dies of an error must not wait for a slow disk.
        self._thread = threading.Thread(target=self._keep, name="claim", daemon=True)
        self._thread.start()

    def hold(self) -> None:
        """Return if this job has the folder; call it before writing there. Local, any thread.

        Raises:
            ClaimLost: another job has taken it over.
            OSError: that cannot be found out now.
        """
        if time.monotonic() - self._renewed_s >= self._pace.valid_s:
            self._renew()
        if self._lost:
            successor = Holder.read(self._beat.with_name("ended.json"))
            if successor is None and not self._beat.parent.is_dir():
                raise ClaimLost(
                    f"{self.run}: was removed or moved while this job wrote it, by a person or a "
                    "purge of old files; this job ends. Put back what you have of it (checkpoints/ "
                    "is enough) and run the same command again with --resume auto"
                )
            raise ClaimLost(
                f"{self.run}: {successor or 'another job'} has taken this run over; this job "
                "writes nothing more and ends. Either it was requeued or continued by its "
                f"successor, or it gave no sign of life for {self._pace.silent_s:g} s"
            )

    def release(self) -> None:
        """Let others have the folder; nothing if one has taken it. Local."""
        self._released.set()
        with self._lock:
            self._lost = True
            try:
                self._beat.unlink(missing_ok=True)
            except OSError as error:
                log.warning("%s: the claim could not be ended: %s", self.run, reason(error))

    def _keep(self) -> None:
        warned = False
        while not self._lost:
            try:
                self._renew()
            except OSError as error:
                if not warned:
                    log.warning("%s: the claim is not renewed: %s", self.run, reason(error))
                warned = True
            self._released.wait(self._pace.beat_s)

    def _renew(self) -> None:
        with self._lock:
            if self._lost:
                return
            began_s = time.monotonic()
            try:
                file = os.open(self._beat, os.O_WRONLY)
                try:
                    os.write(file, _text(self._count + 1))
                finally:
                    os.close(file)
            except OSError as error:
                if error.errno not in GONE:
                    raise
                self._lost = True
            else:
                self._count += 1
                self._renewed_s = began_s


def take(
    run: Path,
    say: Callable[[str], None],
    *,
    pace: Pace = PACE,
    environment: Mapping[str, str] = os.environ,
) -> Lease:
    """Claim a run folder. Local: rank 0 only.

    Args:
        run: The folder.
        say: Hears one sentence when this takes time, one when a silent job is replaced.
        pace: Periods.
        environment: Of this job.

    Raises:
        FolderTaken: a living job has it.
        UsageError: the run was asked to stop while this job waited for it.
        OSError: the folder cannot be read or written.
    """
    me = Holder.this(environment, str(run.resolve()))
    for look in range(max(round(pace.silent_s / pace.look_s), 2)):
        (run / CLAIMS).mkdir(parents=True, exist_ok=True)
        number = newest(run)
        # What this node knows of the folder can be seconds old. The server refuses a number that
        # was given, and then that claim is looked at.
        while number == 0 or _ended(run, number, me, say, pace, environment):
            if _create(run, number + 1, me):
                return Lease(run, number + 1, pace)
            number += 1
        # The whole folder was removed meanwhile, or does not show what the server has.
        if look == round(SAYS_AFTER_S / pace.look_s):
            say(f"{run}: waiting to see a claim that the file system has and does not show")
        time.sleep(pace.look_s)
    raise OSError(errno.ESTALE, os.strerror(errno.ESTALE), str(_claim(run, number)))


def newest(run: Path) -> int:
    """The highest number of a claim on a run folder, 0 if there is none. Local."""
    try:
        return max((int(name) for name in os.listdir(run / CLAIMS) if name.isdigit()), default=0)
    except OSError as error:
        if error.errno in GONE:
            return 0
        raise


def holder_of(run: Path) -> Holder | None:
    """Who has a run folder, as far as it can be seen from here; None if nobody has it. Local."""
    claim = _claim(run, newest(run))
    try:
        holder = Holder.read(claim / "owner.json") if _heartbeat(claim) is not None else None
    except OSError:
        return None
    return holder if holder and holder.alive() is not False else None


def _ended(
    run: Path,
    number: int,
    me: Holder,
    say: Callable[[str], None],
    pace: Pace,
    environment: Mapping[str, str],
) -> bool:
    """End a claim if that is allowed; False if there is none of this number.

    Raises:
        FolderTaken: its holder lives.
    """
    claim = _claim(run, number)
    if not claim.is_dir():
        return False
    holder = Holder.read(claim / "owner.json")
    if holder is None:  # written once, so that a purge of old files takes it and leaves the folder
        holder = UNKNOWN
        if _heartbeat(claim) is None:
            say(f"{claim}: its owner.json is gone and nobody renews it, so it is over")
    waits = holder.alive() is not False and not _is_copy(claim, holder)
    if waits and not holder.continued_by(me, environment):
        _listen(run, claim, holder, say, pace, patience_s=pace.patience_s if me.job_id else 0.0)
    if _heartbeat(claim) is None:
        return claim.is_dir()
    with suppress(FileNotFoundError):
        (claim / "ended.json").write_text(me.to_json())
    (claim / "heartbeat").unlink(missing_ok=True)
    if holder.alive() is not False:
        time.sleep(pace.valid_s)  # if it lives after all, it has stopped writing by now
    return claim.is_dir()


def _is_copy(claim: Path, holder: Holder) -> bool:
    """Whether a claim came with a copy of a run folder, and its holder has the original."""
    original = Path(holder.folder, CLAIMS, claim.name, "owner.json")
    try:
        # Not by the path: a folder can be seen in two places, and is one all the same.
        copied = original.stat().st_ino != (claim / "owner.json").stat().st_ino
        return copied and Holder.read(original) == holder
    except OSError:
        return False


def _listen(
    run: Path,
    claim: Path,
    holder: Holder,
    say: Callable[[str], None],
    pace: Pace,
    patience_s: float,
) -> None:
    """Return when a claim is over or its holder dead.

    Raises:
        FolderTaken: its holder lives, also after `patience_s`.
        UsageError: a person stopped the run meanwhile, and with it this job.
    """
    stop_file = RunFolder(run).stop_file
    asked_before = stop_file.exists()
    began_s = time.monotonic()
    last, changes, silent_s, told = _heartbeat(claim), 0, 0.0, False
    while last is not None and holder.alive() is not False:
        # The first change may be old news that reached this node late.
        lives = holder.alive() or (changes >= 2 and silent_s <= 2 * pace.beat_s)
        if lives and time.monotonic() - began_s >= patience_s:
            raise FolderTaken(
                f"{run}: this run is still running ({holder}); stop it with `hpctrain stop {run}`, "
                "or give another folder with --out"
            )
        if not lives and silent_s >= pace.silent_s:
            break
        if not told:
            say(f"{run}: {holder} has this run; waiting to see whether it ends or is dead")
            told = True
        looked_s = time.monotonic()
        time.sleep(pace.look_s)
        before, last = last, _heartbeat(claim)
        if last != before:
            changes, silent_s = changes + 1, 0.0
        else:
            # A file system that does not answer says nothing about the holder.
            silent_s += min(time.monotonic() - looked_s, 2 * pace.look_s)
    if stop_file.exists() and not asked_before:
        raise UsageError(
            f"{run}: was asked to stop while this job waited for it, so this one ends as well; "
            "start it again to go on"
        )
    if silent_s >= pace.silent_s:
        say(f"{run}: {holder} gave no sign of life for {pace.silent_s:g} s; this job takes over")


def _create(run: Path, number: int, me: Holder) -> bool:
    """Make claim `number`; False if somebody has it."""
    prepared, claim = run / CLAIMS / f".{me.token}", _claim(run, number)
    try:
        prepared.mkdir()
        (prepared / "owner.json").write_text(me.to_json())
        (prepared / "heartbeat").write_bytes(_text(0))
        prepared.rename(claim)
    except OSError as error:
        # A server that is asked twice reports its own success as a failure.
        holder = Holder.read(claim / "owner.json")
        if holder and holder.token == me.token:
            return True
        shutil.rmtree(prepared, ignore_errors=True)
        if error.errno in (errno.EEXIST, errno.ENOTEMPTY):
            return False
        raise
    return True


def _claim(run: Path, number: int) -> Path:
    return run / CLAIMS / f"{number:08d}"


def _text(count: int) -> bytes:
    return b"%020d\n" % count


def _heartbeat(claim: Path) -> bytes | None:
    try:
        return (claim / "heartbeat").read_bytes()
    except OSError as error:
        if error.errno in GONE:
            return None
        raise
