"""Detects checkpoints whose writing was cut short. It unpickles nothing.

A "match" is a file or folder that matches `--checkpoints`, and a "save" is the list of matches that
form one checkpoint. A save is "outlived" if the program kept running after writing it.
"""

from __future__ import annotations

import json
import math
import os
import re
import zipfile
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import reduce
from operator import and_
from pathlib import Path

from hpctrain.launch.own_checkpoints.listing import LARGE_SHARE, Checkpoint
from hpctrain.launch.own_checkpoints.record import FOLDER_KIND, Entry, Save, SaveRecord

QUIET_S = 5.0
"""A save is over once nothing has been written for this long."""
TENSOR_SUFFIXES = (".pt", ".pth", ".ckpt", ".bin", ".safetensors")
_ZIP_MAGIC = b"PK\x03\x04"
_LENGTH_BYTES = 8  # a safetensors file begins with the length of its header
_MAX_HEADER_BYTES = 100_000_000  # the limit of the safetensors format
_MARKER = re.compile(r"\.metadata|[._]?(completed?|done|(commit_)?success)(\.txt)?", re.IGNORECASE)
_MEGATRON_MARKER = "latest_checkpointed_iteration.txt"
_MASKED_SHARD = re.compile(r"(?<![a-z])(rank|part|shard)[-_]?N|N-of-?N|\.distcp$")
_SCORE = re.compile(r"\d\.\d")


def describe_damage(save: Save, record: SaveRecord) -> str:
    """Return the evidence that a save is incomplete, or "" if there is none."""
    if not any(file.st_size for match in save for file in match.files.values()):
        return "it is empty"
    if path := find_cut_file(save, record):
        return f"{path.name} is cut short"
    return ""


def find_cut_file(save: Save, record: SaveRecord) -> Path | None:
    """Return a file of a save whose structure is broken, if there is one."""
    for match in save:
        for path, file in match.files.items():
            if file.st_size:
                if _is_cut(Path(path)):
                    return Path(path)
            elif path.endswith(TENSOR_SUFFIXES) and not _may_be_empty(path, match, save, record):
                return Path(path)
    return None


def is_archive(path: str) -> bool:
    """Return True if a file has the zip signature, as the files of `torch.save` do."""
    with suppress(OSError), open(path, "rb") as file:
        return file.read(len(_ZIP_MAGIC)) == _ZIP_MAGIC
    return False


def describe_unfinished(save: Save, previous: Save, same_world_size: list[Save]) -> str:
    """Name a marker or large file that earlier saves have and this one lacks, or ""."""
    if any(map(_is_marked_complete, save)):
        return ""
    if lacks_marker(save, previous):
        return "it has no completion marker"
    if len(same_world_size) < 2:
        return ""
    peers = same_world_size[:2]
    # A copy beside only one of them must not look like a varying number of chunks.
    without_copies = [_drop_copies(peer, save) for peer in peers]
    expected = _count_common_files(peers) | _count_common_files(without_copies)
    present = Counter(name for name, size in _list_sizes(save) if size)
    if missing := expected - present:
        return f"it lacks {min(missing)}, which the saves before it have"
    return ""


def describe_missing(save: Save, predecessors: list[Save]) -> str:
    """Name a file that all predecessors have and a save lacks, or return ""."""
    if not predecessors or _is_marked_complete(save[-1]):
        return ""
    if _is_marked_complete(predecessors[0][-1]):
        return "it has no completion marker"
    # The intersection of counters keeps the smallest count of each name.
    expected = reduce(and_, (_count_files(other, QUIET_S) for other in predecessors))
    if missing := expected - _count_files(save, math.inf):
        return f"it lacks {min(missing)}, which the saves before it have"
    return ""


def lacks_only_companions(save: Save, predecessors: list[Save]) -> bool:
    """Return True if a save has weights, and the marker and shards of those before it.

    Any other file is a "companion", such as a second copy that only a good score earns.
    """
    previous = predecessors[0]
    if lacks_marker(save, previous):
        return False
    if _get_largest_size(save) < LARGE_SHARE * _get_largest_size(previous):
        return False
    shards = reduce(and_, (_count_shards(_drop_copies(other, save)) for other in predecessors))
    return shards <= Counter(name for name, size in _list_sizes(save) if size)


