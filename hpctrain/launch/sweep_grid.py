"""Expands --grid and --seeds into the runs of a hyperparameter grid search."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product
from math import prod
from pathlib import Path

from hpctrain.errors import UsageError
from hpctrain.redaction import redact_settings

MAX_RUNS = 1000
"""The limit for the runs of a grid: by default no scheduler accepts a larger job array."""
MAX_NAME_BYTES = 255
"""The limit of file systems for the name of a folder."""


@dataclass(frozen=True)
class GridSearchTrial:
    """One run of a grid search: its name and its configuration overrides."""

    name: str
    """Suffix of the run's folder name, made of its keys and values: base-0.1-seed-2."""
    overrides: tuple[str, ...]
    """Configuration overrides, each table.key=value."""

    def run_folder(self, out: Path) -> Path:
        """Return the output folder of this run of a grid search: `out` with the run's name added.

        Raises:
            UsageError: The folder's name would be too long.
        """
        if not self.name:
            return out
        name = f"{out.name}-{self.name}"
        if len(name.encode("utf-8", "replace")) > MAX_NAME_BYTES:
            raise UsageError(
                f"the run folder {name[:60]}... has a name of more than {MAX_NAME_BYTES} bytes, "
                "the limit; give --grid fewer keys or shorter values, or a shorter --out"
            )
        return out.with_name(name)


def expand_search_grid(
    grid: Sequence[str], seeds: Sequence[int] = ()
) -> tuple[GridSearchTrial, ...]:
    """Return every combination of a hyperparameter grid's values, the last key changing fastest.

    Pure.

    Args:
        grid: Each table.key=value,value,...; commas inside brackets or quotes do not split.
        seeds: Every combination is run once with each of these seeds.

    Raises:
        UsageError: a text is not of that form, a key or value comes twice, or there are too many.
    """
    axes: dict[str, list[str]] = {}
    for text in grid:
        key, equals, values = text.partition("=")
        choices = [value.strip() for value in _split_at_top_level_commas(values)]
        if not equals or not key.strip() or "" in choices:
            raise UsageError(f"--grid {text}: write table.key=value,value, as in lr.base=0.05,0.1")
        if len(set(choices)) < len(choices) or key.strip() in axes:
            raise UsageError(f"--grid {text}: give each key and each of its values once")
        axes[key.strip()] = choices
    if seeds:
        if "seed" in axes:
            raise UsageError("--seeds and --grid seed=...: give one of the two")
        axes["seed"] = [str(seed) for seed in seeds]
    count = prod(map(len, axes.values()))
    if count > MAX_RUNS:
        runs = f"{count:,}" if count < 10**18 else "too many"  # keeps the message short
        raise UsageError(
            f"--grid: {runs} runs; at most {MAX_RUNS:,} are allowed, so split the grid"
        )
    # A folder's name has only the last part of a key, unless two keys share that part.
    leaves = {key: key.rpartition(".")[2] for key in axes}
    counts = Counter(leaves.values())
    labels = {key: leaf if counts[leaf] == 1 else key for key, leaf in leaves.items()}
    variants = []
    for combination in product(*axes.values()):
        pairs = list(zip(axes, combination, strict=True))
        shown = ((labels[key], redact_settings(value, key)) for key, value in pairs)
        name = "-".join(f"{label}-{_sanitize_for_filename(value)}" for label, value in shown)
        variants.append(GridSearchTrial(name, tuple(f"{key}={value}" for key, value in pairs)))
    if len({variant.name for variant in variants}) < len(variants):
        # Different values have led to the same folder name, so the runs are numbered.
        variants = [GridSearchTrial(f"{n}-{v.name}", v.overrides) for n, v in enumerate(variants)]
    return tuple(variants)


def _split_at_top_level_commas(text: str) -> list[str]:
    """Split text at the commas that are outside brackets and quotes."""
    parts = [""]
    depth = 0
    quote = ""
    for character in text:
        if character == "," and not depth and not quote:
            parts.append("")
            continue
        parts[-1] += character
        if quote:
            quote = "" if character == quote else quote
        elif character in "\"'":
            quote = character
        elif character in "[{(":
            depth += 1
        elif character in "]})":
            depth -= 1
    return parts


def _sanitize_for_filename(value: str) -> str:
    """Replace the characters of a value that are unsafe in a file name with underscores."""
    return re.sub(r"[^\w.+]+", "_", value).strip("_") or "empty"
