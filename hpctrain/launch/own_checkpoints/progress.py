"""Tells from a run's saves whether an attempt has advanced or has started over."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from hpctrain.launch.own_checkpoints.listing import Checkpoint
from hpctrain.launch.own_checkpoints.record import SaveRecord, read_record
from hpctrain.launch.own_checkpoints.recording import complete_record
from hpctrain.launch.own_checkpoints.selection import choose_checkpoint, list_candidates

_ATTEMPT = "attempt"
"""The key in `positions` whose one-item list holds the last attempt that has saved."""


@dataclass(frozen=True)
class OwnProgress:
    """The training progress that the program's checkpoints show after an attempt."""

    positions: dict[str, list[int]]
    """The highest checkpoint numbers by unit (such as step), and the last attempt that saved."""
    has_advanced: bool
    is_proven: bool
    """True if a checkpoint has a higher number than any before, which proves progress.

    Any other new save may come from a program that has started over.
    """
    has_matches: bool
    """True if the pattern matches, or has matched during the attempt."""
    is_numbered: bool


def measure_own_progress(pattern: str, run: Path, before: dict[str, list[int]]) -> OwnProgress:
    """Compare the run's usable saves with earlier `positions`. It changes no file."""
    record = read_record(run)
    complete_record(record, pattern, run)
    choice = choose_checkpoint(record)
    attempt = choice.newest.entry.last_writer if choice.newest else 0
    last_attempt = before[_ATTEMPT][0] if _ATTEMPT in before else 0
    positions = {**before, _ATTEMPT: [max(attempt, last_attempt)]}
    has_advanced = attempt > last_attempt
    is_proven = False
    numbered = choice.numbered
    if numbered and numbered.entry.last_writer > last_attempt:
        unit, numbers, _ = numbered.match.position
        is_proven = list(numbers) > before.get(unit, [])
        if is_proven:
            positions[unit] = list(numbers)
        has_advanced = not _has_started_over(numbered.match, record)
    return OwnProgress(positions, has_advanced, is_proven, bool(record.entries), bool(numbered))


def _has_started_over(newest: Checkpoint, record: SaveRecord) -> bool:
    """Return True if the attempt seems to have started over instead of resuming.

    That is so if its newest checkpoint, or at least two of its checkpoints, are numbered no higher
    than the newest one at its start. Only numbers in that checkpoint's series are compared.
    """
    start = Checkpoint(record.last_numbered, newest.pattern)

    def is_repeated(match: Checkpoint) -> bool:
        is_comparable = _identify_series(match) == _identify_series(start)
        return is_comparable and match.position <= start.position

    written = [c.match for c in list_candidates(record) if c.entry.last_writer == record.attempt]
    if any(match.position.unit and record[match].is_reused for match in written):
        return False  # the program rotates its names, so a repeated number proves nothing
    # A program that starts over may get further by chance, but rewrites the earlier numbers.
    repeated = [match for match in written if is_repeated(match)]
    return is_repeated(newest) or len(repeated) > 1


def _identify_series(match: Checkpoint) -> tuple[str, str]:
    """Return the folder that holds a series of numbered checkpoints, and the numbers' unit."""
    folder = os.path.dirname(match.path)
    while match.position.unit and Checkpoint(folder, match.pattern).position == match.position:
        folder = os.path.dirname(folder)  # the counter is in a folder's name
    return folder, match.position.unit
