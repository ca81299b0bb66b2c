"""Detects checkpoints whose writing was cut short. It unpickles nothing."""

from __future__ import annotations

import json
import math
import re
import zipfile
from collections import Counter
from functools import reduce
from operator import and_
from pathlib import Path

from hpctrain.launch.own_checkpoints.listing import LARGE_SHARE, Checkpoint
from hpctrain.launch.own_checkpoints.record import Entry, Save

QUIET_S = 5.0
"""A save is over once nothing has been written for this long."""
TENSOR_SUFFIXES = (".pt", ".pth", ".ckpt", ".bin", ".safetensors")
_ZIP_MAGIC = b"PK\x03\x04"
_MAX_HEADER_BYTES = 100_000_000  # the limit of the safetensors format
_MARKER = re.compile(r"\.metadata|[._]?(completed?|done|(commit_)?success)(\.txt)?", re.IGNORECASE)
_MEGATRON_MARKER = "latest_checkpointed_iteration.txt"


def describe_damage(save: Save) -> str:
    """Return what proves that a save is torn, or "". Local."""
    if not any(file.st_size for match in save for file in match.files.values()):
        return "it is empty"
    if path := find_cut_file(save):
        return f"{path.name} is cut short"
    return ""


def find_cut_file(save: Save) -> Path | None:
    """Return a file of a save whose structure is broken, if there is one. Local."""
    paths = (Path(path) for match in save for path in match.files)
    return next(filter(_is_cut, paths), None)


def describe_missing(save: Save, predecessors: list[Save]) -> str:
    """Name a file that all predecessors have and a save lacks, or return "". Local."""
    if not predecessors or _is_marked_complete(save[-1]):
        return ""
    if _is_marked_complete(predecessors[0][-1]):
        return "it has no completion marker"
    expected = reduce(and_, (_count_files(other, QUIET_S) for other in predecessors))
    if missing := expected - _count_files(save, math.inf):
        return f"it lacks {min(missing)}, which the saves before it have"
    return ""


def describe_partial_rewrite(match: Checkpoint, entry: Entry) -> str:
    """Say that a folder has large files of two saves, or has lost some, or return "". Local."""
    if entry.kind != "/" or entry.is_outlived or entry.n_large > entry.outlived_n_large:
        return ""
    first_ns, last_ns = entry.outlived_ns  # another node's clock may be behind them
    n_new = sum(not first_ns <= f.st_mtime_ns <= last_ns for f in match.large_files.values())
    if n_new < entry.outlived_n_large:
        return f"only {n_new} of its {entry.outlived_n_large} large files were written again"
    return ""


def mask_numbers(name: str) -> str:
    """Replace the steps, ranks and hashes in a name with N. Local, pure."""
    return re.sub(r"[\da-f][\da-f-]{7,}|\d+(\.\d+)?", "N", name)


def _is_marked_complete(match: Checkpoint) -> bool:
    folder = Path(match.path)
    if not folder.is_dir():
        return False
    marker = folder.parent / _MEGATRON_MARKER
    if marker.is_file() and (step := marker.read_bytes().strip()).isdigit():
        return match.position.numbers <= (int(step),)
    return any(_MARKER.fullmatch(path.name) for path in folder.iterdir())


def _count_files(save: Save, within_s: float) -> Counter[str]:
    """Count a save's files by name, without those that came that long after the large ones."""
    files = [file for match in save for file in match.files.values()]
    limit = LARGE_SHARE * max((file.st_size for file in files), default=0)
    saved_s = max((file.st_mtime for file in files if file.st_size >= limit), default=0)
    counts: Counter[str] = Counter()
    for match in save:
        for path, file in match.files.items():
            if file.st_mtime <= saved_s + within_s:
                name = mask_numbers(path.removeprefix(f"{match.path}/"))
                counts[name] += 1
                counts[f"{name}'s content"] += file.st_size > 0
    return counts


def _is_cut(path: Path) -> bool:
    with path.open("rb") as file:
        head = file.read(8)
        if not head:
            return path.suffix in TENSOR_SUFFIXES
        try:
            if path.suffix == ".safetensors":
                header_bytes = int.from_bytes(head, "little")
                header = json.loads(file.read(min(header_bytes, _MAX_HEADER_BYTES)))
                ends = [header[name]["data_offsets"][1] for name in {*header} - {"__metadata__"}]
                return path.stat().st_size < 8 + header_bytes + int(max(ends, default=0))
            if _ZIP_MAGIC.startswith(head[:4]):
                zipfile.ZipFile(file).close()  # reads the directory, which is written last
        except (zipfile.BadZipFile, ValueError, LookupError, TypeError):
            return True
    return False
