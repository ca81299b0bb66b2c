"""Prepares a resume: moves an incomplete ("torn") checkpoint aside, and records the new attempt."""

from __future__ import annotations

import logging
import os
import shutil
from pathlib import Path

from hpctrain.errors import DataError
from hpctrain.launch.own_checkpoints.listing import TORN_FOLDER
from hpctrain.launch.own_checkpoints.options import PLACEHOLDER, OwnCheckpoints
from hpctrain.launch.own_checkpoints.record import Save, SaveRecord, write_record
from hpctrain.launch.own_checkpoints.recording import complete_record
from hpctrain.launch.own_checkpoints.selection import (
    Candidate,
    Choice,
    choose_checkpoint,
    is_best,
    list_candidates,
)
from hpctrain.runs.resume_warnings import add_resume_warning
from hpctrain.runs.run_folder import RunFolder

log = logging.getLogger(__name__)


def prepare_resume(
    options: OwnCheckpoints, folder: RunFolder, record: SaveRecord, ranks: int, *, is_restart: bool
) -> list[str]:
    """Choose a checkpoint, and return the arguments to append. It needs the run folder's lock.

    `is_restart` is False for the first attempt after a person has submitted the job.

    Raises:
        DataError: The program would start over or load a torn checkpoint.
    """
    if record.has_failed:
        _return_suspects(record, folder)
    complete_record(record, options.pattern, folder.path, folder.attempt)
    choice = choose_checkpoint(record)
    if loss := describe_loss(record):
        if is_restart:
            raise DataError(f"{loss}. Restore one, or submit the job again to start over")
        _warn(folder, loss if choice.newest else f"{loss}, so it starts over")
    newest = choice.newest
    numbered = choice.numbered
    path = newest.match.path if newest else ""
    if path != record.resumed:
        record.suspects = {}  # training has continued without the saves that were moved aside
    _handle_rejections(choice, options, folder, record)
    if newest:
        log.warning("the newest checkpoint is %s", path)
        if lack := choice.excused.get(path):
            _warn(
                folder,
                f"{path} is used although {lack}, because the program exited with code 0. If the "
                "program fails on it, the next attempt uses the previous checkpoint",
            )
        if rival := find_rival(newest, choice, record):
            _warn(folder, f"{rival}; narrow --checkpoints if that is wrong")
        for match in newest.save:
            # This save predates the attempt, so killing the attempt cannot truncate it.
            record[match].mark_outlived()

    kept = record.matches.keys() | record.suspects.keys()
    record.entries = {name: entry for name, entry in record.entries.items() if name in kept}
    record.attempt = folder.attempt
    record.ranks = ranks
    record.is_open = True
    record.has_failed = False
    record.resumed = path
    record.last_numbered = numbered.match.path if numbered and numbered.entry.attempt else ""
    write_record(folder.path, record)
    argument = f"./{path}" if path.startswith("-") else path
    return [word.replace(PLACEHOLDER, argument) for word in options.resume_args] if path else []


def describe_loss(record: SaveRecord) -> str:
    """Return a message if all checkpoints of the run have vanished, else "". Pure."""
    candidates = list_candidates(record)
    own = {path for path, entry in record.entries.items() if entry.attempt and entry.size}
    vanished = own - record.matches.keys() - record.suspects.keys()
    if vanished and not any(item.entry.attempt for item in candidates):
        return f"all checkpoints of this run have vanished, such as {max(vanished)}"
    if record.resumed and not candidates:
        return f"all checkpoints of this run have vanished, such as {record.resumed}"
    return ""


def _handle_rejections(
    choice: Choice, options: OwnCheckpoints, folder: RunFolder, record: SaveRecord
) -> None:
    """Warn of each rejected save, and move the first one that this run wrote."""
    gets_path = any(PLACEHOLDER in word for word in options.resume_args)
    has_moved = False
    for rejection in choice.rejections:
        item = rejection.candidate
        for match in item.save:
            # Reset the checksums. A deterministic program will write the same bytes again, and
            # those must count as a new save.
            record[match].checksums = dict.fromkeys(record[match].checksums, 0)
        verdict = "is torn" if rejection.is_proven else "may be torn"
        text = f"{item.match.path} {verdict} ({rejection.reason})"
        # A program that finds its own checkpoint would fail on the same one for ever.
        is_in_the_way = record.has_failed and not gets_path
        is_outlived = all(record[match].is_outlived for match in item.save)
        if rejection.is_unfinished:
            is_outlived = False
        if choice.newest is None and not _is_first_save(item, record):
            # Leave the torn save in place, so that the next submission does not silently start
            # over.
            raise DataError(f"{text}, and no checkpoint is whole. Remove it to start over")
        if item is choice.newest:
            text += ", and is used because there is no other"
        elif not item.entry.attempt:
            if rejection.is_proven and not gets_path:
                raise DataError(f"{text}, and this run did not write it. Move it away to resume")
            text += ", and stays in place because this run did not write it"
        elif not has_moved and (rejection.is_proven or is_in_the_way or not is_outlived):
            targets = _move_aside(item.save, folder, record)
            if not rejection.is_proven:
                record.suspects = targets
            has_moved = True
            text += f", and was moved to {targets[item.match.path]}"
        else:
            text += ", and stays in place"
        _warn(folder, text)


def _is_first_save(item: Candidate, record: SaveRecord) -> bool:
    """Return True if a save has replaced no other, so that starting over loses nothing."""
    entry = item.entry
    saves = {other.save for other in record.entries.values() if other.kind == entry.kind}
    may_replace = record.resumed or entry.outlived_n_large or not item.match.position.unit
    return entry.attempt > 0 and len(saves) == 1 and not may_replace


def _move_aside(save: Save, folder: RunFolder, record: SaveRecord) -> dict[str, str]:
    """Move all matches of a save into the run folder, and return their new paths."""
    (folder.path / TORN_FOLDER).mkdir(exist_ok=True)
    targets = {}
    for match in save:
        # The name includes that of the enclosing folder.
        name = "_".join(Path(match.path).parts[-2:])
        target = f"{folder.path / TORN_FOLDER}/{folder.attempt}-{name}.torn"
        while os.path.exists(target):
            target += ".torn"
        targets[match.path] = shutil.move(match.path, target)
        del record.matches[match.path]
    return targets


def _return_suspects(record: SaveRecord, folder: RunFolder) -> None:
    suspects = record.suspects
    record.suspects = {}
    is_possible = all(map(os.path.exists, suspects.values()))
    if suspects and is_possible and not any(map(os.path.lexists, suspects)):
        for path, target in suspects.items():
            Path(path).parent.mkdir(parents=True, exist_ok=True)
            shutil.move(target, path)
        _warn(folder, f"{max(suspects)} was moved back, because {record.resumed} has failed")


def find_rival(newest: Candidate, choice: Choice, record: SaveRecord) -> str:
    """Name a usable match that is later or has a higher number than the chosen one, if any."""
    rejected = {rejection.candidate.match.path for rejection in choice.rejections}
    unit, numbers, _ = newest.match.position
    is_later = True
    for item in list_candidates(record):
        match = item.match
        if match is newest.match:
            is_later = False  # the remaining candidates are older
        if match.path in rejected or is_best(match):
            continue
        if is_later:
            return f"the later {match.path} is passed over, because its kind or size differs"
        if match.position.unit == unit and match.position.numbers > numbers:
            return f"{match.path} has a higher number, but is not what this run saved last"
    return ""


def _warn(folder: RunFolder, text: str) -> None:
    log.warning("%s", text)
    add_resume_warning(folder.path, "torn", text)