def describe_partial_rewrite(match: Checkpoint, entry: Entry) -> str:
    """Describe a checkpoint folder that was only partly overwritten, or return ""."""
    if entry.kind != FOLDER_KIND or entry.is_outlived or entry.n_large > entry.outlived_n_large:
        return ""
    # Any time outside this range counts as new, since the writer's clock may be behind.
    first_ns, last_ns = entry.outlived_ns
    n_new = sum(not first_ns <= f.st_mtime_ns <= last_ns for f in match.large_files.values())
    if n_new < entry.outlived_n_large:
        return f"only {n_new} of its {entry.outlived_n_large} large files were written again"
    return ""


def mask_numbers(name: str) -> str:
    """Replace the steps, ranks and hashes in a name with N. Pure."""
    return re.sub(r"[\da-f][\da-f-]{7,}|\d+(\.\d+)?", "N", name)


def list_masks(name: str) -> set[str]:
    """Return a name's forms without numbers, of which the names of a series share one. Pure."""
    # A name such as ep0-ba1000 looks like a hash, and ep0-ba900 does not.
    return {mask_numbers(name), re.sub(r"\d+", "N", name)}


def _drop_copies(earlier: Save, save: Save) -> Save:
    """Return the matches of an earlier save that are shards, or have a counterpart in `save`."""
    masks = {mask for match in save for mask in list_masks(match.path)}
    kept = []
    for match in earlier:
        name = os.path.basename(match.path)
        is_shard = _MASKED_SHARD.search(mask_numbers(name)) and not _SCORE.search(name)
        if is_shard or masks & list_masks(match.path):
            kept.append(match)
    return kept or earlier  # each attempt may save in a folder with a new name


def _count_common_files(pair: list[Save]) -> Counter[str]:
    """Count the large files that two saves both have, by name."""
    first, second = map(_count_large_files, pair)
    # Some formats write a varying number of chunks, so if the two counts differ, one file of that
    # name is enough.
    counts = {name: first[name] if first[name] == second[name] else 1 for name in first & second}
    return Counter(counts)


def _count_shards(save: Save) -> Counter[str]:
    """Count the files that are named as shards, or are large and differ only in a number."""
    large = _count_large_files(save)
    names = (name for name, size in _list_sizes(save) if size)
    return Counter(name for name in names if large[name] > 1 or _MASKED_SHARD.search(name))


def _get_largest_size(save: Save) -> int:
    return max((size for _, size in _list_sizes(save)), default=0)


def lacks_marker(save: Save, previous: Save) -> bool:
    """Return True if a save lacks a completion marker that the previous one has."""
    if any(map(_is_marked_complete, save)):
        return False
    missing = _list_markers(previous) - _list_markers(save)
    return bool(missing) or any(map(_is_marked_complete, previous))


def _is_marked_complete(match: Checkpoint) -> bool:
    folder = Path(match.path)
    if not folder.is_dir():
        return False
    marker = folder.parent / _MEGATRON_MARKER
    if marker.is_file() and (step := marker.read_bytes().strip()).isdigit():
        # Megatron's marker names the latest complete step.
        return match.position.numbers <= (int(step),)
    return any(_MARKER.fullmatch(path.name) for path in folder.iterdir())


def _name_file(path: str, match: Checkpoint) -> str:
    """Return a file's name with its numbers masked, so that it is the same in every save."""
    within_folder = path[len(match.path) + 1 :]  # empty if the match is a file
    return mask_numbers(within_folder or os.path.basename(path))


def _list_sizes(save: Save) -> Iterator[tuple[str, int]]:
    for match in save:
        for path, file in match.files.items():
            yield _name_file(path, match), file.st_size


