"""Expands a pattern such as `year*.nc` into its files, in natural order."""

from __future__ import annotations

import glob
import os
import re
from pathlib import Path


def is_pattern(path: Path) -> bool:
    """Return True if a path has wildcards and is not the name of an existing file."""
    return bool(re.search(r"[*?[]", str(path))) and not os.path.exists(path)


def base_folder(path: Path) -> Path:
    """Return the folder of a file, or the folder above a pattern's first wildcard."""
    return next((folder for folder in path.parents if not is_pattern(folder)), path)


def list_matches(path: Path) -> list[str]:
    """Return the names that a path or pattern matches, relative to its `base_folder`.

    Numbers are sorted by value, so that `part2` comes before `part10`.
    """
    if not is_pattern(path):
        return [path.name] if os.path.exists(path) else []
    folder = base_folder(path)
    names = glob.glob(str(path.relative_to(folder)), root_dir=folder, recursive=True)
    return sorted(names, key=_natural_order)


def _natural_order(name: str) -> tuple[list[str | int], str]:
    parts = re.split(r"(\d+)", name)
    # The name itself breaks a tie, as between part1 and part01.
    return [int(part) if part.isdecimal() else part for part in parts], name
