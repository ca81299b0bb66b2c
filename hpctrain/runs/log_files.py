"""Per-rank log files that every attempt appends to. Rank 0's warnings also go to stderr."""

from __future__ import annotations

import logging
import os
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import FileIO
from pathlib import Path

from hpctrain.errors import make_printable
from hpctrain.redaction import redact_output
from hpctrain.runs.checkpoint.atomic_io import format_os_error
from hpctrain.runs.run_folder import make_write_error

_LOGGER_NAME = "hpctrain"
_LOG_FORMAT = "%(asctime)s %(levelname)-7s %(message)s"
_MAX_UNWRITTEN_BYTES = 1 << 20


class _EscapingFormatter(logging.Formatter):
    """A log formatter that escapes control characters, since messages may quote untrusted text."""

    def format(self, record: logging.LogRecord) -> str:
        return make_printable(super().format(record))


class _ReopeningFileHandler(logging.Handler):
    """Appends to a log file. After an error, it keeps the latest text and opens the file again."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file: FileIO | None = FileIO(path, "a")
        self._unwritten = b""
        self._has_warned = False
        super().__init__()

    def emit(self, record: logging.LogRecord) -> None:
        try:
            line = f"{redact_output(self.format(record))}\n".encode(errors="backslashreplace")
        except Exception:  # noqa: BLE001 - as in any handler, a malformed call ends no program
            self.handleError(record)
            return
        self._unwritten = self._unwritten[-_MAX_UNWRITTEN_BYTES:] + line
        self.flush()

    def flush(self) -> None:
        errors: list[OSError] = []
        while self._unwritten and len(errors) < 2:  # a stale file works once it is opened again
            try:
                self._file = self._file or FileIO(self._path, "a")
                self._unwritten = self._unwritten[self._file.write(self._unwritten) :]
            except OSError as error:
                errors.append(error)
                self._close_file()
        if self._unwritten and not self._has_warned:
            self._has_warned = True
            print(f"hpctrain: {self._path}: {format_os_error(errors[-1])}", file=sys.stderr)

    def close(self) -> None:
        self.flush()
        self._close_file()
        super().close()

    def _close_file(self) -> None:
        file, self._file = self._file, None
        if file:
            with suppress(OSError):
                file.close()


@contextmanager
def log_to_file(path: Path, *, rank: int, size: int, attempt: int) -> Iterator[logging.Logger]:
    """Send hpctrain's log, and any exception that ends the block, to this rank's log file.

    Each rank must be a process of its own.

    Raises:
        WriteError: The file cannot be opened.
    """
    logger = logging.getLogger(_LOGGER_NAME)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        file = _ReopeningFileHandler(path.absolute())
        handlers: list[logging.Handler] = [file]
    except OSError as error:
        raise make_write_error(path, error) from None
    file.setFormatter(logging.Formatter(_LOG_FORMAT))
    if rank == 0:
        terminal = logging.StreamHandler(sys.stderr)
        terminal.setFormatter(_EscapingFormatter("hpctrain: %(message)s"))
        terminal.setLevel(logging.WARNING)
        terminal.addFilter(_strip_traceback)
        handlers.append(terminal)
    old_level = logger.level
    old_propagate = logger.propagate
    logger.setLevel(logging.INFO)
    logger.propagate = False
    for handler in handlers:
        logger.addHandler(handler)
    try:
        process = f"{socket.gethostname()}, process {os.getpid()}"
        logger.info("attempt %d: rank %d of %d on %s", attempt, rank, size, process)
        yield logger
    except Exception:
        if rank == 0:  # the caller that exits prints the error
            logger.removeHandler(terminal)
        logger.exception("ended by an error")
        raise
    finally:
        for handler in handlers:
            logger.removeHandler(handler)
            handler.close()
        logger.setLevel(old_level)
        logger.propagate = old_propagate


def _strip_traceback(record: logging.LogRecord) -> bool:
    # The traceback goes to the log file; the terminal gets only the message.
    error = record.exc_info[1] if record.exc_info else None
    if error is not None:
        record.msg = f"{record.getMessage()}: {format_os_error(error)}"
        record.args = None
        record.exc_info = None
        record.exc_text = None
    return True
