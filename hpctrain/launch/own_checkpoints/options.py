"""The options for a program with its own checkpoints, which `submit` passes on to `run`."""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass

from hpctrain.errors import UsageError

PLACEHOLDER = "{checkpoint}"
JOB_STOP = b"job\n"
"""The content of a STOP file that a SLURM job script has written."""
TOTAL_ATTEMPTS_FACTOR = 10
"""By default, the limit on all attempts is this multiple of the limit on those without progress."""
_QUOTED_OVERRIDE = re.compile(r"""(?<!\S)[+\w][+\w.@/]*=(['"])[^'"]*\{checkpoint\}[^'"]*\1(?!\S)""")
"""Hydra parses the value of `key='...'` itself, and needs the quotes if a path has `=` in it."""
_STOP_SIGNALS = ("TERM", "INT", "HUP", "USR1", "USR2")


@dataclass(frozen=True)
class OwnCheckpoints:
    """Where a program saves, and how to resume and stop it."""

    pattern: str
    resume_args: tuple[str, ...]
    stop_signal: str


def parse_own_checkpoints(pattern: str, resume_args: str, signal: str) -> OwnCheckpoints | None:
    """Validate the three options, and return None if none is given. Pure."""
    if not pattern:
        if resume_args or signal:
            raise UsageError("--resume-args and --stop-signal need --checkpoints 'out/*.pt'")
        return None
    name = signal.upper().removeprefix("SIG") or "TERM"
    if name not in _STOP_SIGNALS:
        raise UsageError(f"--stop-signal {signal}: give one of {', '.join(_STOP_SIGNALS)}")
    text = _QUOTED_OVERRIDE.sub(lambda found: shlex.quote(found[0]), resume_args)
    try:
        return OwnCheckpoints(pattern, tuple(shlex.split(text)), name)
    except ValueError as error:
        raise UsageError(f"--resume-args {resume_args}: {error}") from None
