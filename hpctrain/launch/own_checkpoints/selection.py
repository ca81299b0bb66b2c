"""Chooses the checkpoint to resume from. It changes no file.

A "match" is a file or folder that matches `--checkpoints`, and a "save" is the list of matches that
form one checkpoint. A save is "torn" if it was written only in part, and "outlived" if the program
kept running after writing it.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from dataclasses import dataclass, field

from hpctrain.launch.own_checkpoints import integrity
from hpctrain.launch.own_checkpoints.listing import LARGE_SHARE, Checkpoint
from hpctrain.launch.own_checkpoints.record import FOLDER_KIND, Entry, Save, SaveRecord

_MIN_SIZE_RATIO = 0.75
"""An export without the optimizer's state has at most about half the size of a checkpoint."""
_MAX_SIZE_RATIO = 8
"""A full checkpoint may be this many times as large as one with only half-precision weights."""
_N_PREDECESSORS = 3


@dataclass(frozen=True)
class Candidate:
    """A save, and the one of its matches that the program would be given."""

    save: Save
    match: Checkpoint
    entry: Entry


@dataclass(frozen=True)
class Rejection:
    """A save that is torn, or may be."""

    candidate: Candidate
    reason: str
    is_proven: bool
    is_unfinished: bool = False
    """True if the save lacks a marker or a large file, and so is suspect even if outlived."""
    is_excused: bool = False
    """True if the save is tried anyway, because it lacks only a companion after a clean exit."""


@dataclass
class Choice:
    """The save to resume from, and the newer ones that were rejected."""

    newest: Candidate | None = None
    numbered: Candidate | None = None
    """The newest usable save that has a counter."""
    rejections: list[Rejection] = field(default_factory=list)
    excused: dict[str, str] = field(default_factory=dict)
    """What each usable save lacks, by the path of its match."""


def choose_checkpoint(record: SaveRecord, *, inspects: bool = True) -> Choice:
    """Choose the save that the run wrote last. It reads files only if it `inspects`."""
    candidates = list_candidates(record)
    regular = [item for item in candidates if not is_best(item.match)]
    last = next((item for item in regular if item.match.position.unit), None)
    best = [item for item in candidates if is_best(item.match) and not _continues(item, last)]
    # Go back to the newest usable numbered save. A later one without a number, such as last.pt, is
    # preferred if it resembles that save.
    choice = Choice()
    unnumbered: list[Candidate] = []
    for item in sorted(candidates, key=lambda item: item in best):  # the best models come last
        if regular and unnumbered and item in best:
            break
        rejection = _inspect(item, candidates, record) if inspects else None
        if rejection and rejection.is_excused:
            choice.excused[item.match.path] = rejection.reason
            rejection = None
        if rejection:
            choice.rejections.append(rejection)
        elif item.match.position.unit:
            choice.numbered = item
            unnumbered = [other for other in unnumbered if _resembles(other.entry, item.entry)]
            break
        else:
            unnumbered.append(item)
            if not any(other.match.position.unit for other in regular):
                break
    # If nothing else is usable, try a save that may be torn, as a plain batch script would.
    suspects = [rejection.candidate for rejection in choice.rejections if not rejection.is_proven]
    if unnumbered:
        choice.newest = unnumbered[0]
    elif choice.numbered:
        choice.newest = choice.numbered
    elif suspects:
        choice.newest = suspects[0]
    return choice


def list_candidates(record: SaveRecord) -> list[Candidate]:
    """Return this run's saves from the last to the first, and then the others by their names."""
    sizes: Counter[str] = Counter()
    for entry in record.entries.values():
        sizes[entry.kind] = max(sizes[entry.kind], entry.size)
    # A wide pattern also matches results and settings, so ignore file types that are always small.
    kinds = {kind for kind in sizes if sizes[kind] >= LARGE_SHARE * max(sizes.values())}
    kinds |= {FOLDER_KIND, *integrity.TENSOR_SUFFIXES}

    candidates = []
    for save in record.list_saves():
        matches = [match for match in save if record[match].kind in kinds]
        regular = [match for match in matches if not is_best(match)]
        if regular:
            matches = regular
        if matches:
            limit = _MIN_SIZE_RATIO * max(record[match].size for match in matches)
            last = [match for match in matches if record[match].size >= limit][-1]
            candidates.append(Candidate(save, last, record[last]))
    own = [item for item in candidates if item.entry.attempt]
    own.sort(key=lambda item: record.get_order(item.match))

    # Times say little about copied files, so they decide only where numbers are not comparable.
    others = [item for item in candidates if not item.entry.attempt]
    others.sort(key=lambda item: item.match.position)
    # Sort the units (such as step and epoch) by the timestamp of their highest-numbered save. The
    # sort is stable, so the saves of one unit stay in numeric order.
    unit_times = {item.match.position.unit: item.entry.content_ns for item in others}
    unit_times.pop("", None)
    others.sort(key=lambda item: unit_times.get(item.match.position.unit, item.entry.content_ns))
    return (others + own)[::-1]


