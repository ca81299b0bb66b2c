"""Log files: one per rank, appended to by every attempt; warnings of rank 0 also go to stderr."""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from hpctrain.errors import printable
from hpctrain.runs.checkpoint.atomic_io import reason
from hpctrain.runs.run_folder import cannot_write

_ROOT = "hpctrain"
_FORMAT = "%(asctime)s %(levelname)-7s %(message)s"


class _ForPeople(logging.Formatter):
    """What a message quotes may be another person's."""

    def format(self, record: logging.LogRecord) -> str:
        return printable(super().format(record))


class _File(logging.FileHandler):
    """Says once that the log cannot be written, instead of a traceback per line."""

    silent = False

    def close(self) -> None:
        with contextlib.suppress(OSError):  # a full disk: told by handleError already
            super().close()

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802 - logging's name
        error = sys.exc_info()[1]
        if not self.silent and error is not None:
            self.silent = True
            print(f"hpctrain: {self.baseFilename}: {reason(error)}", file=sys.stderr)


@contextmanager
def logging_to(path: Path, *, rank: int, size: int, attempt: int) -> Iterator[logging.Logger]:
    """Send this process's log to its rank's file, also what ends it. Local; one process per rank.

    Raises:
        WriteError: the file cannot be opened.
    """
    logger = logging.getLogger(_ROOT)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        handlers: list[logging.Handler] = [_File(path)]
    except OSError as error:
        raise cannot_write(path, error) from None
    handlers[0].setFormatter(logging.Formatter(_FORMAT))
    if rank == 0:
        handlers.append(logging.StreamHandler(sys.stderr))
        handlers[1].setFormatter(_ForPeople("hpctrain: %(message)s"))
        handlers[1].setLevel(logging.WARNING)
        handlers[1].addFilter(_without_traceback)
    old_level, old_propagate = logger.level, logger.propagate
    logger.setLevel(logging.INFO)
    logger.propagate = False
    for handler in handlers:
        logger.addHandler(handler)
    try:
        place = f"{socket.gethostname()}, process {os.getpid()}"
        logger.info("attempt %d: rank %d of %d on %s", attempt, rank, size, place)
        yield logger
    except Exception:
        for handler in handlers[1:]:  # people are told where it ends the process
            logger.removeHandler(handler)
        logger.exception("ended by an error")
        raise
    finally:
        for handler in handlers:
            logger.removeHandler(handler)
            handler.close()
        logger.setLevel(old_level)
        logger.propagate = old_propagate


def _without_traceback(record: logging.LogRecord) -> bool:
    # The traceback is in the log file; a person at the terminal wants the sentence.
    error = record.exc_info[1] if record.exc_info else None
    if error is not None:
        record.msg = f"{record.getMessage()}: {reason(error)}"
        record.args, record.exc_info, record.exc_text = None, None, None
    return True