def _list_markers(save: Save) -> set[str]:
    """Return the completion markers in subfolders, and those like `step_5.done`."""
    paths = {Path(name) for name, _ in _list_sizes(save)}
    return {str(p) for p in paths if _MARKER.fullmatch(p.name) or _MARKER.fullmatch(p.suffix)}


def _count_large_files(save: Save) -> Counter[str]:
    sizes = list(_list_sizes(save))
    limit = LARGE_SHARE * max((size for _, size in sizes), default=0)
    return Counter(name for name, size in sizes if size and size >= limit)


def _may_be_empty(path: str, match: Checkpoint, save: Save, record: SaveRecord) -> bool:
    """Return True if a program seems to leave this tensor file empty on purpose."""
    entry = record[match]
    name = _name_file(path, match)
    had_content = path.removeprefix(match.path) in entry.checksums
    has_lost_large_files = entry.n_large < entry.outlived_n_large
    if had_content or has_lost_large_files or not any(size for _, size in _list_sizes(save)):
        return False

    def list_has_content(other: Save) -> list[bool]:
        """Return for each of a save's files with this name whether it has content."""
        return [size > 0 for other_name, size in _list_sizes(other) if other_name == name]

    n_filled = list_has_content(save).count(True)
    others = []
    for other_save in record.list_saves():
        kinds = {record[other_match].kind for other_match in other_save}
        if other_save != save and entry.kind in kinds:
            others.append(other_save)
    # Compare with the oldest save too, since a full disk leaves the same file empty in many saves.
    oldest_and_latest = others[:1] + others[-3:]
    comparable = [filled for filled in map(list_has_content, oldest_and_latest) if filled]
    if comparable:
        # Each compared save must also have an empty file of this name, and no more non-empty ones
        # than this save.
        return all(False in filled and filled.count(True) <= n_filled for filled in comparable)
    if record.has_failed and match.path == record.resumed:
        return _is_marked_complete(match)
    times = [(record[s[0]].attempt, record[s[0]].content_ns) for s in others]
    if not n_filled and any(time > (entry.attempt, entry.content_ns) for time in times):
        return True  # the program has gone on to the next save
    # With no other save to compare, require a completion marker, or as many large files as an
    # outlived save had.
    n_large = max(other.outlived_n_large for other in record.entries.values())
    return _is_marked_complete(match) or (not n_filled and 0 < n_large <= entry.n_large)


def _count_files(save: Save, within_s: float) -> Counter[str]:
    """Count a save's files by name, except those written over `within_s` after its large files."""
    files = [file for match in save for file in match.files.values()]
    limit = LARGE_SHARE * max((file.st_size for file in files), default=0)
    saved_s = max((file.st_mtime for file in files if file.st_size >= limit), default=0)
    counts: Counter[str] = Counter()
    for match in save:
        for path, file in match.files.items():
            if file.st_mtime <= saved_s + within_s:
                name = mask_numbers(path.removeprefix(f"{match.path}/"))
                counts[name] += 1
                if file.st_size > 0:
                    # Content is counted separately, so that an empty file is reported too.
                    counts[f"{name}'s content"] += 1
    return counts


def _is_cut(path: Path) -> bool:
    with path.open("rb") as file:
        head = file.read(_LENGTH_BYTES)
        try:
            if path.suffix == ".safetensors":
                header_bytes = int.from_bytes(head, "little")
                header = json.loads(file.read(min(header_bytes, _MAX_HEADER_BYTES)))
                tensors = set(header) - {"__metadata__"}
                ends = [header[name]["data_offsets"][1] for name in tensors]
                expected_bytes = _LENGTH_BYTES + header_bytes + int(max(ends, default=0))
                return path.stat().st_size < expected_bytes
            # This also matches a file that was cut within the magic number.
            if _ZIP_MAGIC.startswith(head[: len(_ZIP_MAGIC)]):
                zipfile.ZipFile(file).close()  # reads the directory, which is written last
        except (zipfile.BadZipFile, ValueError, LookupError, TypeError):
            return True
    return False
