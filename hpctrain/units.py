"""Sizes and durations: as people read them, and as people and schedulers write them."""

from __future__ import annotations

import re
from math import isnan
from typing import overload

from hpctrain.errors import UsageError

UNKNOWN = "-"
"""What stands for a number that is NaN."""
_TIMES_S = {"d": 86400.0, "h": 3600.0, "min": 60.0, "s": 1.0, "ms": 1e-3, "us": 1e-6}
_LETTERS_S = {"": 1.0, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
_NODE_HOURS = r"(\d{1,9}(?:\.\d{1,9})?)\s*node[ -]?(?:hours?|h)"
_LIMITS = (
    (r"(?:(\d{1,9})-)?(\d{1,9}):(\d{1,9}):(\d{1,9})", (86400, 3600, 60, 1)),
    (r"(\d{1,9}):(\d{1,9})", (60, 1)),
    (r"(\d{1,9})-(\d{1,9})(?::(\d{1,9}))?", (86400, 3600, 60)),
)
"""How SLURM and PBS write a time: [D-]H:M:S, M:S, D-H[:M]; seconds of each part."""


def size_unit(n_bytes: float) -> tuple[str, int]:
    """The largest unit that is not more than this, and its bytes. Local, pure."""
    return _unit(n_bytes, 1000, ("B", "kB", "MB", "GB", "TB"))


def size_text(n_bytes: float) -> str:
    """Bytes for people: "12.3 MB". Local, pure."""
    unit, size = size_unit(n_bytes)
    return _with(unit, n_bytes / size)


def memory_text(n_bytes: float) -> str:
    """Bytes for people, as systems tell memory and free space: "8 MiB". Local, pure."""
    unit, size = _unit(n_bytes, 1024, ("B", "KiB", "MiB", "GiB", "TiB"))
    return _with(unit, n_bytes / size)


def time_text(duration_s: float) -> str:
    """Seconds for people: "2.5 h", "90 s", "4.2 ms". Local, pure."""
    for unit, length_s in _TIMES_S.items():
        if duration_s >= length_s * (2 if length_s > 1 else 1):
            return _with(unit, duration_s / length_s)
    return _with("s", duration_s)


def clock_text(duration_s: float, *, days: bool = False) -> str:
    """HH:MM:SS, or D-HH:MM:SS from one day on if `days`. Local, pure."""
    whole, rest = divmod(round(duration_s), 86400) if days else (0, round(duration_s))
    text = f"{rest // 3600:02}:{rest // 60 % 60:02}:{rest % 60:02}"
    return f"{whole}-{text}" if whole else text


def seconds(given: object) -> float:
    """Of a number, "90s", "30m", "4h", "2d" or "HH:MM:SS". Local, pure.

    Raises:
        ValueError: it is none of these.
    """
    if isinstance(given, float):
        return given
    text = str(given).strip()  # a datetime.time too, which TOML takes 01:30:00 for
    if match := re.fullmatch(r"(\d{1,12}(?:\.\d+)?)([smhd]?)", text):
        return float(match[1]) * _LETTERS_S[match[2]]
    if re.fullmatch(r"(\d{1,9}-)?\d{1,9}:\d{2}:\d{2}", text):
        return float(limit_seconds(text))
    limit = " of at most 12 digits" if re.match(r"\d{13}", text) else ""
    forms = '90, "90s", "30m", "4h" or "HH:MM:SS"'
    raise ValueError(f'"{text}" is not a duration{limit}; write {forms}')


@overload
def argument_seconds(argument: str, given: None) -> None: ...
@overload
def argument_seconds(argument: str, given: str | float) -> float: ...
def argument_seconds(argument: str, given: str | float | None) -> float | None:
    """Convert a function's argument, such as 600 or "10m", to seconds; None stays None. Local.

    Args:
        argument: The call for the message, with "..." for the value: "track(every=...)".
        given: The value.

    Raises:
        UsageError: it is not a duration, or not more than 0.
    """
    if given is None:
        return None
    call = argument.replace("...", repr(given))
    try:
        duration_s = seconds(given)
    except ValueError as error:
        raise UsageError(f"{call}: {error}") from None
    if not duration_s > 0:
        raise UsageError(f"{call}: must be more than 0 seconds, e.g. 10m")
    return duration_s


def node_seconds(text: object) -> float:
    """Of "200 node-hours", in seconds of one node. Local, pure.

    Raises:
        ValueError: it is no such text.
    """
    match = re.fullmatch(_NODE_HOURS, str(text).strip(), re.IGNORECASE)
    if not match or not float(match[1]):
        raise ValueError('write "200 node-hours": the hours of all jobs times their nodes')
    return float(match[1]) * _TIMES_S["h"]


def node_hours_text(duration_s: float) -> str:
    """Node-seconds for people: "35.2 node-hours". Local, pure."""
    return _with("node-hours", duration_s / _TIMES_S["h"])


def limit_seconds(text: str) -> int:
    """Of a time as SLURM and PBS write it. Local, pure.

    Raises:
        ValueError: it is none.
    """
    for pattern, each_s in _LIMITS:
        if match := re.fullmatch(pattern, text.strip()):
            parts = (int(part or 0) for part in match.groups())
            return sum(part * each for part, each in zip(parts, each_s, strict=True))
    raise ValueError(f'"{text}" is no time of SLURM or PBS')


def option_seconds(option: str, text: str | float) -> float:
    """`seconds` of a command-line option. Local, pure.

    Raises:
        UsageError: it is no duration.
    """
    try:
        return seconds(text)
    except ValueError as error:
        raise UsageError(f"{option} {text}: {error}") from None


def _unit(n_bytes: float, step: int, names: tuple[str, ...]) -> tuple[str, int]:
    power = max((p for p in range(len(names)) if n_bytes >= step**p), default=0)
    return names[power], step**power


def _with(unit: str, value: float) -> str:
    """Three digits, or all of a whole number."""
    if isnan(value):
        return UNKNOWN
    return f"{value:,.0f} {unit}" if value >= 99.95 else f"{value:.3g} {unit}"
