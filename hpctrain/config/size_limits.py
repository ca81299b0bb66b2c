"""Limits on a configuration's size, depth and integer length (docs/development/input-limits.md)."""

from __future__ import annotations

import re
from collections.abc import Mapping

from hpctrain.errors import ConfigError

MAX_TOML_BYTES = 16 << 20
"""Large enough for a run's config.toml, which holds statistics of every column of tabular data."""
MAX_BASE_FILES = 32
MAX_DEPTH = 32
MAX_DIGITS = 100
MAX_SET_CHARACTERS = 100_000
MAX_LISTED_MISTAKES = 20

TOO_DEEP = f"keys, tables and lists are nested more than {MAX_DEPTH} levels deep, the limit"
TOO_MANY_DIGITS = f"an integer has more than {MAX_DIGITS} digits, the limit"
_TOO_LARGE = 10**MAX_DIGITS
_SHOWN_CHARACTERS = 200
_KEY_PART = r"""(?:[\w-]+|"[^"\\\n]*(?:\\.[^"\\\n]*)*"|'[^'\n]*')"""
_DEEP_KEY = rf"[\n\[{{,](?:[ \t]*{_KEY_PART}[ \t]*\.){{{MAX_DEPTH}}}"
"""Matches `MAX_DEPTH` bare or quoted names, each followed by a dot, wherever a key can begin."""


def check_toml_key_depth(text: str, label: str) -> None:
    """Reject TOML text with an overlong dotted key, which takes quadratic time to parse.

    Raises:
        ConfigError: A key has more than `MAX_DEPTH` parts.
    """
    if text.count(".") >= MAX_DEPTH and (match := re.search(_DEEP_KEY, f"\n{text}")):
        line = text.count("\n", 0, match.start()) + 1
        raise ConfigError(f"{label}, line {line}: {TOO_DEEP}")


def check_depth_and_int_size(value: object, label: str, depth: int = 0) -> None:
    """Reject parsed values that are nested too deeply or contain too long an integer.

    Raises:
        ConfigError: The message names `label` and the limit.
    """
    if depth > MAX_DEPTH:
        raise ConfigError(f"{label}: {TOO_DEEP}")
    if isinstance(value, int) and abs(value) >= _TOO_LARGE:
        raise ConfigError(f"{label}: {TOO_MANY_DIGITS}")
    if isinstance(value, Mapping | list | tuple):
        children = value.values() if isinstance(value, Mapping) else value
        for item in children:
            check_depth_and_int_size(item, label, depth + 1)


def truncate_for_message(text: str) -> str:
    """Truncate a user's text to a length that fits into an error message."""
    return text if len(text) <= _SHOWN_CHARACTERS else f"{text[:_SHOWN_CHARACTERS]}..."
