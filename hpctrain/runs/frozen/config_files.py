"""Selects the configuration files of a script, which are not frozen but checked for changes.

Files are selected by name, because scripts also write their results in these formats.
"""

from __future__ import annotations

import os
import re
import zlib
from collections.abc import Iterable, Sequence
from itertools import pairwise
from pathlib import Path

from hpctrain.runs.size_limited_read import read_with_size_limit

CONFIG_SUFFIXES = (".yaml", ".yml", ".toml", ".json", ".ini", ".cfg", ".gin")
_CONFIG_WORDS = {"conf", "config", "configs", "cfg", "settings", "params"}
_OUTPUT_WORDS = {"out", "output", "save", "dump", "log", "result", "results", "metrics", "report"}
_MAX_FILES = 500
MAX_CONFIG_BYTES = 1 << 20


def select_config_files(
    program: Sequence[str], candidates: Iterable[str], code_folders: set[str]
) -> list[str]:
    """Return the configuration files of a command line, and the candidates beside code."""
    words = [word for text in program for word in text.split("=", 1)]
    words += re.split(r"[\s=]+", " ".join(program))  # as in bash -c "..."
    named = []
    outputs = set()
    for previous, word in pairwise(words):
        if not word.endswith(CONFIG_SUFFIXES):
            continue
        # The option before a file tells its role. A JSON file counts only after one like --config.
        option = re.split("[-_]", previous)
        if names_output(previous):
            outputs.add(os.path.abspath(word))
        elif not word.endswith(".json") or _CONFIG_WORDS.intersection(option):
            named.append(os.path.abspath(word))
    found = [path for path in candidates if _is_config_beside_code(Path(path), code_folders)]
    return [path for path in dict.fromkeys(named + found) if path not in outputs][:_MAX_FILES]


def names_output(option: str) -> bool:
    """Return True for an option such as --save-config, whose file the script writes. Pure."""
    return not _OUTPUT_WORDS.isdisjoint(re.split("[-_]", option))


def read_checksum(path: str) -> int | None:
    """Return a file's checksum, or None if it is missing, unreadable or large."""
    try:
        return zlib.crc32(read_with_size_limit(Path(path), MAX_CONFIG_BYTES))
    except OSError:
        return None


def _is_config_beside_code(path: Path, code_folders: set[str]) -> bool:
    # A config.json is often the script's record of its arguments.
    entries = path.parents if path.suffix == ".json" else (path, *path.parents)
    return any(e.stem in _CONFIG_WORDS and str(e.parent) in code_folders for e in entries)
