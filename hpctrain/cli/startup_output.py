"""Mutes the ranks above 0 while a command starts, so that an error is printed only once."""

from __future__ import annotations

import os
import socket
import sys

from hpctrain.cli import startup_timeout
from hpctrain.cli.console_output import print_escaped

_original_streams = (sys.stdout, sys.stderr)


def mute_output() -> None:
    """Redirect stdout and stderr to /dev/null, so that only rank 0 prints during startup."""
    sys.stdout = sys.stderr = open(os.devnull, "w")  # noqa: SIM115 - lives as long as the process


def unmute_output() -> None:
    """Restore stdout and stderr and cancel the startup timeout, just before MPI starts."""
    startup_timeout.cancel_startup_timeout()
    sys.stdout, sys.stderr = _original_streams


def print_to_real_stderr(rank: int, message: str) -> None:
    """Print a message to the original stderr, even if this rank's output goes to /dev/null.

    Ranks above 0 add their rank number and host name.
    """
    if rank > 0:
        message = f"[rank {rank} {socket.gethostname()}] {message}"
    _, stderr = _original_streams
    print_escaped(f"hpctrain: {message}", file=stderr, flush=True)
