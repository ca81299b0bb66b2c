"""Brings the record of saves up to date with the file system.

A "match" is a file or folder that matches `--checkpoints`, and a "save" is the list of matches that
form one checkpoint.

A match that appears or changes during an attempt is attributed to that attempt, and counts as newer
than all matches seen before. Timestamps only order the matches within one listing, because the
nodes' clocks may differ. A match with new timestamps but the same content keeps its order.
"""

from __future__ import annotations

import os
import re
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from hpctrain.launch.own_checkpoints import content, listing
from hpctrain.launch.own_checkpoints.listing import Checkpoint
from hpctrain.launch.own_checkpoints.record import FOLDER_KIND, Entry, Save, SaveRecord
from hpctrain.launch.own_checkpoints.selection import is_best
from hpctrain.runs.lock.lease import LEASES_DIR
from hpctrain.runs.node_hours import read_attempt_files

_SETTINGS_SUFFIXES = (".json", ".yaml", ".yml", ".toml", ".txt")
_NUMBER = re.compile(r"\d+(?:\.\d+)?")
_SHARD_INDEX = re.compile(r"(?<![a-z])(rank|part|shard)[-_]?\d+")
_NO_WRITER = (0, 0)
"""The attempt and the world size for a match that this run did not write."""
_COARSE_TIME_NS = 10**9
_UNSEEN_END_NS = 300 * 10**9
"""How long a killed attempt may have kept writing after its last record, including clock skew."""


def complete_record(record: SaveRecord, pattern: str, run: Path, starting: int = 0) -> None:
    """Record the matches that polling has missed, and find their attempts by timestamps.

    `starting` is the number of an attempt that has locked the run folder, but has not started the
    program yet.
    """
    has_seen_end = record.attempt and not record.is_open
    slack_ns = _COARSE_TIME_NS if has_seen_end else _UNSEEN_END_NS
    spans = []
    for attempt, (_, times) in sorted(read_attempt_files(run).items(), reverse=True):
        claim = run / LEASES_DIR / f"{attempt:08d}"
        if attempt != starting and isinstance(times, dict) and (claim / "owner.json").exists():
            start_ns = (claim / "owner.json").stat().st_mtime_ns
            if record.is_open and attempt == record.attempt:
                # All older matches are already recorded, so a new one belongs to this attempt even
                # if a slow clock dates it earlier.
                start_ns = 0
            end_ns = (claim / "node_hours.json").stat().st_mtime_ns + slack_ns
            spans.append((start_ns, end_ns, attempt, times.get("untracked_ranks", 0)))

    def find_writer(match: Checkpoint) -> tuple[int, int]:
        if has_seen_end and match.path in record.entries:
            return _NO_WRITER  # the match was copied or touched after the attempt ended
        for start_ns, end_ns, attempt, ranks in spans:
            if start_ns <= match.saved_ns <= end_ns:
                return attempt, ranks
        return _NO_WRITER

    _record_changes(record, _list_changes(record, pattern, is_final=True), find_writer)


def poll_record(record: SaveRecord, pattern: str, *, is_final: bool) -> list[Checkpoint]:
    """Record the running attempt's writes, and return the matches that changed."""
    changed = _list_changes(record, pattern, is_final=is_final)
    _record_changes(record, changed, lambda _: (record.attempt, record.ranks))
    return changed


def _list_changes(record: SaveRecord, pattern: str, *, is_final: bool) -> list[Checkpoint]:
    """Return the new and changed matches, oldest first. An old save costs one `stat`."""
    record.matches = listing.list_checkpoints(pattern)
    candidates = [match for path, match in record.matches.items() if path not in record.entries]
    saves = record.list_saves()
    unnumbered = [save for save in saves if not save[0].position.unit]
    # Recheck the latest save of each file type. A save may continue after a pause, during which a
    # log that matches the pattern has become the newest match.
    latest_by_kind = {record[save[-1]].kind: save for save in saves}
    latest = list(latest_by_kind.values())
    if unnumbered:
        latest.append(unnumbered[-1])
    for save in saves:
        last = record[save[-1]]
        is_recent = last.attempt == record.attempt and not last.is_outlived
        may_change = is_recent or save in latest
        probed = save if is_final else [max(save, key=lambda match: record[match].size)]
        if may_change or any(_has_first_file_changed(record[match]) for match in probed):
            candidates += save

    changed = []
    for match in candidates:
        # Ignore an empty folder without a number: a program may create it long before saving.
        exists = match.all_files or (match.position.unit and os.path.isdir(match.path))
        if not exists or _is_alias(match, record):
            del record.matches[match.path]
        elif match.path not in record.entries or record[match].stamp != _make_stamp(match):
            changed.append(match)
    return sorted(changed, key=lambda match: (match.saved_ns, match.position, match.path))


