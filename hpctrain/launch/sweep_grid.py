"""Runs that differ in a few settings: every combination of them, and every seed."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path

from hpctrain.errors import UsageError

MAX_RUNS = 1000
"""More tasks than this no scheduler takes by default."""
MAX_NAME_BYTES = 255
"""The limit of file systems for the name of a folder."""


@dataclass(frozen=True)
class Variant:
    """One run of a grid."""

    name: str
    """What tells it from the others, for its folder: base-0.1-seed-2."""
    settings: tuple[str, ...]
    """Each table.key=value."""

    def folder(self, out: Path) -> Path:
        """Of this run, where those of the grid begin with `out`. Local, pure.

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


def expand(grid: Sequence[str], seeds: Sequence[int] = ()) -> tuple[Variant, ...]:
    """Every combination, the last key changing fastest. Local, pure.

    Args:
        grid: Each table.key=value,value,...; commas inside brackets or quotes part nothing.
        seeds: One run for each, of every combination.

    Raises:
        UsageError: a text is not of that form, a key or value comes twice, or there are too many.
    """
    axes: dict[str, list[str]] = {}
    for text in grid:
        key, equals, values = text.partition("=")
        found = [value.strip() for value in _parted(values)]
        if not equals or not key.strip() or "" in found:
            raise UsageError(f"--grid {text}: write table.key=value,value, as in lr.base=0.05,0.1")
        if len(set(found)) < len(found) or key.strip() in axes:
            raise UsageError(f"--grid {text}: each key and each of its values once")
        axes[key.strip()] = found
    if seeds:
        if "seed" in axes:
            raise UsageError("--seeds and --grid seed=...: give one of the two")
        axes["seed"] = [str(seed) for seed in seeds]
    count = 1
    for values_of_key in axes.values():
        count *= len(values_of_key)
    if count > MAX_RUNS:
        runs = f"{count:,}" if count < 10**18 else "too many"
        raise UsageError(f"--grid: {runs} runs; at most {MAX_RUNS:,} in one go")
    last = [key.rpartition(".")[2] for key in axes]
    short = {key: end if last.count(end) == 1 else key for key, end in zip(axes, last, strict=True)}
    variants = []
    for values_of_run in product(*axes.values()):
        pairs = list(zip(axes, values_of_run, strict=True))
        name = "-".join(f"{short[key]}-{_plain(value)}" for key, value in pairs)
        variants.append(Variant(name, tuple(f"{key}={value}" for key, value in pairs)))
    if len({variant.name for variant in variants}) < len(variants):
        variants = [Variant(f"{n}-{v.name}", v.settings) for n, v in enumerate(variants)]
    return tuple(variants)


def _parted(text: str) -> list[str]:
    """At the commas that stand in no bracket and no quotes."""
    parts, depth, quote = [""], 0, ""
    for letter in text:
        if letter == "," and not depth and not quote:
            parts.append("")
            continue
        parts[-1] += letter
        if quote:
            quote = "" if letter == quote else quote
        elif letter in "\"'":
            quote = letter
        else:
            depth += (letter in "[{(") - (letter in "]})")
    return parts


def _plain(value: str) -> str:
    """A value as part of a file name."""
    return re.sub(r"[^\w.+]+", "_", value).strip("_") or "empty"
