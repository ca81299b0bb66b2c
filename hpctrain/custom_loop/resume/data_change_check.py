"""Refuses to resume a script on other rows than those that its checkpoint was trained on."""

from __future__ import annotations

import json
import random
import zlib
from collections.abc import Mapping
from typing import TypedDict

import numpy as np
import torch

from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.custom_loop.loader.data_sketch import DataSketch, describe_difference, sketch_data
from hpctrain.custom_loop.loader.split_check import refuse_different_splits
from hpctrain.custom_loop.resume.kept_split import encode_split, restore_split
from hpctrain.custom_loop.resume.loop_record import LoopRecord
from hpctrain.errors import DataError
from hpctrain.runs.resume_warnings import ResumeWarnings
from hpctrain.transport.communicator import Communicator

_UNUSED_POSITION = 623
"""A Mersenne Twister that has drawn nothing yet stands at this position, or at the next."""


class _Fingerprint(TypedDict):
    """The data of one tracked loader. The field names are keys in checkpoints."""

    sketch: DataSketch
    """Rank 0's data."""
    layout: list[int | None]
    """The world size and the batch size, by which a script may cut or divide its data."""
    is_common: bool
    """True if all ranks have the same data."""
    split: str | None
    """The result of `encode_split` on a single rank. Several ranks must agree on their split."""
    generators: list[int] | None
    """The result of `_identify_generators`; None once two jobs have built the same data."""