def is_best(match: Checkpoint) -> bool:
    """Return True for a best model so far, which may be old and lack the optimizer's state."""
    return any(re.search("(?<![a-z])best", part.lower()) for part in match.open_parts)


def _continues(item: Candidate, last: Candidate | None) -> bool:
    """Return True for a save that resembles `last`, and names a later step or epoch."""
    unit, numbers, _ = item.match.position
    if last is None or unit == "number" or unit != last.match.position.unit:
        return False  # a bare number may be a score
    return numbers > last.match.position.numbers and _resembles(item.entry, last.entry)


def _resembles(entry: Entry, numbered: Entry) -> bool:
    ratio = entry.size / max(numbered.size, 1)
    return entry.kind == numbered.kind and _MIN_SIZE_RATIO <= ratio <= _MAX_SIZE_RATIO


def _inspect(item: Candidate, candidates: list[Candidate], record: SaveRecord) -> Rejection | None:
    """Return a rejection if a save is torn or may be, else None.

    Missing small files count only in the newest save, and only if it may have been interrupted.
    """
    if damage := integrity.describe_damage(item.save, record):
        return Rejection(item, damage, is_proven=True)
    if rejection := _find_unfinished(item, candidates, record):
        return rejection
    if item is not candidates[0]:
        return None
    entry = item.entry
    predecessors = [other for other in candidates[1:] if _is_same_series(item, other)]
    del predecessors[_N_PREDECESSORS:]
    if record.has_failed:
        # Suspect the save on which the program failed. If its writing hung, as after the loss of a
        # node, it was wrongly marked as outlived.
        is_suspect = item.match.path == record.resumed
    elif predecessors and entry.size < LARGE_SHARE * predecessors[0].entry.size:
        is_suspect = True  # a folder that was prepared for the next save
    else:
        # Consider only large matches, since a small result file may be added to a complete save.
        large = [match for match in item.save if record[match].size >= LARGE_SHARE * entry.size]
        is_suspect = entry.attempt > 0 and not all(record[match].is_outlived for match in large)
    if not is_suspect:
        return None
    reason = integrity.describe_partial_rewrite(item.match, entry)
    saves = [other.save for other in predecessors]
    reason = reason or integrity.describe_missing(item.save, saves)
    if not reason:
        return None
    return Rejection(item, reason, is_proven=False, is_excused=_is_excused(item, saves, record))


def _is_excused(item: Candidate, predecessors: list[Save], record: SaveRecord) -> bool:
    """Return True if the program has probably left out a save's missing files on purpose."""
    if record.has_failed or not item.entry.has_exited_cleanly:
        return False
    if integrity.describe_partial_rewrite(item.match, item.entry):
        return False
    return integrity.lacks_only_companions(item.save, predecessors)


def _find_unfinished(
    item: Candidate, candidates: list[Candidate], record: SaveRecord
) -> Rejection | None:
    """Return a rejection if a save lacks a marker or large file of earlier saves, else None.

    Only saves with the same name apart from its numbers are compared. Outlived saves are checked
    too.
    """
    is_resumed = item.match.path == record.resumed
    if record.has_failed and not is_resumed:
        return None  # allow this save, because the program has failed on another one
    if is_resumed and not record.has_failed and item.entry.attempt != record.attempt:
        return None  # the program has already resumed from this save without failing

    def list_names(save: Save) -> set[str]:
        names = [os.path.basename(match.path) for match in save]
        return {mask for name in names for mask in integrity.list_masks(name)}

    def drop_best(save: Save) -> Save:
        return [match for match in save if not is_best(match)]

    name = list_names([item.match])
    earlier = candidates[candidates.index(item) + 1 :]
    series = [other for other in earlier if name & list_names(drop_best(other.save))]
    if not series or is_best(item.match):
        return None
    ranks = item.entry.ranks  # 0 if it is unknown
    peers = [drop_best(other.save) for other in series if ranks and other.entry.ranks == ranks]
    previous = drop_best(series[0].save)
    reason = integrity.describe_unfinished(item.save, previous, peers)
    if not reason:
        return None
    has_marker = not integrity.lacks_marker(item.save, previous)
    is_excused = has_marker and _is_excused(item, peers[:2], record)
    return Rejection(item, reason, is_proven=False, is_unfinished=True, is_excused=is_excused)


def _is_same_series(item: Candidate, other: Candidate) -> bool:
    """Return True if two saves should have the same files."""
    is_comparable = item.entry.ranks == other.entry.ranks and item.entry.kind == other.entry.kind
    if item.entry.kind == FOLDER_KIND:
        return is_comparable and item.match.position.unit in ("", other.match.position.unit)
    names = {integrity.mask_numbers(match.path) for match in other.save}
    return is_comparable and integrity.mask_numbers(item.match.path) in names
