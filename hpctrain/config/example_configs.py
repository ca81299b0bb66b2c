"""The example configurations that come with the package, each as one self-contained file."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from difflib import get_close_matches
from itertools import takewhile
from pathlib import Path
from typing import Any

from hpctrain.config.loader import merged
from hpctrain.config.toml_read import parse, text_of
from hpctrain.errors import ConfigError, UsageError

FOLDER = Path(__file__).with_name("examples")
"""In the repository, a link to configs/."""


@dataclass
class _Section:
    """The text of one table. Its heading and each key carry the comment lines above them."""

    name: str
    heading: str
    repeated: bool = False
    """Whether it is one of a list of tables, such as [[sync]]."""
    keys: dict[str, str] = field(default_factory=dict)


def examples() -> dict[str, Path]:
    """Return the file of each example by its name, in alphabetical order. Local."""
    return dict(sorted((path.stem, path) for path in FOLDER.glob("*.toml")))


def example_name(given: str) -> str:
    """Return the name of an example that may be given as its file, such as configs/a.toml."""
    return Path(given).name.removesuffix(".toml")


def summary(path: Path) -> str:
    """Return the first clause of the comment that an example begins with. Local."""
    comment = " ".join(line.lstrip("# ") for line in _introduction(text_of(path)))
    return re.split(r"[.:;](?: |$)", re.sub(r" \(.*?\)|\.toml", "", comment))[0]


def example_text(name: str) -> str:
    """Return an example with its comments, and with its `base` files merged into it. Local.

    Raises:
        UsageError: there is no such example.
    """
    path = examples().get(example_name(name))
    if path is None:
        near = get_close_matches(example_name(name), examples(), n=1)
        suggestion = f"; did you mean {near[0]}?" if near else ""
        raise UsageError(
            f"there is no example {name}{suggestion} (`hpctrain config --example` lists them)"
        )
    introduction, sections = _with_base(path)
    # The loader decides which keys of a base survive, as under a new `kind`.
    tree, _, _ = merged(path)
    blocks = []
    for section in sections:
        table: Any = tree
        for part in filter(None, section.name.split(".")):
            table = table.get(part) if isinstance(table, dict) else table
        if table is not None:
            kept = [text for key, text in section.keys.items() if section.repeated or key in table]
            blocks.append("\n".join(filter(None, [section.heading, *kept])))
    return "\n\n".join(filter(None, ["\n".join(introduction), *blocks])) + "\n"


def _with_base(path: Path) -> tuple[list[str], list[_Section]]:
    """Return the opening comments and the sections of a file and all its bases."""
    text = text_of(path)
    introduction = _introduction(text)
    own = list(_sections(text.splitlines()[len(introduction) :]))
    base = parse(text, str(path)).get("base")
    if base is None:
        return introduction, own
    base_introduction, sections = _with_base(path.parent / base)
    introduction += ["#", f"# The settings of {Path(base).stem} are included:", *base_introduction]
    replaced = {section.name for section in own if section.repeated}
    sections = [section for section in sections if section.name not in replaced]
    inherited = {section.name: section for section in sections}
    for section in own:
        if earlier := inherited.get(section.name):
            earlier.heading = section.heading if "#" in section.heading else earlier.heading
            earlier.keys |= section.keys
        else:
            sections.append(section)
    return introduction, sections


def _introduction(text: str) -> list[str]:
    return list(takewhile(lambda line: line.startswith("#"), text.splitlines()))


def _sections(lines: list[str]) -> Iterator[_Section]:
    """Split valid TOML into its tables, beginning with the keys outside of any table."""
    section, pending = _Section("", ""), []
    for line in filter(str.strip, lines):
        pending.append(line)
        text = "\n".join(pending)
        try:
            statement = parse(text, "")
        except ConfigError:
            continue  # a value of several lines
        if not statement:
            continue  # a comment
        if heading := re.match(r"(\[\[?)([\w.]+)\]", line):
            yield section
            section = _Section(heading[2], text, repeated=heading[1] == "[[")
        else:
            section.keys[next(iter(statement))] = text
        pending = []
    section.keys[next(reversed(section.keys))] += "".join(f"\n{line}" for line in pending)
    yield section
