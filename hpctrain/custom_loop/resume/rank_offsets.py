"""Refuses a resume that would put all ranks at rank 0's place in the data.

    position = rank * batch_size    # the loop advances it, so checkpoints hold it

Another number of ranks gets rank 0's copy of the script's state. That is harmless for sums and best
values, which begin alike on all ranks and only drift apart. An offset is a value that the script
itself has made different before training: a whole number, a list of indices or files, or the state
of a random generator.
"""

from __future__ import annotations

import os
import zlib
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import PurePath
from types import ModuleType
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from hpctrain.custom_loop.core.guard import never_raises
from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.custom_loop.resume.generators import find_generators
from hpctrain.custom_loop.resume.untracked_objects import TrackedState
from hpctrain.custom_loop.resume.variable_search import list_members, list_variables
from hpctrain.data.generators import RNG_TYPES, is_rng
from hpctrain.errors import ConfigError, warn_user
from hpctrain.params.stateful_objects import rng_state_bytes
from hpctrain.runs.checkpoint.manifest import VerifiedCheckpoint
from hpctrain.runs.resume_warnings import ResumeWarnings
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.failure_detection.failure_reports import (
    MIN_NODES_ENV,
    report_need_for_all_nodes,
)

_MAX_DEPTH = 4
_MAX_VALUES = 50_000
_COMPARED_ITEMS = 64
_CLOSED = (
    str,
    float,
    type,
    ModuleType,
    Tensor,
    nn.Module,
    Optimizer,
    DataLoader,
    PositionTrackingLoader,
)
_Values = dict[str, int | str]
"""Whole numbers, and checksums of other values, by the path of their variable."""


