"""Watches the saves of a running program, and tells when it is between two of them.

A "match" is a file or folder that matches the pattern of `--checkpoints`.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from pathlib import Path

from hpctrain import errors
from hpctrain.launch.own_checkpoints.activity import WriteActivity
from hpctrain.launch.own_checkpoints.integrity import QUIET_S, find_cut_file
from hpctrain.launch.own_checkpoints.listing import LARGE_SHARE, LOG_NAME, Checkpoint, stat_files
from hpctrain.launch.own_checkpoints.record import SaveRecord, write_record
from hpctrain.launch.own_checkpoints.recording import poll_record
from hpctrain.launch.own_checkpoints.selection import choose_checkpoint, list_candidates

_NO_ERROR_CODES = (errors.EXIT_COMPLETE, errors.EXIT_STOPPED, errors.EXIT_PROCESS_LOST)
_SIGNAL_BASE = 128
_NEIGHBORS = ""
"""The `WriteActivity` group of the other files in the checkpoints' folder."""
_SMALL_NEIGHBOR_BYTES = 2**20


class SaveWatcher:
    """Updates a run's record of saves during one attempt.

    It is thread-safe. The caller holds the run folder's lock.

    Its methods raise OSError if the file system fails.
    """

    def __init__(
        self, record: SaveRecord, pattern: str, run: Path, clock: Callable[[], float] = time.time
    ) -> None:
        self.ended_s = math.inf
        """The time at which the first rank failed or stopped.

        A pause in writing after that time does not show that a save is complete.
        """
        self.changed_s = -math.inf
        """When a match was last seen to change."""
        self.has_exited_cleanly = False
        """True if all ranks have exited with code 0, by themselves or upon a signal."""
        self.was_stopped_between_saves = False
        """True if all ranks were running, and none was saving, when the stop signal was sent."""
        self._record = record
        self._pattern = pattern
        self._run = run
        self._clock = clock
        self._polled_s = clock()
        self._activity = WriteActivity()
        self._lock = threading.RLock()

    @property
    def written_s(self) -> float:
        """When anything but a log was last seen to change, in or beside the saves."""
        with self._lock:
            return self._activity.written_s

    def poll(self, *, is_final: bool = False) -> Checkpoint | None:
        """Record what has changed, and return the newest match, which may be unfinished."""
        with self._lock:
            record = self._record
            start_s = self._clock()
            changed = poll_record(record, self._pattern, is_final=is_final)
            small_bytes = self._get_small_bytes()
            if changed:
                self.changed_s = self._clock()
                self._activity.keep_only({_NEIGHBORS, *record.matches})
            for match in changed:
                is_saving = self._activity.note(
                    match.path, match.all_files, small_bytes, self.changed_s
                )
                if not is_saving:
                    continue  # only logs have changed
                # Clamp the timestamp to between the two polls, since the writer's clock may be off.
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
                folder = Path(newest.path).parent
                paths = {str(path) for path in folder.iterdir()} - set(self._record.matches)
                if files := stat_files([path for path in paths if not LOG_NAME.fullmatch(path)]):
                    small_bytes = max(self._get_small_bytes(), _SMALL_NEIGHBOR_BYTES)
                    self._activity.note(_NEIGHBORS, files, small_bytes, self._clock())
            return self._clock() - self.written_s >= quiet_s

    def has_cut_file(self) -> bool:
        """Return True if the save that this attempt wrote last has an unfinished file."""
        with self._lock:
            record = self._record
            # The last match to change may be a log, so check the newest real checkpoint too.
            saves = record.list_saves()[-1:]
            candidates = list_candidates(record)
            if candidates and candidates[0].save not in saves:
                saves.append(candidates[0].save)
            own = [save for save in saves if record[save[-1]].attempt == record.attempt]
            return any(find_cut_file(save, record) for save in own)

    def finish(self, code: int) -> Checkpoint | None:
        """Record the attempt's end, and return the checkpoint that the next one would get."""
        with self._lock:
            record = self._record
            self.poll(is_final=True)
            is_complete = code == errors.EXIT_COMPLETE
            if is_complete or (self.has_exited_cleanly and self.was_stopped_between_saves):
                self._mark_outlived(math.inf)
            for entry in record.entries.values():
                if entry.attempt == record.attempt:
                    entry.has_exited_cleanly = is_complete or self.has_exited_cleanly
            newest = choose_checkpoint(record).newest
            last = choose_checkpoint(record, inspects=False).newest
            has_saved = last is not None and last.entry.attempt == record.attempt
            is_error = code not in _NO_ERROR_CODES and code < _SIGNAL_BASE
            record.has_failed = is_error and not has_saved
            record.is_open = False
            write_record(self._run, record)
            return newest.match if newest else None

    def _get_small_bytes(self) -> float:
        sizes = (entry.largest_size for entry in self._record.entries.values())
        return LARGE_SHARE * max(sizes, default=0)

    def _mark_outlived(self, alive_s: float) -> bool:
        """Mark this attempt's matches as probably complete, and return True if any was marked.

        A match qualifies if it had been unchanged for `QUIET_S` at `alive_s`, when the program was
        still running.
        """
        record = self._record
        own = [entry for entry in record.entries.values() if entry.attempt == record.attempt]
        quiet = [e for e in own if not e.is_outlived and e.changed_s + QUIET_S <= alive_s]
        for entry in quiet:
            entry.mark_outlived()
        return bool(quiet)
