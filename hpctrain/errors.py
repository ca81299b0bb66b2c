"""Exceptions that the user can act on, each with an exit code (docs/guides/troubleshooting.md).

A message states what was given, what is allowed and what to do. Any other exception that escapes is
a bug in hpctrain, and ends the process with a traceback and exit code 70.
"""

from __future__ import annotations

import errno
import json
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path

from hpctrain.redaction import redact_output

EXIT_COMPLETE = 0
EXIT_USAGE = 2
EXIT_DATA = 65
EXIT_BACKEND = 69
EXIT_INTERNAL = 70
EXIT_PROCESS_LOST = 71
"""A node, a rank or a data worker died or stopped responding, a wait timed out, or a GPU or a file
system failed. Job scripts retry the run.
"""
EXIT_CANNOT_WRITE = 73
EXIT_STOPPED = 75
"""The run stopped early on request and wrote a checkpoint. The same command resumes it."""
EXIT_CONFIG = 78

_TRANSIENT_ERRNOS = (
    errno.EIO,
    errno.EREMOTEIO,
    errno.ESTALE,
    errno.ETIMEDOUT,
    errno.ENOTCONN,
    errno.ESHUTDOWN,  # Lustre has evicted the node
    errno.ENODEV,  # the daemon of GPFS is restarting
    errno.ECOMM,
    errno.ENOLINK,
    errno.ECONNABORTED,
    errno.EHOSTDOWN,
    errno.EHOSTUNREACH,
    errno.ENETDOWN,
)
_TRANSIENT_ERRNO_TEXT = re.compile(
    # The lookahead keeps "No such device" from matching the permanent "No such device or address".
    "|".join(rf"\[Errno {n}\]|{re.escape(os.strerror(n))}(?! or)" for n in _TRANSIENT_ERRNOS),
    re.IGNORECASE,
)
_ANSI_COLOR = re.compile(r"\x1b\[[\d;]*m")
_ASCII_CONTROLS = [code for code in (*range(0x20), 0x7F) if chr(code) not in "\n\t"]
_C1_CONTROLS = range(0x80, 0xA0)
_LINE_SEPARATORS = (0x2028, 0x2029)
_BIDI_CONTROLS = (0x61C, 0x200E, 0x200F, *range(0x202A, 0x202F), *range(0x2066, 0x206A))
_SURROGATES = range(0xD800, 0xE000)
_CONTROL_ESCAPES = (
    {code: f"^{chr(code ^ 0x40)}" for code in _ASCII_CONTROLS}  # caret notation, as in ^C
    | {code: f"\\x{code:02x}" for code in _C1_CONTROLS}
    | {code: f"\\u{code:04x}" for code in (*_LINE_SEPARATORS, *_BIDI_CONTROLS, *_SURROGATES)}
)


def escape_control_chars(text: str) -> str:
    """Make untrusted text safe to print on a terminal.

    ANSI colors are removed. Other control characters and bidirectional overrides are shown as
    symbols, because they could clear the screen, set the window title or hide text.
    """
    return _ANSI_COLOR.sub("", text).translate(_CONTROL_ESCAPES)


def make_printable(text: str) -> str:
    """Prepare a text for a terminal or a job's log: mask secrets, and escape control characters."""
    return redact_output(escape_control_chars(text))


class HpctrainError(Exception):
    """Base class of all errors that the user can act on. `exit_code` is the process's exit code."""

    exit_code = EXIT_INTERNAL

    def __str__(self) -> str:
        # A message quotes what was given, and Python itself prints it if nobody catches the error.
        return redact_output(super().__str__())


class RankZeroError(Exception):
    """The cause of an error copied from rank 0. Its message is the original traceback."""


class UsageError(HpctrainError):
    """A command-line option or a function argument is invalid."""

    exit_code = EXIT_USAGE


class ConfigError(HpctrainError):
    """The configuration is invalid. The message names the file, section, key and allowed values."""

    exit_code = EXIT_CONFIG


class DataError(HpctrainError):
    """Input data is missing, truncated, corrupt or of the wrong shape.

    The message names the file and the offset.
    """

    exit_code = EXIT_DATA


class DataMismatchError(DataError):
    """The data have changed, arrays do not pair, or a model is damaged. No job retries this."""


class DataWorkerLostError(DataError):
    """A data-loading worker process was killed. The run can resume from its last checkpoint."""

    exit_code = EXIT_PROCESS_LOST


class BackendError(HpctrainError):
    """Raised when a required library, MPI launcher or device is unavailable or incompatible."""

    exit_code = EXIT_BACKEND