class RankOffsetCheck:
    """Finds the offsets among the variables that a restore or the first step changes.

    Collective to create.

    Args:
        comm: The communicator of the training ranks.
        state: The objects that the script tracks.
        checkpoint: The checkpoint from which this job resumes, if any.
        warnings: Ignoring its category "data" turns the check off.
    """

    def __init__(
        self,
        comm: Communicator,
        state: TrackedState,
        checkpoint: VerifiedCheckpoint | None,
        warnings: ResumeWarnings,
    ) -> None:
        self._comm = comm
        self._saved_size = checkpoint.size if checkpoint else comm.size
        self._has_loader = bool(state.loaders)
        self._objects = state.objects
        self._is_active = comm.size > 1 and not warnings.is_ignored("data")
        self._may_shrink = self._is_active and any(comm.allgather_json(MIN_NODES_ENV in os.environ))
        self.awaits_first_step = self._may_shrink and checkpoint is None
        """True while `on_batch` must be called. A resumed job's sums differ before that step."""
        self._initial: _Values | None = None

    @contextmanager
    def watch_restore(self) -> Iterator[None]:
        """Check the restore that the block makes. Collective.

        Raises:
            ConfigError: The restore has given all ranks the same offset.
        """
        saved_size = self._saved_size
        size = self._comm.size
        if not (self._may_shrink or (self._is_active and size != saved_size)):
            yield
            return
        before = self._read_values() or {}
        yield
        offsets = self._find_changed_offsets(before)
        if size == saved_size:
            self._give_up_shrinking(list(offsets))
            self._may_shrink = False  # a second restore would see the sums of the first
        elif copied := [name for name, values in offsets.items() if len(set(values)) == 1]:
            report_need_for_all_nodes()
            raise ConfigError(
                f"{saved_size} rank(s) wrote the checkpoint and {size} have started, but each rank "
                f"has its own {', '.join(copied)}. With rank 0's copy, all ranks would read the "
                f"same data. Resume with {saved_size} rank(s), and submit with --spare, not "
                "--min-nodes. Or keep one position for all ranks, and add the rank's offset where "
                'the data is read. If this selects no data, pass ignore_warnings=["data"]'
            )

    def on_batch(self, step: int) -> None:
        """Compare a new run's variables before and after its first step. Collective."""
        if self._initial is None:
            self._initial = self._read_values() or {}
        elif step:
            self.awaits_first_step = False
            self._give_up_shrinking(list(self._find_changed_offsets(self._initial)))

    def _give_up_shrinking(self, offsets: list[str]) -> None:
        if offsets and self._comm.rank == 0:
            report_need_for_all_nodes()
            warn_user(
                f"--min-nodes has no effect: each rank has its own {', '.join(offsets)}, so the "
                "run cannot resume on fewer ranks. If a node is lost, the job returns to the "
                "queue. To go on without waiting, submit with --spare"
            )

    def _find_changed_offsets(self, before: _Values) -> dict[str, list[Any]]:
        """Return each rank's present value of the offsets that have changed. Collective."""
        now = self._read_values() or {}
        changed = [name for name, value in before.items() if now.get(name, value) != value]
        names = sorted(set().union(*self._comm.allgather_json(changed)))
        old = self._comm.allgather_json([before.get(name) for name in names])
        new = self._comm.allgather_json([now.get(name) for name in names])
        return {
            name: [values[index] for values in new]
            for index, name in enumerate(names)
            if self._are_offsets([values[index] for values in old])
        }

    def _are_offsets(self, by_rank: list[Any]) -> bool:
        if None in by_rank or len(set(by_rank)) == 1:
            return False
        if not self._has_loader:
            return True
        # Beside a tracked loader, only multiples of the rank point to a second source of data.
        stride = by_rank[1]
        is_stride = isinstance(stride, int) and stride > 1
        return is_stride and by_rank == [rank * stride for rank in range(len(by_rank))]

    @never_raises
    def _read_values(self) -> _Values:
        """Return what could be an offset in the script's variables and in their objects."""
        # Another number of ranks seeds generators by rank, unless a `state_dict()` hides them.
        closed = (*_CLOSED, *RNG_TYPES) if self._saved_size == self._comm.size else _CLOSED
        seeded = set(map(id, find_generators(self._objects, None).values()))
        values: _Values = {}
        visited: dict[int, Any] = {}  # holds the objects, so that their ids are not used again
        queue = deque((path, value, 0) for path, value in list_variables())
        while queue and len(visited) + len(values) < _MAX_VALUES:
            path, value, depth = queue.popleft()
            if id(value) in visited or issubclass(type(value), closed):
                continue
            if (summary := _summarize(value)) is not None:
                values[path] = summary
            elif depth < _MAX_DEPTH and not issubclass(type(value), Tensor):
                visited[id(value)] = value
                members = list(list_members(value))
                if self._is_judged_by_state(value) and seeded.isdisjoint(id(m) for _, m in members):
                    members = list(list_members(value.state_dict()))
                queue.extend((f"{path}.{key}", member, depth + 1) for key, member in members)
        return values

    def _is_judged_by_state(self, value: Any) -> bool:
        """Return True for a tracked object that may add the offset when it loads its state.

        Its attributes show that only after a restore from another number of ranks.
        """
        is_tracked = any(value is obj for obj in self._objects.values())
        return is_tracked and hasattr(value, "state_dict") and self._saved_size == self._comm.size


def _summarize(value: Any) -> int | str | None:
    """Return a whole number itself, and a checksum of a sequence of indices or of a generator."""
    kind = type(value)  # `isinstance` would ask a lazy proxy for its `__class__`
    if kind is int or issubclass(kind, np.integer):
        return int(value)
    if kind in (Tensor, np.ndarray) and value.ndim <= 1 and "int" in str(value.dtype):
        items = value.reshape(-1)[:_COMPARED_ITEMS].tolist()
        if len(items) == 1:
            return int(items[0])
        # Unlike an order of samples, the labels of a batch are few or repeat.
        return _checksum(repr(items).encode()) if len(set(items)) == _COMPARED_ITEMS else None
    if kind in (list, tuple, deque) and value:
        items = list(islice(value, _COMPARED_ITEMS))
        if all(issubclass(type(item), (int, np.integer, str, PurePath)) for item in items):
            return _checksum(repr(items).encode())
    if issubclass(kind, RNG_TYPES) and is_rng(value):
        return _checksum(rng_state_bytes(value))
    return None


def _checksum(content: bytes) -> str:
    return hex(zlib.crc32(content))
