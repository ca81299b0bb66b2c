"""Finds and reads a project's .py files, without walking through environments and datasets."""

from __future__ import annotations

import heapq
import os
import time
from collections.abc import Sequence
from itertools import islice
from pathlib import Path

from hpctrain.runs.frozen.changes import LIBRARY_FOLDERS, PACKAGE_FOLDER, make_file_stamp
from hpctrain.runs.frozen.config_files import CONFIG_SUFFIXES

MAX_FILES = 20_000
MAX_FOLDERS = 10_000
MAX_ENTRIES = 300_000
MAX_TOTAL_BYTES = 200 << 20
MAX_FILE_BYTES = 10 << 20
DATA_ENTRIES = 2_000
"""A folder counts as a dataset if this many of its entries come before any .py file."""
DATA_SUBFOLDERS = 200
"""A folder also counts as a dataset if it has this many subfolders and no .py file."""
_FOREIGN_CONTENTS = (
    {"pyvenv.cfg"},  # a virtual environment
    {"conda-meta"},  # a conda environment
    {"os.py", "site.py"},  # Python's standard library
    {".singularity.d"},  # an unpacked container image
    {"status.json", "env.json"},  # a run folder
)
_TIMESTAMP_RESOLUTION_S = 2.0
_INACCESSIBLE = (FileNotFoundError, PermissionError, NotADirectoryError)
"""Errors after which the search goes on, because the job could not import the file either."""


class SourceSearch:
    """The source files below some folders, by their real paths.

    The search is bounded, since a folder may be a whole home directory. It therefore takes the
    roots in order, and within each first the folders that are closest to other code.

    Raises:
        OSError: The file system failed.
    """

    def __init__(self, roots: Sequence[str]) -> None:
        self.sources: dict[str, bytes] = {}
        self.stamps: dict[str, str] = {}
        self.config_candidates: list[str] = []
        self.stopped_at = ""
        """The first path that was left out because of a limit; "" if the search is complete."""
        self._roots = roots
        self._searched: set[str] = set()
        self._candidates: set[str] = set()
        self._links: dict[str, str] = {}
        self._n_entries = self._n_bytes = 0
        self._search()
        # Keep only the folders that lead to a source file or a link, and the links to kept paths.
        holders = {Path(path).parent for path in (*self.sources, *self._links)}
        above = {str(parent) for folder in holders for parent in (folder, *folder.parents)}
        self.folders = self._searched & above
        frozen = self.folders | self.sources.keys()
        self.links = {link: target for link, target in self._links.items() if target in frozen}
        # These could be imported from a kept folder, but were neither read nor searched.
        left_out = self._candidates - frozen - self._searched - self.links.keys()
        self.skipped = {path for path in left_out if os.path.dirname(path) in self.folders}

    def _search(self) -> None:
        # Folders are sorted by their root's order, their distance from code, and their depth.
        queue = [(order, 0, 0, root) for order, root in enumerate(self._roots)]
        # Skip hpctrain itself, which is partly imported before the frozen code's import hooks
        # exist.
        visited = {PACKAGE_FOLDER}
        while queue:
            order, distance, depth, folder = heapq.heappop(queue)
            if folder in visited:
                continue
            is_over_limit = len(visited) > MAX_FOLDERS or self._n_entries > MAX_ENTRIES
            if (is_over_limit or self._is_full()) and folder not in self._roots:
                self.stopped_at = self.stopped_at or folder
                continue
            visited.add(folder)
            entries = self._list_folder(folder)
            subfolders = [path for entry in entries if (path := self._visit_entry(entry))]
            # `distance` counts the levels below the nearest folder with .py files; a package gets
            # 0.
            distance = 1 if any(map(_is_source, entries)) else distance + 1
            is_crowded = len(subfolders) >= DATA_SUBFOLDERS  # probably the classes of a dataset
            for index, path in enumerate(subfolders):
                if index < MAX_FOLDERS and _is_package(path):
                    heapq.heappush(queue, (order, 0, depth + 1, path))
                else:
                    # The subfolders of a crowded folder wait until all roots are done.
                    later = len(self._roots) if is_crowded else order
                    heapq.heappush(queue, (later, distance, depth + 1, path))

    def _list_folder(self, folder: str) -> list[os.DirEntry[str]]:
        """Return the entries that may hold code; none for an environment, a run or a dataset."""
        is_root = folder in self._roots
        try:
            with os.scandir(folder) as listing:
                entries = list(islice(listing, DATA_ENTRIES))
                self._n_entries += len(entries)
                names = {entry.name for entry in entries}
                if not is_root and any(contents <= names for contents in _FOREIGN_CONTENTS):
                    return []
                if not is_root and _looks_like_data(entries) and not _is_package(folder):
                    return []
                entries += filter(_may_hold_code, listing)
        except _INACCESSIBLE:
            return []
        self._searched.add(folder)
        self.config_candidates += [e.path for e in entries if e.name.endswith(CONFIG_SUFFIXES)]
        return sorted(filter(_may_hold_code, entries), key=lambda entry: entry.name)

    def _visit_entry(self, entry: os.DirEntry[str]) -> str | None:
        """Read the entry if it is a source file, or return its path if it is a folder to search."""
        path = entry.path
        if entry.name.removesuffix(".py").isidentifier():
            self._candidates.add(path)
        if entry.is_symlink():
            path = self._links[entry.path] = os.path.realpath(path)
        if _is_source(entry) and os.path.isfile(path):
            self._read_file(path)
            return None
        if entry.name in LIBRARY_FOLDERS or entry.name.endswith(".job"):
            return None
        # Most links to folders lead to datasets or to a whole scratch file system.
        return None if entry.is_symlink() and not _is_package(path) else path

    def _read_file(self, path: str) -> None:
        if self._is_full():
            self.stopped_at = self.stopped_at or path
            return
        try:
            with open(path, "rb") as file:
                info = os.fstat(file.fileno())
                if info.st_size > MAX_FILE_BYTES:
                    return
                self.sources[path] = file.read()
        except _INACCESSIBLE:
            return
        self._n_bytes += info.st_size
        # A file that was just written can change again without getting a new timestamp.
        is_settled = time.time() - info.st_ctime > _TIMESTAMP_RESOLUTION_S
        self.stamps[path] = make_file_stamp(info) if is_settled else ""

    def _is_full(self) -> bool:
        return len(self.sources) >= MAX_FILES or self._n_bytes >= MAX_TOTAL_BYTES


def _is_source(entry: os.DirEntry[str]) -> bool:
    return entry.name.endswith(".py")


def _is_package(folder: str) -> bool:
    return os.path.isfile(os.path.join(folder, "__init__.py"))


def _may_hold_code(entry: os.DirEntry[str]) -> bool:
    if entry.name.startswith("."):
        return False
    may_link_to_package = entry.is_symlink() and "." not in entry.name
    return _is_source(entry) or entry.is_dir(follow_symlinks=False) or may_link_to_package


def _looks_like_data(entries: Sequence[os.DirEntry[str]]) -> bool:
    if any(map(_is_source, entries)):
        return False
    return len(entries) >= DATA_ENTRIES or sum(map(_may_hold_code, entries)) >= DATA_SUBFOLDERS
