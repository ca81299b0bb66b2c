"""Asks a running job for a profile, and waits for its answer. Imports no torch."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hpctrain.errors import BackendError, UsageError, WriteError
from hpctrain.profiling.request import (
    MAX_NUMBER,
    MAX_RANKS,
    PROFILES_FOLDER,
    REQUEST_FILE,
    ProfileRequest,
    read_request,
    write_request,
)
from hpctrain.runs.checkpoint.atomic_io import format_os_error
from hpctrain.runs.find_runs import suggest_nearby_runs
from hpctrain.runs.size_limited_read import read_with_size_limit
from hpctrain.runs.status import is_running, read_status

_POLL_S = 0.5
_POLLS_AFTER_JOB_END = 20


def parse_ranks(text: str) -> range:
    """Return the ranks that "3" or "4-7" names.

    Raises:
        UsageError: It is something else, or names too many.
    """
    if match := re.fullmatch(r"(\d{1,6})(?:-(\d{1,6}))?", text):
        first = int(match[1])
        last = int(match[2]) if match[2] else first
        ranks = range(first, last + 1)
        if 1 <= len(ranks) <= MAX_RANKS:
            return ranks
    raise UsageError(
        f"--rank {text}: give one rank, such as 3, or a range of at most {MAX_RANKS}, such as 4-7"
    )


def find_running_attempt(run: Path) -> int:
    """Return the number of the attempt that trains this run now.

    Raises:
        UsageError: There is no run, or it is not running.
    """
    status = read_status(run)
    if status is None:
        raise UsageError(f"{run}: no job has begun to train there; {suggest_nearby_runs(run)}")
    if is_running(status) is False:
        state = "killed" if status.state == "running" else status.state
        raise UsageError(f"{run}: is not running ({state}); only a running job can be profiled")
    return status.attempt


@contextmanager
def request_profile(run: Path, attempt: int, steps: int, ranks: range) -> Iterator[ProfileRequest]:
    """Ask for a profile, and withdraw the request after the block if it was not taken.

    Raises:
        UsageError: Another request is waiting.
        WriteError: The run folder cannot be written.
    """
    file = run / REQUEST_FILE
    if read_request(run, attempt):
        raise UsageError(f"{run}: another request is waiting; try again later, or remove {file}")
    try:
        # Creating a folder reserves its number, so take the first one that can be created.
        for number in range(1, MAX_NUMBER + 1):
            request = ProfileRequest(number, steps, ranks.start, len(ranks))
            with suppress(FileExistsError):
                request.folder(run).mkdir(parents=True)
                break
        else:
            raise WriteError(
                f"{run / PROFILES_FOLDER}: every profile number up to {MAX_NUMBER:,} is taken, or "
                "this is not a usable folder; move or remove it"
            )
        write_request(run, attempt, request)
    except OSError as error:
        raise WriteError(
            f"cannot write {error.filename or file}: {format_os_error(error)}. Free space, or "
            "correct the permissions"
        ) from None
    try:
        yield request
    finally:
        if read_request(run, attempt) == request:
            with suppress(OSError):
                file.unlink()
                request.folder(run).rmdir()


def wait_for_answers(run: Path, attempt: int, request: ProfileRequest, timeout_s: float) -> None:
    """Wait until each requested rank has left a trace or an error.

    Raises:
        BackendError: The job has ended, or the time is over.
    """
    deadline_s = time.monotonic() + timeout_s
    while not _has_all_answers(run, request):
        status = read_status(run)
        if status and (status.attempt != attempt or is_running(status) is False):
            _wait_for_last_files(run, request)
            return
        if time.monotonic() > deadline_s:
            problem = (
                f"has not finished the profile, which may still appear in {request.folder(run)}"
            )
            if read_request(run, attempt) == request:
                problem = "has not taken the request; it may be dead"
            raise BackendError(
                f"{run}: after {timeout_s:g} s the job {problem}. Check it with `hpctrain status`, "
                "or raise --timeout"
            )
        time.sleep(_POLL_S)


def read_error(run: Path, request: ProfileRequest, rank: int) -> str:
    """Return why a rank that has answered left no trace."""
    text = ""
    with suppress(OSError):
        text = read_with_size_limit(request.error_file(run, rank)).decode(errors="replace")
    return text or "it could not write to the run folder, whose disk is probably full"


def _wait_for_last_files(run: Path, request: ProfileRequest) -> None:
    """Wait some seconds more, since a job records its end before it has stored the last trace."""
    for _ in range(_POLLS_AFTER_JOB_END):
        time.sleep(_POLL_S)
        if _has_all_answers(run, request):
            return
    raise BackendError(f"{run}: the job ended before it had a profile; `hpctrain status` says why")


def _has_all_answers(run: Path, request: ProfileRequest) -> bool:
    try:
        # List the folder instead of testing each file, since NFS caches that a name is missing.
        names = set(os.listdir(request.folder(run)))
    except OSError:
        return False
    return all(
        names & {request.trace_file(run, rank).name, request.error_file(run, rank).name}
        for rank in request.ranks
    )
