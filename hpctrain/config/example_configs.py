"""List the packaged example configurations, and print each as one self-contained file."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from difflib import get_close_matches
from itertools import takewhile
from pathlib import Path
from typing import Any

from hpctrain.config.aliases import split_config_key
from hpctrain.config.loader import merge_config_layers
from hpctrain.config.toml_read import parse_toml, read_config_text
from hpctrain.errors import ConfigError, UsageError

EXAMPLES_DIR = Path(__file__).with_name("examples")
"""The directory of the example files; in the repository, a link to configs/."""
STARTING_POINTS = {
    "digits": "a first run, with no download",
    "full": "combine Horovod, top-k, multi-leader groups and an adaptive batch size",
    "fashion-cnn": "classify images with a dense all-reduce",
    "shakespeare-gpt": "train a small transformer language model",
    "csv-table": "predict one column of your CSV or Parquet file",
    "fields": "forecast a field of your NetCDF, HDF5 or Zarr files with a U-Net",
    "image-folder": "classify your images, in one folder for each class",
    "text-classification": "fine-tune a pretrained model to classify the texts of your table",
    "instruction-tuning": "teach a pretrained language model your answers, with LoRA",
    "gpt-many-nodes": "train a transformer on a slow network, with OrthoLoCo",
}
"""The purpose of each example that is listed by default, most important examples first."""


@dataclass
class _TomlSection:
    """The source text of one TOML section; its heading and keys include their comment lines."""

    name: str
    heading: str
    repeated: bool = False
    """True for an entry of an array of tables, such as [[sync]]."""
    keys: dict[str, str] = field(default_factory=dict)


def list_example_configs() -> dict[str, Path]:
    """Return the path of each packaged example configuration by name, alphabetically."""
    return dict(sorted((path.stem, path) for path in EXAMPLES_DIR.rglob("*.toml")))


def example_config_name(name_or_path: str) -> str:
    """Return an example configuration's name, given its name or a path such as configs/a.toml."""
    return Path(name_or_path).name.removesuffix(".toml")


def describe_example_config(path: Path) -> str:
    """Describe an example config file by the first clause of its opening comment."""
    comment = " ".join(line.lstrip("# ") for line in _leading_comment_lines(read_config_text(path)))
    without_asides = re.sub(r" \(.*?\)|\.toml", "", comment)
    clauses = re.split(r"[.:;](?: |$)", without_asides)
    return clauses[0]


def render_example_config(name: str) -> str:
    """Return an example configuration as self-contained TOML text, with its comments.

    The files that it inherits from through `base` are merged into it.

    Raises:
        UsageError: there is no such example.
    """
    path = list_example_configs().get(example_config_name(name))
    if path is None:
        matches = get_close_matches(example_config_name(name), list_example_configs(), n=1)
        suggestion = f"; did you mean {matches[0]}?" if matches else ""
        hint = "`hpctrain config --example all` lists them"
        raise UsageError(f"there is no example {name}{suggestion} ({hint})")
    introduction, sections = _read_inherited_sections(path)
    # Ask the loader which inherited keys remain: changing a section's `kind` drops them.
    tree, _, _ = merge_config_layers(path)
    blocks = []
    for section in sections:
        # Find the section in the merged tree. The walk stops at a list, such as [[sync]].
        table: Any = tree
        for part in filter(None, split_config_key(section.name)):
            table = table.get(part) if isinstance(table, dict) else table
        if table is not None:
            lines = [text for key, text in section.keys.items() if section.repeated or key in table]
            blocks.append("\n".join(filter(None, [section.heading, *lines])))
    return "\n\n".join(filter(None, ["\n".join(introduction), *blocks])) + "\n"


def _read_inherited_sections(path: Path) -> tuple[list[str], list[_TomlSection]]:
    """Return a TOML file's opening comments and sections, merged with those that it inherits.

    A file names the one that it inherits from in its `base` key.
    """
    text = read_config_text(path)
    introduction = _leading_comment_lines(text)
    file_sections = list(_split_toml_sections(text.splitlines()[len(introduction) :]))
    base = parse_toml(text, str(path)).get("base")
    if base is None:
        return introduction, file_sections
    base_introduction, sections = _read_inherited_sections(path.parent / base)
    introduction += ["#", f"# The settings of {Path(base).stem} are included:", *base_introduction]
    replaced = {section.name for section in file_sections if section.repeated}
    sections = [section for section in sections if section.name not in replaced]
    inherited = {section.name: section for section in sections}
    for section in file_sections:
        if earlier := inherited.get(section.name):
            # A comment on this file's heading replaces the inherited comment.
            if "#" in section.heading:
                earlier.heading = section.heading
            earlier.keys |= section.keys
        else:
            sections.append(section)
    return introduction, sections


def _leading_comment_lines(text: str) -> list[str]:
    return list(takewhile(lambda line: line.startswith("#"), text.splitlines()))


def _split_toml_sections(lines: list[str]) -> Iterator[_TomlSection]:
    """Split valid TOML text into its sections, beginning with the top-level keys."""
    section = _TomlSection("", "")
    pending = []
    for line in filter(str.strip, lines):
        pending.append(line)
        text = "\n".join(pending)
        try:
            statement = parse_toml(text, "")
        except ConfigError:
            continue  # The value continues on the next line.
        if not statement:
            continue  # Only comment lines are pending.
        if heading := re.match(r"(\[\[?)([\w.]+)\]", line):
            yield section
            brackets, name = heading.groups()
            section = _TomlSection(name, text, repeated=brackets == "[[")
        else:
            section.keys[next(iter(statement))] = text
        pending = []
    last_key = list(section.keys)[-1]
    section.keys[last_key] += "".join(f"\n{line}" for line in pending)  # the closing comments
    yield section
