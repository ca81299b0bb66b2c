"""What runs were trained with, attempt by attempt, and in which of these settings they differ."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from math import inf
from pathlib import Path
from typing import Any

from hpctrain.config.diff import leaves, of_a_step, settings
from hpctrain.config.resume_check import trained_with
from hpctrain.config.toml_read import parse, text_of
from hpctrain.config.toml_write import toml_value
from hpctrain.config_base import PATTERN
from hpctrain.errors import ConfigError
from hpctrain.runs.file_formats import signed
from hpctrain.units import UNKNOWN

Settings = dict[str, Any]
_SECRET = re.compile("token|secret|passw|key", re.IGNORECASE)
"""Options of a script whose values stay out of tables that people send on."""


def settings_of(run: Path, attempts: Sequence[int]) -> dict[int, Settings]:
    """By attempt what a run was trained with. Local.

    The keys of its configuration, such as "lr.base"; of a script's own run the options that it was
    started with, such as "--lr"; and "ranks".

    Args:
        run: Its folder.
        attempts: Those that are asked for.
    """
    known = {
        last: _configured(path, text) for last, path, text in _versions(run / "config.toml")
    } or {last: _arguments(text) for last, _, text in _versions(run / "env.json")}
    ranks = {last: _ranks(text) for last, _, text in _versions(run / "env.json")}
    return {number: _at(number, known) | _at(number, ranks) for number in attempts}


def differing(told: Sequence[Settings]) -> list[str]:
    """Keys in which settings differ, in the order of the tables. Local, pure.

    A key that only some of them have counts where their table is of the same `kind`: else it
    belongs to another method.
    """
    keys = dict.fromkeys(key for one in told for key in one)
    return [key for key in keys if of_a_step(key) and _differs(key, told)]


def shown_setting(value: object) -> str:
    """A value as it stands in a table: 6 for 6.0, text without quotes. Local, pure."""
    if value is None or isinstance(value, str):
        return value or UNKNOWN
    return toml_value(value).removesuffix(".0")


def _differs(key: str, told: Sequence[Settings]) -> bool:
    if len({shown_setting(one[key]) for one in told if key in one}) > 1:
        return True
    table, _, name = key.rpartition(".")

    def method(one: Settings) -> tuple[bool, object]:
        configured = "seed" in one  # else a script's own run
        return configured, None if name == "kind" else one.get(f"{table}.kind")

    having = {method(one) for one in told if key in one}
    return any(key not in one and method(one) in having for one in told)


def _versions(path: Path) -> Iterator[tuple[float, Path, str]]:
    """The last attempt that a file was true for, where it lies, and its text; oldest first."""
    kept = {
        int(number): other
        for other in path.parent.glob(f"{path.stem}.attempt-*{path.suffix}")
        if (number := other.stem.rpartition("-")[2]).isdecimal()
    }
    for last, one in [*sorted(kept.items()), (inf, path)]:
        try:
            yield last, one, text_of(one)
        except (FileNotFoundError, ConfigError):  # a colleague's env.json is theirs alone
            continue


def _at(attempt: int, known: Mapping[float, Settings]) -> Settings:
    return next((found for last, found in known.items() if attempt <= last), {})


def _configured(path: Path, text: str) -> Settings:
    """With the defaults of the release that wrote it, which this one knows.

    A run folder may be another person's: what its configuration calls is not loaded.
    """
    try:
        told = dict(leaves(parse(text, str(path))))
    except ConfigError:
        return {}
    calls = any(isinstance(value, str) and re.match(PATTERN, value) for value in told.values())
    if calls or text.startswith(signed("")):  # the latter has all keys
        return told
    run = trained_with(path.parent, "" if path.name == "config.toml" else text)
    return told if run is None else settings(run)


def _environment(text: str) -> Settings:
    try:
        found = json.loads(text)
    except (ValueError, RecursionError):
        return {}
    return found if isinstance(found, dict) else {}


def _ranks(text: str) -> Settings:
    ranks = _environment(text).get("ranks")
    return {"ranks": ranks} if isinstance(ranks, int) else {}


def _arguments(text: str) -> Settings:
    """`--lr 0.1 --fast x` as {"--lr": 0.1, "--fast": "x"}; what has no name is numbered."""
    words = _environment(text).get("command")
    found: Settings = {}
    name = ""
    for word in map(str, words[1:] if isinstance(words, list) else ()):
        option, equals, value = word.partition("=")
        if word.startswith("-") and not _is_number(word):
            found[option] = value if equals else True
            name = "" if equals else option
        elif name:
            found[name], name = word, ""
        else:
            found[f"argument {sum(key.startswith('argument') for key in found) + 1}"] = word
    return {key: _typed(value) for key, value in found.items() if not _SECRET.search(key)}


def _is_number(word: str) -> bool:
    return isinstance(_typed(word), float | int)


def _typed(value: object) -> object:
    for kind in (int, float):
        try:
            return value if isinstance(value, bool) else kind(str(value))
        except ValueError:
            continue
    return value
