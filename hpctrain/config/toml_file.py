"""TOML files as people save and type them."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from hpctrain.config.limits import (
    MAX_TOML_BYTES,
    TOO_DEEP,
    TOO_MANY_DIGITS,
    require_short_keys,
    require_within_limits,
)
from hpctrain.config.slips import meant
from hpctrain.errors import ConfigError
from hpctrain.runs.small_files import RefusedFile, read_small

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

_SEARCH_CHARACTERS = 50_000
"""`line_of` gives up after parsing this much, since it parses the text again for each candidate."""


def text_of(path: Path) -> str:
    """The text of a file, without the mark that editors on Windows put first. Local.

    Raises:
        FileNotFoundError: there is none.
        ConfigError: it cannot be read, is too large, or is in another encoding.
    """
    try:
        text = read_small(path, MAX_TOML_BYTES, pipe=True).decode("utf-8-sig")
    except FileNotFoundError:
        raise
    except RefusedFile as error:
        raise ConfigError(str(error)) from None
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path}: not UTF-8 ({error}); save it in that encoding") from None
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error}") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parse(text: str, label: str) -> dict[str, Any]:
    """The tables of a text; `label` is what messages call it. Local.

    Raises:
        ConfigError: it is no TOML, or is beyond a limit.
    """
    require_short_keys(text, label)
    try:
        tree = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{label}{meant(text, str(error))}") from None
    except RecursionError:
        raise ConfigError(f"{label}: {TOO_DEEP}") from None
    except ValueError:  # Python's own limit on the digits of an integer
        raise ConfigError(f"{label}: {TOO_MANY_DIGITS}") from None
    require_within_limits(tree, label)
    return tree


def line_of(text: str, key: Sequence[str | int]) -> int:
    """The line on which a key, or else the table around it, stands; 0: none. Local, pure.

    Args:
        text: Valid TOML.
        key: Names, and places in lists, from the outermost table on.
    """
    lines = text[:_SEARCH_CHARACTERS].split("\n")
    parsed = 0
    while key:
        word = next((part for part in reversed(key) if isinstance(part, str)), "")
        for number, line in enumerate(lines):
            name, equals, _ = line.partition("=")
            if word not in name or not re.search(rf"(?<!\w){re.escape(word)}(?!\w)", name):
                continue
            start = "\n".join([*lines[:number], f"{name}{equals and '= 0'}"])
            parsed += len(start)
            if parsed > _SEARCH_CHARACTERS:
                return 0
            with suppress(ValueError, LookupError, TypeError):
                tree: Any = tomllib.loads(start)
                for part in key:
                    tree = tree[part]
                return number + 1
        key = key[:-1] if len(text) <= _SEARCH_CHARACTERS else ()
    return 0
