"""Refuses to resume a script on other rows than those that its checkpoint was trained on.

An unseeded script builds the same data in every job (`core/first_draws.py`), so a difference is
refused at a restart too, unless it cannot mix up training and validation samples.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping
from typing import TypedDict

from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.custom_loop.loader.data_sketch import (
    LENGTH,
    DataSketch,
    describe_differences,
    hash_listed_files,
    sketch_data,
)
from hpctrain.custom_loop.loader.split_check import refuse_different_splits
from hpctrain.custom_loop.resume.kept_split import restore_split
from hpctrain.custom_loop.resume.loop_record import LoopRecord
from hpctrain.errors import DataMismatchError
from hpctrain.migrations.scripts import may_draw_data_in_each_job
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
    listed_files: int | None
    """The result of `hash_listed_files`."""
    split: str | None
    """The samples of an old run's unseeded `Subset`; see `restore_split`."""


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
        self._fingerprints: dict[str, _Fingerprint | None] = {}
        """Equal on all ranks. None stands for data that the script changes itself."""
        self._changes: dict[str, dict[str, str]] = {}
        """The changes that `compare` has found, by loader and column."""
        self._harmless: set[str] = set()
        """The loaders whose changes cannot bring validation samples into the training."""

    def begin_run(self) -> None:
        """Check how a new run's ranks have split the data, and take its fingerprints. Collective.

        Raises:
            UsageError: On all ranks, if their splits differ.
        """
        self._refuse_different_splits()
        self._fingerprints = dict(self._take_fingerprints(self._sketch_loaders()))

    def compare(self, record: LoopRecord, *, is_restart: bool) -> None:
        """Take this job's fingerprints, and compare them with those in `record`. Collective.

        Args:
            record: The "loop" part of the restored checkpoint.
            is_restart: True if a submission has started this job to continue its earlier one.
        """
        stored: dict[str, _Fingerprint | None] = json.loads(record.get("data", "{}"))
        restored = self._restore_splits(stored) if is_restart else {}
        sketches = self._sketch_loaders()
        current = self._take_fingerprints(sketches)
        self._fingerprints = dict(current)
        for name, now in current.items():
            before = stored.get(name, self._comm.broadcast_json(self._read_length(name)))
            if before is None and name in stored:
                self._fingerprints[name] = None
            if before is None:
                continue
            if before["is_common"] and not now["is_common"]:  # as after a job on a single rank
                self._refuse_different_splits()
            if not _are_comparable(before, now):
                continue
            # Ranks with their own parts may have changed places, so any of them may have rank 0's.
            own = sketches.get(name)
            by_rank = self._comm.allgather_json(
                describe_differences(before["sketch"], own) if own else {}
            )
            self._changes[name] = min(by_rank, key=len)
            now["split"] = restored.get(name)
            files = now["listed_files"]
            has_same_samples = name in restored or (files and files == before.get("listed_files"))
            if has_same_samples or (is_restart and may_draw_data_in_each_job(before)):
                self._harmless.add(name)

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
                self._report(name, found[0])

    def checkpoint_entries(self) -> LoopRecord:
        """Return the fingerprints for a checkpoint. Collective."""
        if not self._fingerprints:
            return {}
        self._forget_data_that_script_changes()
        return {"data": json.dumps(self._fingerprints)}

    def _refuse_different_splits(self) -> None:
        if not self._warnings.is_ignored("dataset"):
            refuse_different_splits(self._loaders, self._comm)

    def _report(self, name: str, change: str) -> None:
        text = f"the data of {name} has changed since the checkpoint: {change}"
        if name in self._harmless or self._warnings.is_ignored("dataset"):
            self._warnings.warn(
                "dataset", f"{text}. The interrupted epoch may repeat some samples and miss others"
            )
            return
        raise DataMismatchError(
            f"{text}. The run could then validate on samples that it has trained on. Restore the "
            "data, or begin a run in another folder. If the script splits without a seed, start it "
            "with `hpctrain run --out` and this run's folder, which repeats its first draws. A "
            "seed from the clock, or an unsorted set or list of files, cannot be repeated. To "
            'continue on the new data, pass ignore_warnings=["dataset"]'
        )

    def _restore_splits(self, stored: Mapping[str, _Fingerprint | None]) -> dict[str, str]:
        """Give loaders their stored splits, and return those that were needed. Collective."""
        restored = {}
        for name, loader in self._loaders.items():
            before = stored.get(name)
            # On another world size, the ranks may have their own parts of one dataset.
            split = before["split"] if before and before["layout"][0] == self._comm.size else None
            if split and restore_split(loader.data_loader.dataset, split):
                restored[name] = split
        return dict(self._comm.broadcast_json(restored))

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
            for name, sketch in sketches.items():
                if sketch is None:
                    continue
                is_common = all(other.get(name) == hashes[name] for other in by_rank)
                own[name] = _Fingerprint(
                    sketch=sketch,
                    layout=[self._comm.size, self._loaders[name].wrapped_batch_size],
                    is_common=is_common,
                    listed_files=hash_listed_files(self._loaders[name].data_loader, sketch),
                    split=None,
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
            listed_files=None,
            split=None,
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
