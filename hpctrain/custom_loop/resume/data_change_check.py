"""Refuses to resume a script on other rows than those that its checkpoint was trained on.

Some scripts build other data in every job, from an unseeded generator or the order of a set. That
first shows at a restart, when nobody is there to answer a refusal. So a restart is refused only if
something proves that the difference is not of the script's own making.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping
from typing import NamedTuple, TypedDict

from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.custom_loop.loader.data_sketch import (
    LENGTH,
    DataSketch,
    describe_differences,
    sketch_data,
)
from hpctrain.custom_loop.loader.split_check import refuse_different_splits
from hpctrain.custom_loop.resume.input_files import FileHashes, InputFiles
from hpctrain.custom_loop.resume.kept_split import encode_split, restore_split
from hpctrain.custom_loop.resume.loop_record import LoopRecord
from hpctrain.errors import DataMismatchError
from hpctrain.runs.resume_warnings import ResumeWarnings
from hpctrain.transport.communicator import Communicator


class _Fingerprint(TypedDict):
    """The data of one tracked loader. The field names are keys in checkpoints."""

    sketch: DataSketch
    """Rank 0's data."""
    layout: list[int | None]
    """The world size and the batch size, by which a script may cut or divide its data."""
    is_common: bool
    """True if all ranks have the same data."""
    split: str | None
    """The result of `encode_split`, if all ranks have the same data."""
    repeated: list[str]
    """The columns that two jobs have built alike, and not by chance."""
    files: FileHashes
    """The script's input files on rank 0."""


class _Change(NamedTuple):
    """How one column differs from the checkpoint's."""

    text: str
    ends_job: bool


