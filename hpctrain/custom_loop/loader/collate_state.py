"""Saves and restores the generators of a collate function that runs in the script's process.

In worker processes, whose state is out of reach, `SeededCollate` seeds them for each batch instead.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import count
from types import FunctionType
from typing import Any

from torch.utils.data import DataLoader

from hpctrain.custom_loop.loader.sampler_state import copy_attribute, restore_generator
from hpctrain.data.generators import seed_generator
from hpctrain.data.loading.collate_generators import HeldGenerators, list_members, set_member
from hpctrain.params.stateful_objects import rng_state_bytes

_MAX_AHEAD = 256
"""The most batches that a wrapper or a framework is expected to fetch ahead of the loop."""
_END = object()
_Snapshot = dict[str, dict[str, Any]]
"""The generators and scalars of each object that holds a generator, by the object's path."""


class CollateState:
    """Lets a loader's collate function draw the same numbers after a resume. All methods are local.

    Batches that were fetched ahead are collated again after a resume, so a checkpoint holds the
    state before each of them, and the present state for the batch that follows them.

    Args:
        loader: The script's loader.
        warn: Called with a warning's category and a text about the loader.
    """

    def __init__(self, loader: DataLoader[Any], warn: Callable[[str, str], None]) -> None:
        self._warn = warn
        self._held = HeldGenerators(None if loader.num_workers else loader.collate_fn)
        self._initial = {path: _list_scalars(obj) for path, obj in self._held.holders.items()}
        self._is_used = False
        self._recent: deque[tuple[int, _Snapshot]] = deque(maxlen=_MAX_AHEAD)
        """The state before each of the latest batches of this pass, with the batch's index."""
        self._restored: dict[int, _Snapshot] = {}
        """The states that a resumed pass has yet to apply, by the index of their batch."""

    @property
    def has_generators(self) -> bool:
        """True if a checkpoint has anything to save."""
        return bool(self._held.current() or self._restored)

    def watch(self, batches: Iterable[Any], first: int, start: int) -> Iterator[Any]:
        """Pass on a sampler's batches, and record or restore the state before each is loaded.

        Args:
            batches: The sample indices of each batch.
            first: The index within the pass of the first of `batches`.
            start: The index of the batch at which the pass resumes.
        """
        self._recent.clear()
        iterator = iter(batches)
        for index in count(first):
            if index in self._restored:
                self._restore(self._restored.pop(index))
            before = self._snapshot() if index >= start else {}
            if (batch := next(iterator, _END)) is _END:
                break
            self._recent.append((index, before))
            yield batch
            if index >= start and not self._is_used:  # its first call may have added a generator
                self._is_used = True
                self._held.search()
        self._restored.clear()

    def begin_pass(self) -> None:
        """Keep what the script has drawn since the restore, unless batches are to be repeated."""
        if len(self._restored) == 1:
            self._restored = dict.fromkeys(self._restored, self._snapshot())

    def checkpoint_entries(self, taken: int) -> dict[str, Any]:
        """Return the entry for a loader that has trained on `taken` batches of its pass, if any."""
        self._held.search()
        if not self.has_generators:
            return {}
        ahead = {index: state for index, state in self._recent if index >= taken}
        following = max(ahead, default=taken - 1) + 1
        states = {following: self._snapshot()} | ahead | self._restored
        return {"collate": [(index - taken, states[index]) for index in sorted(states)]}

    def end_pass(self) -> None:
        """Forget the states of a pass that has ended or was left."""
        self._recent.clear()
        self._restored.clear()

    def load(self, state: dict[str, Any], start: int) -> None:
        """Restore a loader's checkpoint, if it has this state, to resume at the batch `start`."""
        self._restored = {start + offset: saved for offset, saved in state.get("collate", ())}
        self._held.search()
        if len(self._restored) == 1:  # at once, since a validation may use the function first
            self._restore(*self._restored.values())

    def branch_off(self, state: dict[str, Any], rank: int) -> None:
        """Give this rank its own stream from a checkpoint of another world size."""
        if "collate" in state:
            _, latest = state["collate"][-1]
            self._restore(latest)
            for rng in self._held.current().values():
                seed_generator(rng, rng_state_bytes(rng) + f"rank {rank}".encode())

    def _snapshot(self) -> _Snapshot:
        snapshot: _Snapshot = {}
        for (path, name), generator in self._held.current().items():
            if path not in snapshot:
                initial = self._initial.get(path, {})
                scalars = _list_scalars(self._held.holders[path]).items()
                changed = {key: value for key, value in scalars if initial.get(key) != value}
                snapshot[path] = {"generators": {}, "scalars": changed, "pid": os.getpid()}
            snapshot[path]["generators"][name] = copy_attribute(generator)
        return snapshot

    def _restore(self, snapshot: _Snapshot) -> None:
        for path, saved in snapshot.items():
            if (holder := self._held.holders.get(path)) is None:
                self._warn(
                    "data",
                    f"has a collate function that lacks {path} so far, so the random generator "
                    "in it starts over. Create it before calling track",
                )
                continue
            members = list_members(holder)
            for name, state in saved["generators"].items():
                generator = restore_generator(members.get(name), state)
                if generator is not members.get(name):
                    set_member(holder, name, generator)
                    # The function must also know that it has created its generator. Those of
                    # Transformers note the process that did.
                    for key, value in saved["scalars"].items():
                        set_member(holder, key, os.getpid() if value == saved["pid"] else value)
                    self._held.search()


def _list_scalars(holder: Any) -> dict[str, Any]:
    """Return an instance's flags and counters. A function's may be variables of the loop."""
    attributes = list_members(holder) if not isinstance(holder, FunctionType) else {}
    return {name: value for name, value in attributes.items() if type(value) in (bool, int)}