def _has_first_file_changed(entry: Entry) -> bool:
    file = listing.stat_files([entry.first_file]).get(entry.first_file)
    return file is None or file.st_mtime_ns != entry.first_ns


def _is_alias(match: Checkpoint, record: SaveRecord) -> bool:
    """Return True for a link to another match, which would dangle if that one were moved."""
    if not os.path.islink(match.path):
        return False
    target = os.path.join(os.path.dirname(match.path), os.readlink(match.path))
    return os.path.relpath(target) in record.matches or os.path.abspath(target) in record.matches


def _make_stamp(match: Checkpoint) -> int:
    return sum(file.st_mtime_ns + file.st_size for file in match.all_files.values())


def _record_changes(
    record: SaveRecord,
    changed: list[Checkpoint],
    find_writer: Callable[[Checkpoint], tuple[int, int]],
) -> None:
    """Update the entries. `find_writer` returns an attempt and its world size, or `_NO_WRITER`."""
    outlived = {(e.first_inode, e.stamp): e for e in record.entries.values() if e.is_outlived}
    earlier_saves = record.list_saves()
    open_matches = [save[-1] for save in earlier_saves if not record[save[-1]].is_outlived]
    numbered = [save[-1] for save in earlier_saves if save[-1].position.unit]
    writers = {match.path: find_writer(match) for match in changed}
    updates = {}
    for match in changed:
        entry = _describe_files(match, record.entries.get(match.path, Entry()))
        updates[match.path] = entry
        # Old checkpoints of other runs may be many, so they are not read.
        if entry.attempt or any(writers[match.path]):
            entry.checksums = content.sample_checksums(match, entry)
    repeated = {record[s[0]].save for s in earlier_saves if _is_repeated(s, record, updates)}
    written = []
    for match in changed:
        old = record.entries.get(match.path)
        entry = updates[match.path]
        attempt, ranks = writers[match.path]
        # A renamed match keeps its inode, sizes and times.
        if renamed := outlived.get((entry.first_inode, entry.stamp)):
            entry = _describe_files(match, renamed)
        elif old and content.is_touched(match, old, entry):
            _keep_place(entry, old)
        elif old and old.save in repeated:
            _keep_place(entry, old)
            entry.repeated_by = attempt
        elif old is None or (attempt and _is_rewritten(match, old)):
            entry = replace(entry, attempt=attempt, ranks=ranks, is_outlived=False)
            entry.has_exited_cleanly = False
            written.append(match)
            if old and old.attempt == attempt and old.first_ns != entry.first_ns:
                has_later_save = numbered and record[numbered[-1]].save != old.save
                if has_later_save:
                    entry.is_reused = True
        elif attempt and entry.n_large < old.n_large:  # the match is being deleted
            entry.is_outlived = False
            entry.has_exited_cleanly = False
        updates[match.path] = entry
    if not written:
        record.entries |= updates
        return

    positions = {match.position for match in record.matches.values()}
    siblings = Counter(position.numbers for position in positions)
    open_saves = {_identify_save(m, record[m], siblings): record[m].save for m in open_matches}
    # The newest save may go on after a pause, as when one rank is slow.
    paused_saves = {}
    if numbered:
        newest = numbered[-1]
        paused_saves[record[newest].attempt, newest.position] = record[newest].save
    shards = [save[-1] for save in earlier_saves if _SHARD_INDEX.search(save[-1].path)]
    paused_shards = {}
    if shards:
        paused_shards[_identify_shards(shards[-1], record)] = record[shards[-1]].save
    written = _sort_touched(written, record)
    last_order = max((entry.order for entry in record.entries.values()), default=0)
    record.entries |= updates
    for order, match in enumerate(written, last_order + 1):
        entry = record[match]
        entry.order = order
        # A match begins a new save, unless it belongs to one that has paused or is still being
        # written.
        save = order
        if _SHARD_INDEX.search(match.path):
            save = paused_shards.get(_identify_shards(match, record), save)
        save = paused_saves.get((entry.attempt, match.position), save)
        entry.save = open_saves.setdefault(_identify_save(match, entry, siblings), save)


