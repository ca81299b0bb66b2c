"""Append-only JSON lines files: only complete lines, in step order, and each step once.

JSON has no inf or NaN, so such a value is written as null, with its text under `non_finite`.
"""

from __future__ import annotations

import errno
import json
import logging
import math
import os
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

from pydantic_core import from_json

from hpctrain.atomic_file import fsync
from hpctrain.errors import WriteError
from hpctrain.runs.checkpoint.atomic_io import (
    format_os_error,
    reopen_if_replaced,
    truncate_atomic,
    write_error_class,
)
from hpctrain.runs.lock.lease import FolderLockLostError
from hpctrain.runs.metrics.async_writer import Submit, Task, no_op, run_synchronously
from hpctrain.runs.metrics.reverse_line_reader import read_lines_reversed
from hpctrain.runs.run_folder import make_write_error
from hpctrain.runs.size_limited_read import open_regular_file, read_lines

log = logging.getLogger(__name__)

Line = dict[str, Any]
EVAL_METRICS = ("loss", "rmse", "accuracy")
"""The built-in evaluation metrics: the loss, and rmse or accuracy depending on the task."""
_Writer = TypeVar("_Writer", bound="JsonlWriter")

_MAX_PENDING_LINES = 50_000
_MAX_UNSYNCED_LINES = 10_000


class JsonlWriter:
    """Appends lines to a JSON lines file. A context manager for rank 0 only.

    Each line is flushed to the operating system, and stays in memory until an fsync succeeds,
    because NFS reports errors late. After any error, the file is opened again and these lines are
    rewritten. While the disk is full or slow, the last 50,000 lines wait in memory.

    Args:
        path: The file.
        step: The step at which this attempt starts: 0, or that of the checkpoint it resumes from.
            Lines of later steps are removed.
        submit: Schedules the writes, on a `BackgroundFileWriter` or by default immediately.
        check_lease: Called before writing to or replacing a file that this object did not create.
            Raises if another job holds the run folder.

    Raises:
        WriteError: The file cannot be written.
    """

    def __init__(
        self,
        path: Path,
        *,
        step: int = 0,
        submit: Submit = run_synchronously,
        check_lease: Task = no_op,
    ) -> None:
        self.path = path
        self._submit = submit
        self._check_lease = check_lease
        self._lock = threading.Lock()
        self._pending: list[bytes] = []
        self._n_dropped = 0
        self._unsynced: list[bytes] = []
        """The lines that were written since the last successful fsync."""
        self._synced: os.stat_result | None = None
        """The file's inode and size before those lines, or None if nothing is in doubt."""
        self._error: OSError | None = None
        """The error of the last write, if it has failed."""
        self._is_closed = False
        try:
            _drop_lines_after_step(path.resolve(), step, check_lease)
            self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
        except OSError as error:
            raise make_write_error(path, error) from None

    def append(self, line: Line) -> None:
        """Buffer one line as JSON, and schedule its write to the file."""
        self._buffer_lines([], encode_json_line(line).encode() + b"\n")
        self._submit(self.write_buffered_lines)

    def write_buffered_lines(self) -> None:
        """Write the buffered lines to the file, or keep them if that fails. Not thread-safe."""
        self._write_or_keep(syncs=len(self._unsynced) >= _MAX_UNSYNCED_LINES)

    def flush_to_disk(self) -> None:
        """Write the buffered lines and fsync the file. Not thread-safe."""
        self._write_or_keep(syncs=True)

    def _write_or_keep(self, *, syncs: bool) -> None:
        earlier_error = self._error
        for _ in range(2):  # a stale file works as soon as it is opened again
            try:
                self._write(syncs)
            except OSError as error:
                self._error = error
                self._buffer_lines(self._unsynced)
                self._unsynced = []
                self._close_file()
            else:
                self._error = None
                return
        if self._error and not earlier_error:
            log.warning("%s: %s; lines wait in memory", self.path, format_os_error(self._error))

    def raise_if_outage(self) -> None:
        """Raise the last write's error, unless it had none or the disk was only full."""
        error = self._error
        if error and write_error_class(error.errno) is not WriteError:
            raise OSError(error.errno, error.strerror, str(self.path))

    def close(self) -> None:
        """Flush the buffered lines to the disk and close the file.

        Raises:
            WriteError: Some lines could not be written.
        """
        if self._is_closed:
            return
        self._is_closed = True
        self.flush_to_disk()
        self._close_file()
        if missing := len(self._pending) + self._n_dropped:
            error = self._error or OSError("too many waited in memory")
            raise write_error_class(error.errno)(
                f"{self.path}: {missing} lines could not be written: {error.strerror or error}"
            )

    def _write(self, syncs: bool) -> None:
        with self._lock:
            lines = self._pending
            self._pending = []
        self._unsynced += lines
        if lines:
            self._open_file()
            block = b"".join(lines)
            before = os.fstat(self._file)
            if self._synced is None or self._synced.st_ino != before.st_ino:
                self._synced = before
                self._unsynced = lines  # earlier ones went into a file that has been replaced
            if os.write(self._file, block) < len(block):
                # A full disk causes a partial write. Roll it back, so that no half line remains.
                os.ftruncate(self._file, before.st_size)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self.path))
        if syncs and self._unsynced:
            fsync(self._file)
            self._unsynced = []
            self._synced = None

    def _open_file(self) -> None:
        """Make sure that the file is open. After an error, go back to the first line in doubt."""
        if self._file >= 0:
            self._file = reopen_if_replaced(self.path, self._file, self._check_lease)
            return
        self._check_lease()
        # The lines are overwritten, because a full disk would not take them again once cut off.
        self._file = os.open(self.path, os.O_WRONLY | os.O_CREAT, 0o666)
        present = os.fstat(self._file)
        synced = self._synced
        if not (synced and synced.st_ino == present.st_ino and synced.st_size <= present.st_size):
            self._synced = synced = present
        os.lseek(self._file, synced.st_size, os.SEEK_SET)

    def _close_file(self) -> None:
        with suppress(OSError):  # it may be stale, or closed already
            os.close(self._file)
        self._file = -1

    def __enter__(self: _Writer) -> _Writer:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, FolderLockLostError):
            self._pending = []  # the file now belongs to another job
            self._unsynced = []
        try:
            self.close()
        except WriteError as unwritten:
            if error is None:
                raise
            log.warning("%s", unwritten)  # do not mask the error that ended the run

    def _buffer_lines(self, first: list[bytes], *last: bytes) -> None:
        """Add lines to the in-memory write buffer, dropping the oldest if it overflows.

        `first` goes before the lines already buffered, and `last` after them.
        """
        with self._lock:
            pending = self._pending
            pending[:0] = first
            pending += last
            excess = len(pending) - _MAX_PENDING_LINES
            if excess > 0:
                del pending[:excess]
                self._n_dropped += excess


