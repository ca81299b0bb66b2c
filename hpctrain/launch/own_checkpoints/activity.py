"""Distinguishes checkpoint writes from writes to logs that cannot be recognized by their names."""

from __future__ import annotations

import math
import os
import stat
from collections.abc import Container
from dataclasses import dataclass

from hpctrain.launch.own_checkpoints.integrity import TENSOR_SUFFIXES, is_archive
from hpctrain.launch.own_checkpoints.listing import TEMPORARY_SUFFIXES

_MAX_LOG_GROWTH_BYTES = 65_536
"""A file that grows by more than this between two polls is not treated as a log."""


@dataclass
class _File:
    size: int
    mtime_ns: int
    seen_s: float
    is_log: bool = False


class WriteActivity:
    """Remembers when files changed. A log is a small file that changes twice between two saves."""

    def __init__(self) -> None:
        self._groups: dict[str, dict[str, _File]] = {}
        self._saved_s = -math.inf
        """The time of the last change that cannot have been a write to a log."""

    @property
    def written_s(self) -> float:
        """The time at which a file other than a log was last seen to change."""
        files = (file for group in self._groups.values() for file in group.values())
        return max([self._saved_s, *(file.seen_s for file in files if not file.is_log)])

    def note(
        self, group: str, files: dict[str, os.stat_result], small_bytes: float, now_s: float
    ) -> bool:
        """Compare a group's files with the previous poll; return True if a non-log file changed."""
        before = self._groups.get(group, {})
        after = {}
        small = []
        removed = before.keys() - files.keys()
        is_saving = not files or bool(removed)
        for path, file in files.items():
            old = before.get(path)
            if old and (old.size, old.mtime_ns) == (file.st_size, file.st_mtime_ns):
                after[path] = old
                continue
            after[path] = _File(file.st_size, file.st_mtime_ns, now_s)
            if file.st_size < small_bytes and _may_be_log(path, file, old):
                small.append(path)
            else:
                is_saving = True
        if is_saving:
            self._saved_s = now_s
        for path in before.keys() & small:
            old = before[path]
            is_first_content = old.size == 0 and after[path].size > 0
            has_changed_twice = old.seen_s > self._saved_s and not is_first_content
            after[path].is_log = old.is_log or has_changed_twice
        self._groups[group] = after
        return is_saving or not all(after[path].is_log for path in small)

    def keep_only(self, groups: Container[str]) -> None:
        """Forget the files of all other groups."""
        self._groups = {name: files for name, files in self._groups.items() if name in groups}


def _may_be_log(path: str, file: os.stat_result, old: _File | None) -> bool:
    if not stat.S_ISREG(file.st_mode) or path.endswith(TENSOR_SUFFIXES + TEMPORARY_SUFFIXES):
        return False
    if old is None:
        return True
    return file.st_size - old.size <= _MAX_LOG_GROWTH_BYTES and not is_archive(path)
