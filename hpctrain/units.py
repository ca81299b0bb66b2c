"""Formatting and parsing of byte sizes, durations, node-hour budgets and lists of names."""

from __future__ import annotations

import re
from collections.abc import Sequence
from math import isnan
from typing import overload

from hpctrain.errors import UsageError

UNKNOWN = "-"
"""The placeholder printed for a value that is NaN or missing."""
_UNIT_SECONDS = {"d": 86400.0, "h": 3600.0, "min": 60.0, "s": 1.0, "ms": 1e-3, "us": 1e-6}
_SUFFIX_SECONDS = {"": 1.0, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
_NODE_HOURS_PATTERN = r"(\d{1,9}(?:\.\d{1,9})?)\s*node[ -]?(?:hours?|h)"
_WALLTIME_FORMATS = (
    (r"(?:(\d{1,9})-)?(\d{1,9}):(\d{1,9}):(\d{1,9})", (86400, 3600, 60, 1)),
    (r"(\d{1,9}):(\d{1,9})", (60, 1)),
    (r"(\d{1,9})-(\d{1,9})(?::(\d{1,9}))?", (86400, 3600, 60)),
)
"""SLURM and PBS time formats ([D-]H:M:S, M:S, D-H[:M]), each with the seconds per field."""


def choose_size_unit(n_bytes: float) -> tuple[str, int]:
    """Choose the unit (B, kB, MB, GB or TB) in which to display a byte count. Pure.

    Returns the largest decimal unit that does not exceed `n_bytes`, and its size in bytes.
    """
    return _choose_byte_unit(n_bytes, 1000, ("B", "kB", "MB", "GB", "TB"))


def format_bytes(n_bytes: float) -> str:
    """Format a byte count in decimal units, such as "12.3 MB". Pure."""
    unit, size = choose_size_unit(n_bytes)
    return _format_with_unit(unit, n_bytes / size)


def format_memory(n_bytes: float) -> str:
    """Format an amount of memory or disk space in binary units, such as "8 MiB". Pure."""
    unit, size = _choose_byte_unit(n_bytes, 1024, ("B", "KiB", "MiB", "GiB", "TiB"))
    return _format_with_unit(unit, n_bytes / size)


def format_duration(duration_s: float) -> str:
    """Format seconds in a suitable unit, such as "2.5 h", "90 s" or "4.2 ms". Pure."""
    for unit, length_s in _UNIT_SECONDS.items():
        min_count = 2 if unit in ("d", "h", "min") else 1  # "90 s" rather than "1.5 min"
        if duration_s >= min_count * length_s:
            return _format_with_unit(unit, duration_s / length_s)
    return _format_with_unit("s", duration_s)


def format_hms(duration_s: float, *, days: bool = False) -> str:
    """Format seconds as HH:MM:SS, or with `days` as D-HH:MM:SS from one day on. Pure."""
    minutes, seconds = divmod(round(duration_s), 60)
    hours, minutes = divmod(minutes, 60)
    n_days = 0
    if days:
        n_days, hours = divmod(hours, 24)
    text = f"{hours:02}:{minutes:02}:{seconds:02}"
    return f"{n_days}-{text}" if n_days else text


def parse_duration_s(value: object) -> float:
    """Convert a number, "90s", "30m", "4h", "2d" or "HH:MM:SS" to seconds. Pure.

    Raises:
        ValueError: The value has none of these forms.
    """
    if isinstance(value, float):
        return value
    text = str(value).strip()  # TOML parses an unquoted 01:30:00 as a datetime.time
    if match := re.fullmatch(r"(\d{1,12}(?:\.\d+)?)([smhd]?)", text):
        return float(match[1]) * _SUFFIX_SECONDS[match[2]]
    # The form [D-]HH:MM:SS.
    if re.fullmatch(r"(\d{1,9}-)?\d{1,9}:\d{2}:\d{2}", text):
        return float(parse_walltime(text))
    limit = " of at most 12 digits" if re.match(r"\d{13}", text) else ""
    forms = '90, "90s", "30m", "4h" or "HH:MM:SS"'
    raise ValueError(f'"{text}" is not a duration{limit}; write {forms}')


@overload
def parse_duration_arg(argument: str, value: None) -> None: ...
@overload
def parse_duration_arg(argument: str, value: str | float) -> float: ...
def parse_duration_arg(argument: str, value: str | float | None) -> float | None:
    """Parse a duration argument, such as 600 or "10m", to seconds; None stays None.

    Args:
        argument: The call for the message, with "..." for the value: "track(every=...)".
        value: The argument's value.

    Raises:
        UsageError: The value is not a positive duration.
    """
    if value is None:
        return None
    call = argument.replace("...", repr(value))
    try:
        duration_s = parse_duration_s(value)
    except ValueError as error:
        raise UsageError(f"{call}: {error}") from None
    if not duration_s > 0:  # also true for NaN
        raise UsageError(f"{call}: must be more than 0 seconds, e.g. 10m")
    return duration_s


def parse_node_hour_budget(text: object) -> float:
    """Convert a budget such as "200 node-hours" to node-seconds. Pure.

    Raises:
        ValueError: The text is not a positive number of node-hours.
    """
    match = re.fullmatch(_NODE_HOURS_PATTERN, str(text).strip(), re.IGNORECASE)
    if not match or not float(match[1]):
        raise ValueError(
            'write "200 node-hours": a budget is a positive number of nodes times hours, summed '
            "over all jobs"
        )
    return float(match[1]) * _UNIT_SECONDS["h"]


def format_node_hours(duration_s: float) -> str:
    """Format node-seconds as node-hours, such as "35.2 node-hours". Pure."""
    return _format_with_unit("node-hours", duration_s / _UNIT_SECONDS["h"])


def parse_walltime(text: str) -> int:
    """Convert a time limit in SLURM or PBS notation to seconds. Pure.

    Raises:
        ValueError: The text is in no such notation.
    """
    for pattern, field_seconds in _WALLTIME_FORMATS:
        if match := re.fullmatch(pattern, text.strip()):
            parts = (int(part or 0) for part in match.groups())
            return sum(part * unit_s for part, unit_s in zip(parts, field_seconds, strict=True))
    raise ValueError(f'"{text}" is not a SLURM or PBS time limit')


def parse_duration_option(option: str, text: str | float) -> float:
    """Convert the value of a command-line option, such as "30m", to seconds. Pure.

    Raises:
        UsageError: The value is not a duration. The message names `option`.
    """
    try:
        return parse_duration_s(text)
    except ValueError as error:
        raise UsageError(f"{option} {text}: {error}") from None


def join_truncated(names: Sequence[object], shown: int = 4) -> str:
    """Join the first `shown` names with commas, and append "and N more" for the rest."""
    suffix = f" and {len(names) - shown:,} more" if len(names) > shown else ""
    return ", ".join(map(str, names[:shown])) + suffix


def _choose_byte_unit(n_bytes: float, step: int, names: tuple[str, ...]) -> tuple[str, int]:
    power = max((p for p in range(len(names)) if n_bytes >= step**p), default=0)
    return names[power], step**power


def _format_with_unit(unit: str, value: float) -> str:
    """Format a value and its unit with three significant digits, or as an integer from 100 on."""
    if isnan(value):
        return UNKNOWN
    # From 99.95 on, three digits round to 100.
    return f"{value:,.0f} {unit}" if value >= 99.95 else f"{value:.3g} {unit}"