class DataChangeCheck:
    """Compares the data of the tracked loaders with that of the checkpoint.

    What a script changes while it runs, such as a cache, is not compared.

    Args:
        comm: The communicator of the training ranks.
        loaders: The tracked loaders, by name.
        warnings: Says whether the user accepts changed data.
    """

    def __init__(
        self,
        comm: Communicator,
        loaders: Mapping[str, PositionTrackingLoader],
        warnings: ResumeWarnings,
    ) -> None:
        self._comm = comm
        self._loaders = loaders
        self._warnings = warnings
        self._files: InputFiles | None = None
        self._fingerprints: dict[str, _Fingerprint | None] = {}
        """Equal on all ranks. None stands for data that the script changes itself."""
        self._changes: dict[str, dict[str, _Change]] = {}
        """The changes that `compare` has found, by loader and column."""

    def begin_run(self) -> None:
        """Check how a new run's ranks have split the data, and take its fingerprints. Collective.

        Raises:
            UsageError: On all ranks, if their splits differ.
        """
        if not self._warnings.is_ignored("dataset"):
            refuse_different_splits(self._loaders, self._comm)
        self._fingerprints = dict(self._take_fingerprints(self._sketch_loaders()))

    def compare(self, record: LoopRecord, *, is_restart: bool) -> None:
        """Take this job's fingerprints, and compare them with those in `record`. Collective.

        Args:
            record: The "loop" part of the restored checkpoint.
            is_restart: True if a submission has started this job to continue its earlier one.
        """
        stored: dict[str, _Fingerprint | None] = json.loads(record.get("data", "{}"))
        if is_restart:
            self._restore_splits(stored)
        sketches = self._sketch_loaders()
        current = self._take_fingerprints(sketches)
        self._fingerprints = dict(current)
        changed_file = self._find_changed_file(stored)
        for name, now in current.items():
            before = stored.get(name, self._comm.broadcast_json(self._read_length(name)))
            if before is None and name in stored:
                self._fingerprints[name] = None
            if before is None or not _are_comparable(before, now):
                continue
            # Ranks with their own parts may have changed places, so any of them may have rank 0's.
            own = sketches.get(name)
            by_rank = self._comm.allgather_json(
                describe_differences(before["sketch"], own) if own else {}
            )
            differences = min(by_rank, key=len)
            now["repeated"] = _list_repeated(before, now, differences)
            cause = f", and {changed_file} has other contents" if changed_file else ""
            self._changes[name] = {
                column: _Change(
                    text + cause,
                    ends_job=not is_restart
                    or bool(cause)
                    or _rules_out_chance(column, before, now),
                )
                for column, text in differences.items()
            }

    def refuse_changes(self) -> None:
        """Refuse the data that `compare` has found to differ, before it is used. Collective.

        This comes later than `track`, since the script may still put its data in place after that.

        Raises:
            DataMismatchError: On all ranks, if the user has not accepted the changed data.
        """
        if any(self._changes.values()):
            self._forget_data_that_script_changes()
        changes, self._changes = self._changes, {}
        for name, by_column in changes.items():
            fingerprint = self._fingerprints[name]
            kept = {LENGTH, *fingerprint["sketch"]["columns"]} if fingerprint else set()
            if found := [change for column, change in by_column.items() if column in kept]:
                self._report(name, max(found, key=lambda change: change.ends_job))

    def checkpoint_entries(self) -> LoopRecord:
        """Return the fingerprints for a checkpoint. Collective."""
        if not self._fingerprints:
            return {}
        self._forget_data_that_script_changes()
        files = self._comm.broadcast_json(self._files.hashes() if self._files else {})
        for fingerprint in filter(None, self._fingerprints.values()):
            fingerprint["files"] = files
        return {"data": json.dumps(self._fingerprints)}

    def _report(self, name: str, change: _Change) -> None:
        text = (
            f"the data of {name} has changed since the checkpoint: {change.text}. The run may "
            "then validate on samples that it has trained on"
        )
        advice = (
            "A script must draw its data and its split from a fixed seed, and sort its sets and "
            "its lists of files"
        )
        if change.ends_job and not self._warnings.is_ignored("dataset"):
            raise DataMismatchError(
                f"{text}. Restore the data, or begin a run in another folder. {advice}. To "
                'continue on the new data, pass ignore_warnings=["dataset"]'
            )
        self._warnings.warn("dataset", f"{text}. {advice}")

    def _restore_splits(self, stored: Mapping[str, _Fingerprint | None]) -> None:
        """Give each loader its earlier samples, in case the script has drawn others. Local."""
        for name, loader in self._loaders.items():
            before = stored.get(name)
            # On another world size, the ranks may have their own parts of one dataset.
            if before and before["split"] and before["layout"][0] == self._comm.size:
                restore_split(loader.data_loader.dataset, before["split"])

    def _find_changed_file(self, stored: Mapping[str, _Fingerprint | None]) -> str:
        """Return the name of an input file that has other contents now, or "". Collective."""
        before = next(filter(None, stored.values()), None)
        name = self._files.find_changed(before["files"]) if self._files and before else ""
        return str(self._comm.broadcast_json(name))

    def _sketch_loaders(self) -> dict[str, DataSketch | None]:
        return {name: sketch_data(loader.data_loader) for name, loader in self._loaders.items()}

    def _take_fingerprints(
        self, sketches: Mapping[str, DataSketch | None]
    ) -> dict[str, _Fingerprint]:
        """Return rank 0's fingerprints, given this rank's sketches. Collective."""
        hashes = {name: zlib.crc32(json.dumps(s).encode()) for name, s in sketches.items()}
        by_rank = self._comm.allgather_json(hashes)
        own = {}
        if self._comm.rank == 0 and any(sketches.values()):
            datasets = {name: loader.data_loader.dataset for name, loader in self._loaders.items()}
            self._files = InputFiles(datasets.values())
            for name, sketch in sketches.items():
                if sketch is None:
                    continue
                is_common = all(other.get(name) == hashes[name] for other in by_rank)
                own[name] = _Fingerprint(
                    sketch=sketch,
                    layout=[self._comm.size, self._loaders[name].wrapped_batch_size],
                    is_common=is_common,
                    split=encode_split(datasets[name]) if is_common else None,
                    repeated=[],
                    files={},
                )
        fingerprints: dict[str, _Fingerprint] = self._comm.broadcast_json(own)
        return fingerprints

    def _read_length(self, name: str) -> _Fingerprint | None:
        """Return a fingerprint with just the length that a loader has saved, if any. Local."""
        loader = self._loaders.get(name)
        sizes = loader.restored_state.get("fingerprint") if loader else None
        if not sizes or not sizes["samples"]:
            return None
        return _Fingerprint(
            sketch=DataSketch(length=sizes["samples"], columns={}),
            layout=[sizes["ranks"], sizes["batch size"]],
            is_common=False,
            split=None,
            repeated=[],
            files={},
        )

    def _forget_data_that_script_changes(self) -> None:
        """Drop the columns that have changed in this job, or all with the length. Collective."""
        fingerprints = {name: each for name, each in self._fingerprints.items() if each}
        sketches = self._comm.broadcast_json(self._sketch_loaders() if self._comm.rank == 0 else {})
        for name, fingerprint in fingerprints.items():
            before, now = fingerprint["sketch"], sketches[name]
            if now is None or now["length"] != before["length"]:
                self._fingerprints[name] = None
                continue
            for column, sketch in list(before["columns"].items()):
                if now["columns"].get(column) != sketch:
                    del before["columns"][column]
                    if column.endswith(".indices"):  # the script chooses its samples as it goes
                        fingerprint["split"] = None


def _are_comparable(before: _Fingerprint, now: _Fingerprint) -> bool:
    """Return False if another world size or batch size may explain a difference."""
    if before["layout"] == now["layout"]:
        return True
    old, new = before["sketch"], now["sketch"]
    has_same_lengths = old["length"] == new["length"] and all(
        column["length"] == new["columns"].get(name, column)["length"]
        for name, column in old["columns"].items()
    )
    return before["is_common"] and now["is_common"] and has_same_lengths


def _list_repeated(
    before: _Fingerprint, now: _Fingerprint, differences: Mapping[str, str]
) -> list[str]:
    """Return the columns that will be alike in every job, because they have been in two."""
    columns = now["sketch"]["columns"]
    # A folder may be listed in another order on the next node.
    if any(column["kind"] == "unsorted files" for column in columns.values()):
        return []
    # A few labels that are numbered in the order of a set often come out alike by chance.
    return [
        name
        for name, column in columns.items()
        if name in before["sketch"]["columns"] and name not in differences
        if column["kind"] != "few values"
    ]


def _rules_out_chance(column: str, before: _Fingerprint, now: _Fingerprint) -> bool:
    """Return True if neither random numbers nor an arbitrary order explain a changed column."""
    if column == LENGTH:
        return False
    old, new = before["sketch"]["columns"][column], now["sketch"]["columns"].get(column)
    if old["kind"] == "names" or column in before["repeated"]:
        return True
    return old["kind"].endswith("files") and new is not None and old["length"] != new["length"]