def encode_json_line(line: Line) -> str:
    """Serialize a log record as one line of JSON.

    JSON has no inf or NaN, so these become null and are listed under the key `non_finite`.
    """
    with suppress(ValueError):
        return json.dumps(line, allow_nan=False)
    replaced: dict[str, str] = {}
    finite = {key: _nullify_non_finite(value, key, replaced) for key, value in line.items()}
    return json.dumps(finite | {"non_finite": replaced}, allow_nan=False)


def _nullify_non_finite(value: Any, name: str, replaced: dict[str, str]) -> Any:
    """Replace inf and NaN with None, also in nested dictionaries, and list them in `replaced`."""
    if isinstance(value, dict):
        return {k: _nullify_non_finite(v, f"{name}.{k}", replaced) for k, v in value.items()}
    if isinstance(value, float) and not math.isfinite(value):
        replaced[name] = str(value)
        return None
    return value


def read_jsonl(path: Path) -> Iterator[Line]:
    """Yield the parsed lines of a JSON lines file, skipping incomplete and damaged ones.

    Raises:
        OSError: The file is missing or cannot be read.
    """
    with open_regular_file(path) as file:
        for raw in read_lines(file):
            if (line := parse_json_line(raw)) is not None:
                yield line


def parse_json_line(raw: bytes) -> Line | None:
    """Parse one line of a JSON lines file; return None if it is incomplete or damaged."""
    if not raw.endswith(b"\n"):
        return None
    try:
        line = from_json(raw, cache_strings="keys")  # 3.5 times as fast as json.loads
    except ValueError:
        return None
    return line if isinstance(line, dict) and isinstance(line.get("step", 0), int) else None


def _drop_lines_after_step(path: Path, step: int, check_lease: Task) -> None:
    """Cut a JSON lines log back to `step`, since a resumed run will log the later steps again.

    Damaged lines among the later ones are removed too.

    The remaining lines are copied to a new file. A node that was unreachable may still have cached
    writes to the old file; when it returns, they go to a file that nobody reads.
    """
    if not path.exists():
        return
    end = path.stat().st_size
    for start, raw in read_lines_reversed(path):
        line = parse_json_line(raw)
        if line is not None and line.get("step", 0) <= step:
            break
        end = start
    truncate_atomic(path, end, check_lease)
