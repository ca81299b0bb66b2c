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
from pathlib import Path
from typing import Any, TypeVar

from pydantic_core import from_json

from hpctrain.errors import WriteError
from hpctrain.runs.checkpoint.atomic_io import format_os_error, reopen_if_replaced, truncate_atomic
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


class JsonlWriter:
    """Appends lines to a JSON lines file. A context manager for rank 0 only.

    Each line is flushed to the operating system. While the disk is full or slow, the last 50,000
    lines are buffered in memory and written as soon as possible.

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
        self._warned = False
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
        with self._lock:
            lines = self._pending
            self._pending = []
        if not lines:
            return
        block = b"".join(lines)
        try:
            self._file = reopen_if_replaced(self.path, self._file, self._check_lease)
            before = os.fstat(self._file).st_size
            written = os.write(self._file, block)
            if written < len(block):
                # A full disk causes a partial write. Roll it back, so that no half line remains.
                os.ftruncate(self._file, before)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self.path))
        except OSError as error:
            self._buffer_lines(lines)
            if not self._warned:
                log.warning("%s: %s; lines wait in memory", self.path, format_os_error(error))
            self._warned = True
        else:
            self._warned = False

    def flush_to_disk(self) -> None:
        """Write the buffered lines and fsync the file. Not thread-safe."""
        self.write_buffered_lines()
        try:
            os.fsync(self._file)
        except OSError as error:
            log.warning("%s: %s", self.path, format_os_error(error))

    def close(self) -> None:
        """Flush the buffered lines to the disk and close the file.

        Raises:
            WriteError: Some lines could not be written.
        """
        if self._file < 0:  # closed already
            return
        self.flush_to_disk()
        os.close(self._file)
        self._file = -1
        if missing := len(self._pending) + self._n_dropped:
            raise WriteError(f"{self.path}: {missing} lines could not be written (disk full?)")

    def __enter__(self: _Writer) -> _Writer:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, FolderLockLostError):
            self._pending = []  # the file now belongs to another job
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
    replaced: dict[str, str] = {}
    finite = {key: _nullify_non_finite(value, key, replaced) for key, value in line.items()}
    return json.dumps({**finite, "non_finite": replaced} if replaced else finite, allow_nan=False)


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
