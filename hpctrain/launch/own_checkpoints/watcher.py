"""Watches the saves of a running program, and tells when it is between two of them."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from pathlib import Path

from hpctrain import errors
from hpctrain.launch.own_checkpoints.integrity import QUIET_S, find_cut_file
from hpctrain.launch.own_checkpoints.listing import LOG_NAME, Checkpoint, stat_files
from hpctrain.launch.own_checkpoints.record import SaveRecord, write_record
from hpctrain.launch.own_checkpoints.recording import poll_record
from hpctrain.launch.own_checkpoints.selection import choose_checkpoint

_NO_ERROR_CODES = (errors.EXIT_COMPLETE, errors.EXIT_STOPPED, errors.EXIT_PROCESS_LOST)
_SIGNAL_BASE = 128


class SaveWatcher:
    """Keeps a run's record during one attempt. Local, under the lease; any thread may call it.

    Its methods raise OSError if the file system fails.
    """

    def __init__(
        self, record: SaveRecord, pattern: str, run: Path, clock: Callable[[], float] = time.time
    ) -> None:
        self.ended_s = math.inf
        """When the first rank failed or stopped. Quiet after that says nothing about a save."""
        self.changed_s = -math.inf
        """When a change was last seen."""
        self.has_exited_cleanly = False
        """True if all ranks have answered a signal between two saves with exit code 0."""
        self._record, self._pattern, self._run, self._clock = record, pattern, run, clock
        self._polled_s = clock()
        self._neighbors: dict[str, tuple[int, int]] = {}
        self._lock = threading.RLock()

    def poll(self, *, is_final: bool = False) -> Checkpoint | None:
        """Record what has changed, and return the newest match, which may be unfinished."""
        with self._lock:
            record = self._record
            start_s = self._clock()
            changed = poll_record(record, self._pattern, is_final=is_final)
            for match in changed:
                self.changed_s = self._clock()
                # The change fell between two polls, whatever the writer's clock says.
                written_s = max((f.st_mtime for f in match.all_files.values()), default=math.inf)
                record[match].changed_s = min(max(written_s, self._polled_s), self.changed_s)
            self._polled_s = start_s
            if self._mark_outlived(min(start_s, self.ended_s)) or changed:
                write_record(self._run, record)
            newest = choose_checkpoint(record, inspects=False).newest
            return newest.match if newest else None

    def is_quiet(self, quiet_s: float = QUIET_S) -> bool:
        """Return True if nothing but logs has changed in or beside the saves for that long."""
        with self._lock:
            if newest := self.poll():
                # The pattern may name only one file of each save, and no temporary one.
                paths = {*map(str, Path(newest.path).parent.iterdir())} - {*self._record.matches}
                files = stat_files([path for path in paths if not LOG_NAME.fullmatch(path)])
                neighbors = {path: (file.st_size, file.st_mtime_ns) for path, file in files.items()}
                if neighbors != self._neighbors:
                    self._neighbors = neighbors
                    self.changed_s = self._clock()
            return self._clock() - self.changed_s >= quiet_s

    def has_cut_file(self) -> bool:
        """Return True if the save that this attempt wrote last has an unfinished file."""
        with self._lock:
            record = self._record
            own = [s for s in record.list_saves() if record[s[-1]].attempt == record.attempt]
            return bool(own and find_cut_file(own[-1]))

    def finish(self, code: int) -> Checkpoint | None:
        """Record the attempt's end, and return the checkpoint that the next one would get."""
        with self._lock:
            record = self._record
            self.poll(is_final=True)
            if code == errors.EXIT_COMPLETE or self.has_exited_cleanly:
                self._mark_outlived(math.inf)
            newest = choose_checkpoint(record).newest
            last = choose_checkpoint(record, inspects=False).newest
            has_saved = last is not None and last.entry.attempt == record.attempt
            is_error = code not in _NO_ERROR_CODES and code < _SIGNAL_BASE
            record.has_failed = is_error and not has_saved
            record.is_open = False
            write_record(self._run, record)
            return newest.match if newest else None

    def _mark_outlived(self, alive_s: float) -> bool:
        """Mark this attempt's matches that were quiet before `alive_s`; return True if any was."""
        record = self._record
        own = [entry for entry in record.entries.values() if entry.attempt == record.attempt]
        quiet = [e for e in own if not e.is_outlived and e.changed_s + QUIET_S <= alive_s]
        for entry in quiet:
            entry.mark_outlived()
        return bool(quiet)