class DataChangeCheck:
    """Compares the data of the tracked loaders with that of the checkpoint.

    A script that changes its data while it runs is not compared from then on. Create this object
    before the random generators are restored.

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
        self._generators = _identify_generators()
        self._fingerprints: dict[str, _Fingerprint | None] = {}
        """Equal on all ranks. None stands for data that the script changes itself."""
        self._changes: dict[str, tuple[str, bool]] = {}
        """How a loader's data differs from the checkpoint's, and whether that ends this job."""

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
        if is_restart and self._comm.size == 1:
            self._restore_unseeded_splits(stored)
        sketches = self._sketch_loaders()
        current = self._take_fingerprints(sketches)
        self._fingerprints = dict(current)
        for name, now in current.items():
            before = stored.get(name, self._comm.broadcast_json(self._read_length(name)))
            if before is None and name in stored:
                self._fingerprints[name] = None
            if before is None or not _are_comparable(before, now):
                continue
            # Ranks with their own parts may have changed places, so any of them may have rank 0's.
            own = sketches.get(name)
            differences = self._comm.allgather_json(
                describe_difference(before["sketch"], own) if own else ""
            )
            if all(differences):
                # A script that builds other data in every job shows that only at a restart, when
                # nobody is there to answer a refusal.
                is_refused = not (is_restart and _may_vary_by_job(before, now))
                self._changes[name] = differences[0], is_refused
            elif before["sketch"]["columns"]:
                now["generators"] = None

    def refuse_changes(self) -> None:
        """Refuse the data that `compare` has found to differ, before it is used. Collective.

        This comes later than `track`, since the script may still put its data in place after that.

        Raises:
            DataError: On all ranks, if the data has changed and the user has not accepted that.
        """
        changes, self._changes = self._changes, {}
        if changes:
            self._forget_data_that_script_changes()
        for name, (difference, is_refused) in changes.items():
            if self._fingerprints[name] is None:
                continue
            text = (
                f"the data of {name} has changed since the checkpoint: {difference}. The run may "
                "then validate on samples that it has trained on"
            )
            if is_refused and not self._warnings.is_ignored("dataset"):
                raise DataError(
                    f"{text}. Restore the data, or begin a run in another folder. A script must "
                    "draw its data and its split from a fixed seed, and sort its lists of files. "
                    'To continue on the new data, pass ignore_warnings=["dataset"]'
                )
            self._warnings.warn(
                "dataset",
                f"{text}. Draw the data and its split from a fixed seed, and sort lists of files",
            )

    def checkpoint_entries(self) -> LoopRecord:
        """Return the fingerprints for a checkpoint. Collective."""
        if not self._fingerprints:
            return {}
        self._forget_data_that_script_changes()
        return {"data": json.dumps(self._fingerprints)}

    def _restore_unseeded_splits(self, stored: Mapping[str, _Fingerprint | None]) -> None:
        """Give each loader its earlier samples, if the script may have drawn others."""
        for name, loader in self._loaders.items():
            before = stored.get(name)
            if before and before["split"] and _is_unseeded(before, self._generators):
                restore_split(loader.data_loader.dataset, before["split"])

    def _sketch_loaders(self) -> dict[str, DataSketch | None]:
        return {name: sketch_data(loader.data_loader) for name, loader in self._loaders.items()}

    def _take_fingerprints(
        self, sketches: Mapping[str, DataSketch | None]
    ) -> dict[str, _Fingerprint]:
        """Return rank 0's fingerprints, given this rank's sketches. Collective."""
        hashes = {name: zlib.crc32(json.dumps(s).encode()) for name, s in sketches.items()}
        by_rank = self._comm.allgather_json(hashes)
        is_alone = self._comm.size == 1
        own = {
            name: _Fingerprint(
                sketch=sketch,
                layout=[self._comm.size, self._loaders[name].wrapped_batch_size],
                is_common=all(other.get(name) == hashes[name] for other in by_rank),
                split=encode_split(self._loaders[name].data_loader.dataset) if is_alone else None,
                generators=self._generators,
            )
            for name, sketch in sketches.items()
            if sketch
        }
        fingerprints: dict[str, _Fingerprint] = self._comm.broadcast_json(own)
        return fingerprints

    def _read_length(self, name: str) -> _Fingerprint | None:
        """Return a fingerprint with just the length that a loader has saved, if any. Local."""
        loader = self._loaders.get(name)
        sizes = loader.restored_state.get("fingerprint") if loader else None
        if not sizes or not sizes["samples"]:
            return None
        return _Fingerprint(
            sketch=DataSketch(length=sizes["samples"], columns={}, has_unsorted_files=False),
            layout=[sizes["ranks"], sizes["batch size"]],
            is_common=False,
            split=None,
            generators=[],
        )

    def _forget_data_that_script_changes(self) -> None:
        """Drop the fingerprint of each loader whose data has changed in this job. Collective."""
        changed = []
        if self._comm.rank == 0:
            changed = [
                name
                for name, fingerprint in self._fingerprints.items()
                if fingerprint
                and fingerprint["sketch"] != sketch_data(self._loaders[name].data_loader)
            ]
        self._fingerprints |= dict.fromkeys(self._comm.broadcast_json(changed))


def _are_comparable(before: _Fingerprint, now: _Fingerprint) -> bool:
    """Return False if another world size or batch size may explain a difference."""
    if before["layout"] == now["layout"]:
        return True
    return before["is_common"] and now["is_common"] and _lengths(before) == _lengths(now)


def _lengths(fingerprint: _Fingerprint) -> list[int]:
    sketch = fingerprint["sketch"]
    return [sketch["length"], *(column["length"] for column in sketch["columns"].values())]


def _may_vary_by_job(before: _Fingerprint, now: _Fingerprint) -> bool:
    """Return True if unseeded random numbers or a folder's order may explain a difference."""
    return _is_unseeded(before, now["generators"]) or before["sketch"]["has_unsorted_files"]


def _is_unseeded(before: _Fingerprint, generators: list[int] | None) -> bool:
    return before["generators"] not in (None, generators)


def _identify_generators() -> list[int]:
    """Return numbers that differ between two jobs if the script uses unseeded global generators."""
    _, (*python_words, python_position), _ = random.getstate()
    numpy_state = np.random.get_state(legacy=False)["state"]  # noqa: NPY002
    twisters = [(python_words, python_position)]
    if "pos" in numpy_state:  # a script may have installed another kind of generator
        twisters.append((numpy_state["key"], numpy_state["pos"]))
    used = [int(words[-1]) if position < _UNUSED_POSITION else 0 for words, position in twisters]
    return [torch.initial_seed(), *used]
