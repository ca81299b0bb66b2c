"""Finds the data files that a script names, to tell an edited file from data that it draws anew.

Watching the script open its files would slow down every step, and would miss compiled readers. So
the names are taken from its arguments, variables and constants.
"""

from __future__ import annotations

import gc
import os
import re
import sys
import sysconfig
import traceback
import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice, product
from pathlib import Path, PurePath
from types import CodeType, FunctionType, ModuleType
from typing import Any

from hpctrain.control.stop_request import process_start_time_s
from hpctrain.custom_loop.core.guard import never_raises
from hpctrain.data.file_io import read_spread_blocks
from hpctrain.transport.failure_detection.thread_stacks import module_name, read_variables

_DATA_FILE = re.compile(
    r"\.([ct]sv|txt|jsonl?|np[yz]|pth?|pkl|pickle|parquet|arrow|feather|h5|hdf5|nc|mat|bin|dat"
    r"|safetensors|xlsx|gz|zip|tar)$"
)
_MAX_OBJECTS = 20_000
_MAX_MEMBERS = 512
_MAX_WORDS = 256
_MAX_FOLDERS = 32
_MAX_FILES = 32
"""These limits keep the search short, even on a parallel file system."""
_BLOCKS = 8
_START_RESOLUTION_S = 0.05
_STANDARD_LIBRARY = sysconfig.get_path("stdlib")

FileHashes = dict[str, list[int]]
"""The hashes of the files with each name. The folder does not count, since staging changes it."""


class InputFiles:
    """The data files that the script names and does not write itself. Every method is local."""

    def __init__(self, datasets: Iterable[Any]) -> None:
        self._files = _hash_named_files(datasets) or {}

    def hashes(self) -> FileHashes:
        """Return the hashes of the files that have not been written since this process began."""
        found: FileHashes = {}
        for path, (modified_s, digest) in self._files.items():
            with suppress(OSError):
                if path.stat().st_mtime == modified_s:
                    found.setdefault(path.name, []).append(digest)
        return found

    def find_changed(self, before: FileHashes) -> str:
        """Return the name of a file with other contents than in `before`, or "".

        A file that `before` lacks is forgotten, because the earlier job may have written it.
        """
        self._files = {path: entry for path, entry in self._files.items() if path.name in before}
        now = self.hashes()
        # With several files of one name, one may just be out of sight, or a new one in sight.
        changed = (
            name
            for name in now
            if set(before[name]) - set(now[name]) and set(now[name]) - set(before[name])
        )
        return next(changed, "")


@never_raises
def _hash_named_files(datasets: Iterable[Any]) -> dict[Path, tuple[float, int]]:
    """Return the modification time and the hash of each named file that predates this process."""
    start_s = process_start_time_s() + _START_RESOLUTION_S
    files = {}
    for path in islice(_find_files(datasets), _MAX_FILES):
        with suppress(OSError):
            status = path.stat()
            if status.st_mtime < start_s:
                files[path] = status.st_mtime, zlib.crc32(read_spread_blocks(path, _BLOCKS))
    return files


def _find_files(datasets: Iterable[Any]) -> Iterator[Path]:
    """Yield each data file that the script names, alone or within a folder that it names."""
    roots = [*(word.rpartition("=")[2] for word in sys.argv), *datasets]
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if _is_users_module(module_name(frame)):
            roots += [frame.f_code, *read_variables(frame).values(), *frame.f_globals.values()]
    words = list(dict.fromkeys(_find_texts(roots)))
    variables = set(os.environ)
    names = list(filter(_DATA_FILE.search, words))[:_MAX_FILES]
    places = [".", os.path.dirname(sys.argv[0])]
    places += [os.environ[word] for word in words if word in variables]
    places += words[:_MAX_WORDS] + [word for word in words if os.sep in word][:_MAX_WORDS]
    folders = islice(filter(os.path.isdir, dict.fromkeys(places)), _MAX_FOLDERS)
    # A formatted string leaves the constant "/train.csv".
    joined = (f"{folder}/{name}" for folder, name in product(folders, names))
    paths = dict.fromkeys(map(os.path.abspath, [*names, *joined]))
    yield from map(Path, filter(os.path.isfile, paths))


def _find_texts(roots: list[Any]) -> Iterator[str]:
    """Yield the strings and paths to which some objects refer, the nearest first."""
    pending = deque(roots)
    seen: dict[int, Any] = {}
    while pending and len(seen) < _MAX_OBJECTS:
        value = pending.popleft()
        if id(value) in seen:
            continue
        seen[id(value)] = value  # keeps its id from being used again
        if type(value) is str or issubclass(type(value), PurePath):
            yield str(value)
        else:
            pending += _list_references(value)


def _list_references(value: Any) -> Iterable[Any]:
    """Return what an object refers to, without running its code or entering a library."""
    kind = type(value)
    if kind is CodeType:
        return list(value.co_consts)
    if kind is FunctionType:
        return [value.__code__, value.__defaults__] if _is_users_module(value.__module__) else []
    if issubclass(kind, (type, ModuleType)):
        module = vars(value).get("__module__" if issubclass(kind, type) else "__name__")
        return list(vars(value).values()) if _is_users_module(module) else []
    for container in (list, tuple, dict, set):
        if issubclass(kind, container) and container.__len__(value) > _MAX_MEMBERS:
            return []
    return gc.get_referents(value)


def _is_users_module(name: Any) -> bool:
    """Return False for hpctrain, the standard library and the installed packages."""
    if name == "__main__":
        return True
    module = sys.modules.get(name) if type(name) is str else None
    file = getattr(module, "__dict__", {}).get("__file__") or ""
    is_library = "-packages" in file or file.startswith(_STANDARD_LIBRARY)
    return bool(file) and not is_library and name.partition(".")[0] != "hpctrain"
