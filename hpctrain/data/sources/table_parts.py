"""Finds the tables that `data.train` and `data.test` stand for, and keeps the splits apart."""

from __future__ import annotations

import re
from pathlib import Path

from hpctrain.data.config import NamedColumns, TextTable
from hpctrain.data.file_patterns import base_folder, is_pattern, list_matches
from hpctrain.data.required_files import find_required_files
from hpctrain.data.sources.table_files import is_parquet
from hpctrain.errors import DataError
from hpctrain.units import join_truncated

_Table = NamedColumns | TextTable
_FORMAT = re.compile(r"\.(parquet|arrow|jsonl?|csv|tsv)(\.gz|\.bz2|\.xz)?$", re.IGNORECASE)
_NO_ROWS = re.compile(r"(^|/)(_|(state|dataset_(dict|infos?))\.json$|cache-\w+\.arrow$)")
"""Matches what Spark and `datasets` write beside the rows."""
_SPLIT = re.compile(r"(?<![a-z=])(train|test|val|dev|eval)(?:ing|id|idation|uation)?(?![a-z=])")
"""Matches a split's name in a path."""
_PARTITION = re.compile(r"([^/=]*)=([^/]*)/")
"""Matches a folder that is named after a column and its value, such as stage=unit_test."""


def find_tables(config: _Table) -> tuple[dict[str, Path], str]:
    """Return the tables in the order of their rows, and a note on those that are left out. Local.

    A split's first table has the key "train" or "test", and further keys begin with that word.
    A missing file, or a folder with tables in several formats, is a `DataError`.
    """
    given = find_required_files(config)
    found = {key: _list_tables(path) for key, path in given.items()}
    chosen = {key: _choose_split(config, key, given[key], found[key]) for key in given}
    held_out = {file.resolve() for key in chosen if key.startswith("test") for file in chosen[key]}
    files: dict[str, Path] = {}
    for key, path in given.items():
        split = key.partition("[")[0]
        if split == "train":
            chosen[key] = [f for f in chosen[key] if f.resolve() not in held_out] or chosen[key]
        for table in _join_folder(path, chosen[key]):
            files[f"{split} {len(files)}" if split in files else split] = table
    unread = sorted(set().union(*found.values()).difference(*chosen.values()))
    return files, f"not read, as another split: {join_truncated(unread)}" if unread else ""


def list_all_tables(path: Path) -> list[Path]:
    """Return the tables of a file, folder or pattern, whatever their split. Local."""
    return _join_folder(path, _list_tables(path))


def _list_files(path: Path) -> list[Path]:
    """Return a file itself, the matches of a pattern, or the files at any depth of a folder."""
    if is_pattern(path):
        matches = (base_folder(path) / name for name in list_matches(path))
        return list(dict.fromkeys(file for match in matches for file in _list_files(match)))
    if not path.is_dir():
        return [path]
    names = [name for name in list_matches(path / "**" / "*") if not _NO_ROWS.search(name)]
    return [path / name for name in names if (path / name).is_file()]


def _list_tables(path: Path) -> list[Path]:
    """Return the files of `_list_files` without a folder's README and the like."""
    files = _list_files(path)
    if not path.is_dir():
        return files
    # Hive writes Parquet files without an extension.
    return [file for file in files if _FORMAT.search(file.name) or is_parquet(file)] or files


def _choose_split(config: _Table, key: str, path: Path, tables: list[Path]) -> list[Path]:
    """Return those tables of a folder or a pattern whose names fit the split of `key`."""
    folder = path if path.is_dir() else base_folder(path)
    filters_splits = "split" in str(config.options.get("filters")).lower()

    def keep_split(partition: re.Match[str]) -> str:
        return f"{partition[2]}/" if partition[1].endswith("split") and not filters_splits else ""

    named: dict[str, list[Path]] = {"train": [], "test": [], "val": [], "": []}
    for file in tables:
        words = _SPLIT.findall(_PARTITION.sub(keep_split, str(file.relative_to(folder)).lower()))
        named.get(words[-1] if words else "", named["val"]).append(file)
    held_out = named["val"] or named["test"]  # A published test split often lacks its labels.
    if key.startswith("test"):
        return held_out if held_out and named["train"] else tables
    return (named["train"] or named[""] or held_out) if held_out else tables


def _join_folder(path: Path, tables: list[Path]) -> list[Path]:
    """Return `tables`, or their folder if it is one Parquet table, with its partition columns."""
    formats = sorted({found[1] for file in tables if (found := _FORMAT.search(file.name))})
    if path.is_dir() and len(formats) > 1:  # They may hold the same rows.
        raise DataError(
            f"{path}: has tables as {' and '.join(formats)}; choose some with a list, or with a "
            f"pattern such as {path}/**/*.{formats[0]}"
        )
    if not path.is_dir() or formats not in ([], ["parquet"]):
        return tables
    folders = (path, *path.glob("split=*"))
    return next(([folder] for folder in folders if tables == _list_files(folder)), tables)