class RendezvousTimeoutError(BackendError):
    """A rank did not start, or could not be reached, in time. Another attempt may succeed."""

    exit_code = EXIT_PROCESS_LOST


class MissingGpuError(BackendError):
    """One node lacks a GPU that other nodes have. Another attempt may succeed without that node."""

    exit_code = EXIT_PROCESS_LOST
    is_own = False
    """True on the ranks that have found no GPU."""


class MixedGpusError(BackendError):
    """The job has GPUs of several models, on which its replicas would drift apart."""


class TransientIOError(HpctrainError):
    """A file system has failed, and its files may well be intact. Another attempt may succeed."""

    exit_code = EXIT_PROCESS_LOST


class WriteError(HpctrainError):
    """Raised when the training output folder cannot be written (full disk, no permission)."""

    exit_code = EXIT_CANNOT_WRITE


class WriteTimeoutError(WriteError):
    """The file system of the run folder failed or did not answer. Another attempt may succeed."""

    exit_code = EXIT_PROCESS_LOST


class NonFinite(HpctrainError):
    """The loss, a gradient or the state to checkpoint contains inf or NaN. Raised on all ranks."""

    exit_code = EXIT_INTERNAL


class NewerFormatError(HpctrainError):
    """A file has a format version that only a newer hpctrain can read.

    This is not a `DataError`, because nothing is damaged: the launch must fail, instead of skipping
    the file and overwriting it later.
    """

    exit_code = EXIT_DATA


def exception_chain(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception and those that led to it, even if `from None` hides them."""
    visited: set[int] = set()
    link: BaseException | None = error
    while link is not None and id(link) not in visited:
        yield link
        visited.add(id(link))
        link = link.__cause__ or link.__context__


def exception_text(error: BaseException) -> str:
    """Return an exception's message, or "" if its own `__str__` fails."""
    try:
        return str(error)
    except Exception:
        return ""


def is_transient_io_error(error: BaseException) -> bool:
    """Return whether a failing file system or connection has led to an exception.

    A missing file, a missing permission and a full disk do not count. Messages are matched, because
    an error loses its errno in safetensors, in a DataLoader worker and on its way to other ranks.
    """
    return any(
        isinstance(link, TransientIOError) or _TRANSIENT_ERRNO_TEXT.search(exception_text(link))
        for link in exception_chain(error)
    )


def explain_outage(error: BaseException) -> BaseException:
    """Turn a file's temporary error into one that needs no traceback; return others as they are."""
    if not (isinstance(error, OSError) and error.filename and error.errno in _TRANSIENT_ERRNOS):
        return error
    return TransientIOError(
        f"{error.filename}: {error.strerror}. The file system has failed, so try again"
    )


def check_format_version(version: object, supported: int, path: Path) -> None:
    """Raise an error if a file's format version is too new for this hpctrain.

    Args:
        version: The version that the file states, an integer from 1. None is accepted too: files
            written before formats had versions state none.
        supported: The newest version that this hpctrain reads.
        path: The file, for the message.

    Raises:
        NewerFormatError: `version` has any other value.
    """
    if version is None or (isinstance(version, int) and version <= supported):
        return
    writer = _read_recorded_hpctrain_version(path)
    release = f", {writer}" if writer else ""
    raise NewerFormatError(
        f"{path}: written by a newer hpctrain{release} (format {version}; "
        f"this one reads up to {supported}). Nothing was changed; use the hpctrain that wrote it, "
        "or a newer one"
    )


def _read_recorded_hpctrain_version(path: Path) -> str | None:
    """Return the version of hpctrain that wrote the file `path`, or None if it is unknown.

    The version is read from the env.json of the training output folder that contains the file.
    """
    # The file may lie two folders below env.json, as a checkpoint's files do.
    for folder in path.parents[:3]:
        try:
            release = json.loads((folder / "env.json").read_bytes())["versions"]["hpctrain"]
        except (OSError, ValueError, KeyError, TypeError):
            continue
        return release if isinstance(release, str) else None
    return None


def add_locale_advice(message: str) -> str:
    """Add advice to an error message that has names which the locale cannot encode."""
    if message.isascii() or sys.getfilesystemencoding() != "ascii":
        return message
    advice = "This locale allows only ASCII in file names and arguments. Set PYTHONUTF8=1."
    return f"{message}\n{advice}"


def warn_user(text: str) -> None:
    """Print a message for the user to stderr, prefixed with "hpctrain: "."""
    print(make_printable(f"hpctrain: {text}"), file=sys.stderr, flush=True)
