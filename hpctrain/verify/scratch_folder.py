"""The temporary folder of `hpctrain verify`, and the end of everything that its trials leave."""

from __future__ import annotations

import os
import signal
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hpctrain.custom_loop.core.env_vars import RUN_DIR_VAR
from hpctrain.launch.install.command_runner import exit_on_signals
from hpctrain.verify.trial_files.protection import remove_left_segments

_GRACE_S = 5.0
"""The time that processes get to end after each signal."""


@contextmanager
def open_scratch_folder() -> Iterator[Path]:
    """Yield a new folder; then end the processes whose run folder is in it, and remove it.

    That also happens after Ctrl-C, SIGTERM and SIGHUP.
    """
    # NFS cannot delete a folder while a process that cannot be killed has a file open in it.
    folder = tempfile.TemporaryDirectory(prefix="hpctrain-verify-", ignore_cleanup_errors=True)
    with exit_on_signals(), folder as name:
        scratch = Path(name)
        try:
            yield scratch
        finally:
            _end_processes(scratch)
            remove_left_segments(scratch)


def _end_processes(scratch: Path) -> None:
    for signal_number in (signal.SIGTERM, signal.SIGKILL):
        for process in _find_processes(scratch):
            with suppress(ProcessLookupError):
                os.kill(process, signal_number)
        deadline_s = time.monotonic() + _GRACE_S
        while _find_processes(scratch) and time.monotonic() < deadline_s:
            time.sleep(0.05)


def _find_processes(scratch: Path) -> list[int]:
    """Find the trials' processes by their environment, since ranks can outlive their launcher."""
    mark = os.fsencode(f"{RUN_DIR_VAR}={scratch}/")
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has ended, or is another user's
            if mark in (process / "environ").read_bytes():
                found.append(int(process.name))
    return found
