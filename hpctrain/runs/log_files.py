"""Per-rank log files that every attempt appends to. Rank 0's warnings also go to stderr."""

from __future__ import annotations

import logging
import os
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hpctrain.errors import escape_control_chars
from hpctrain.runs.checkpoint.atomic_io import format_os_error
from hpctrain.runs.run_folder import make_write_error

_LOGGER_NAME = "hpctrain"
_LOG_FORMAT = "%(asctime)s %(levelname)-7s %(message)s"


class _EscapingFormatter(logging.Formatter):
    """A log formatter that escapes control characters, since messages may quote untrusted text."""

    def format(self, record: logging.LogRecord) -> str:
        return escape_control_chars(super().format(record))


class _WarnOnceFileHandler(logging.FileHandler):
    """A file handler that reports a write error once, instead of a traceback for every line."""

    has_warned = False

    def emit(self, record: logging.LogRecord) -> None:
        try:
            super().emit(record)
        except OSError:  # FileHandler reopens a closed file outside its own error handling
            self.handleError(record)

    def close(self) -> None:
        with suppress(OSError):  # handleError has already reported a full disk
            super().close()

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802 - logging's name
        error = sys.exc_info()[1]
        if not self.has_warned and error is not None:
            self.has_warned = True
            print(f"hpctrain: {self.baseFilename}: {format_os_error(error)}", file=sys.stderr)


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
        file = _WarnOnceFileHandler(path, encoding="utf-8", errors="backslashreplace")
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