def _is_repeated(save: Save, record: SaveRecord, updates: dict[str, Entry]) -> bool:
    """Return True if every match of a save was rewritten with identical content."""
    if all(record[match].kind in _SETTINGS_SUFFIXES for match in save):
        # Settings files belong to the latest save that rewrote them.
        return False
    if is_best(save[-1]) and not save[-1].position.unit:
        # Count a rewritten best model as new. It is not preferred to a regular save, and it shows
        # that the preceding save was finished.
        return False
    return all(
        match.path in updates
        and _is_rewritten(match, record[match])
        and content.has_same_content(match, record[match], updates[match.path])
        for match in save
    )


def _keep_place(entry: Entry, old: Entry) -> None:
    entry.original_ns = old.content_ns
    if entry.is_outlived:
        entry.mark_outlived()  # store the new timestamps


def _sort_touched(written: list[Checkpoint], record: SaveRecord) -> list[Checkpoint]:
    """Sort matches by the numbers in their names where `touch` has made timestamps unreliable."""
    series = defaultdict(list)
    for index, match in enumerate(written):
        old = record.entries.get(match.path)
        # A bare number in a name that is overwritten may be a rotating slot, and no counter.
        may_be_slot = old and old.outlived_n_large and match.position.unit == "number"
        # Unlike a write, `touch` sets the access time too.
        is_touched = any(f.st_atime_ns == f.st_mtime_ns for f in match.large_files.values())
        if is_touched and not may_be_slot and match.position.unit:
            folder, name = os.path.split(match.path)
            series[folder, _NUMBER.sub("", name)].append(index)
    ordered = list(written)
    for indices in series.values():
        matches = sorted((written[index] for index in indices), key=_read_counters)
        for index, match in zip(indices, matches, strict=True):
            ordered[index] = match
    return ordered


def _read_counters(match: Checkpoint) -> tuple[tuple[int, ...], list[float]]:
    """Return a match's counter, and then all numbers of its name, which may be fractions."""
    return match.position.numbers, [float(number) for number in _NUMBER.findall(match.path)]


def _identify_shards(match: Checkpoint, record: SaveRecord) -> tuple[int, str]:
    return record[match].attempt, _SHARD_INDEX.sub("", match.path)


def _describe_files(match: Checkpoint, entry: Entry) -> Entry:
    """Return a copy of an entry with the present sizes and times of a match."""
    large = match.large_files or {match.path: os.stat(match.path)}
    first_file = min(large, key=lambda path: large[path].st_mtime_ns)
    sizes = [file.st_size for file in match.files.values()]
    suffix = Path(match.path.rstrip("0123456789.-_")).suffix  # a counter may follow it
    return replace(
        entry,
        kind=re.sub(r"\.(pth|ckpt)$", ".pt", suffix) if match.path in match.files else FOLDER_KIND,
        size=sum(sizes),
        largest_size=max(sizes, default=0),
        n_large=len(match.large_files),
        saved_ns=match.saved_ns,
        original_ns=0,
        first_file=first_file,
        first_ns=large[first_file].st_mtime_ns,
        first_inode=large[first_file].st_ino,
        stamp=_make_stamp(match),
    )


def _is_rewritten(match: Checkpoint, old: Entry) -> bool:
    """Return True if a match was overwritten. Added small files and deletions do not count."""
    return any(
        not old.first_ns <= file.st_mtime_ns <= old.saved_ns
        for path, file in match.files.items()
        if path == old.first_file or file.st_size >= listing.LARGE_SHARE * old.largest_size
    )


def _identify_save(match: Checkpoint, entry: Entry, siblings: Counter[tuple[int, ...]]) -> object:
    """Return a key that the matches of one save share: attempt and counters, but no shard index."""
    unit, numbers, others = match.position
    if not unit:
        # A number below the world size may be a rank, and is left out.
        shared = re.sub(r"\d+", lambda n: "" if int(n[0]) < entry.ranks else n[0], match.path)
        return entry.attempt, shared
    # A further number that is too large for a shard's index must be a counter.
    max_index = max(entry.ranks, siblings[numbers])
    finer_counters = tuple(number for number in others if number > max_index)
    return entry.attempt, unit, numbers, finer_counters
