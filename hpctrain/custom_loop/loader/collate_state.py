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
from hpctrain.data.generators import RNG_KINDS, seed_generator
from hpctrain.data.loading.collate_generators import (
    CollateWrapper,
    HeldGenerators,
    is_library_function,
    list_members,
    set_member,
)
from hpctrain.data.loading.per_sample_seeding import WorkerCollate
from hpctrain.params.stateful_objects import rng_state_bytes

_MAX_AHEAD = 256
"""The most batches that a wrapper or a framework is expected to fetch ahead of the loop."""
_END = object()
_Snapshot = list[dict[str, Any]]
"""For each generator: its place, its state, and the changed scalars of the object that holds it."""


class CollateState:
    """Lets a loader's collate function draw the same numbers after a resume. All methods are local.

    Only the generators from which the function has drawn are saved. Others that it can reach belong
    to the dataset, the sampler or the loop.

    Batches that were fetched ahead are collated again after a resume, so a checkpoint holds the
    state before each of them, and the present state for the batch that follows them.

    Args:
        loader: The script's loader.
        warn: Called with a warning's category and a text about the loader.
    """

    def __init__(self, loader: DataLoader[Any], warn: Callable[[str, str], None]) -> None:
        self._warn = warn
        self.tracked: list[Any] = []
        """The generators that the script has given to `track`, which saves them itself."""
        self._held = HeldGenerators(loader.collate_fn)
        self._initial = {path: _list_scalars(obj) for path, obj in self._held.holders.items()}
        self._was_called = False
        self._drawn: set[tuple[str, str]] = set()
        """The places of the generators from which the function has drawn."""
        self._recent: deque[tuple[int, _Snapshot]] = deque(maxlen=_MAX_AHEAD)
        """The state before each of the latest batches of this pass, with the batch's index."""
        self._restored: dict[int, _Snapshot] = {}
        """The states that a resumed pass has yet to apply, by the index of their batch."""
        self._loaded: _Snapshot = []
        """The checkpoint's state, until the first pass after the resume begins."""
        self._is_loaded_applied = False
        self._new_rank: int | None = None
        """This process's rank, if the checkpoint is of another world size."""

    @property
    def has_generators(self) -> bool:
        """True if a checkpoint has anything to save."""
        return bool(self._drawn)

    def wrap(self, loader: DataLoader[Any]) -> Callable[[Any], Any]:
        """Return what the loader's iterators must call in place of its collate function."""
        collate = loader.collate_fn
        if is_library_function(collate):
            return collate
        return WorkerCollate(collate) if loader.num_workers else _ObservedCollate(collate, self)

    def observe_call(self, collate: Callable[[Any], Any], items: Any) -> Any:
        """Collate a batch, and note the generators from which that has drawn."""
        if self._was_called and len(self._held.places) == len(self._drawn):
            return collate(items)
        before = self._read_undrawn()
        batch = collate(items)
        if not self._was_called:
            self._was_called = True
            self._held.search()  # the first call may have created a generator
        after = self._read_undrawn()
        self._drawn |= {place for place, state in after.items() if state != before.get(place)}
        return batch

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
                self._apply(self._restored.pop(index))
            may_draw = self._held.places and (self._was_called or self._drawn)
            before = self._snapshot() if may_draw and index >= start else []
            if (batch := next(iterator, _END)) is _END:
                break
            self._recent.append((index, before))
            yield batch
        self._restored.clear()

    def begin_pass(self) -> None:
        """Note the state to continue from, once a resumed pass has repeated its batches."""
        if not self._is_loaded_applied:
            self.restore()
        self._loaded = []
        if list(self._restored) == [0]:  # nothing is repeated
            self._restored.clear()
        elif self._restored:  # the script may have drawn since `restore`
            self._restored[max(self._restored)] = self._keep_drawn(self._snapshot())

    def end_pass(self) -> None:
        """Forget the states of a pass that has ended or was left."""
        self._recent.clear()
        self._restored.clear()

    def checkpoint_entries(self, taken: int) -> dict[str, Any]:
        """Return the entry for a loader that has trained on `taken` batches of its pass, if any."""
        if self._was_called:
            self._held.search()
        if not self._drawn:
            return {}
        states = {i: state for i, state in self._recent if i >= taken} | self._restored
        following = max(self._restored, default=max(states, default=taken - 1) + 1)
        if self._loaded and not self._is_loaded_applied:
            states[following] = self._loaded
        elif self._loaded or not self._restored:  # else batches are being repeated
            states[following] = self._snapshot()
        saved = [(index - taken, self._keep_drawn(states[index])) for index in sorted(states)]
        # A resume that repeats the run's first batch needs the generators as the script makes them.
        return {"collate": saved} if saved[0][1] else {}

    def load(self, state: dict[str, Any], start: int) -> None:
        """Take this state from a loader's checkpoint, if it has one, to resume at batch `start`."""
        self._restored = {start + offset: saved for offset, saved in state.get("collate", ())}
        self._loaded = self._restored[max(self._restored)] if self._restored else []
        self._drawn = {(entry["path"], entry["name"]) for entry in self._loaded}

    def load_for_new_world_size(self, state: dict[str, Any], rank: int) -> None:
        """Take rank 0's state from a checkpoint, from which `restore` derives new streams."""
        self.load(state, 0)
        self._restored.clear()
        self._new_rank = rank

    def restore(self) -> None:
        """Restore the generators, once the script has reached the place of the checkpoint.

        The code before it, such as a split of the data, thus draws what it drew in the first job.
        """
        if not self._loaded:
            return
        self._is_loaded_applied = True
        self._held.search()
        own = {place: rng_state_bytes(rng) for place, rng in self._find_generators().items()}
        self._apply(self._loaded)
        if self._new_rank is not None:
            for place, rng in self._find_generators().items():
                if place in self._drawn:
                    # A generator that the script has seeded alike on all ranks must stay so.
                    key = own.get(place, f"rank {self._new_rank}".encode())
                    seed_generator(rng, rng_state_bytes(rng) + key)

    def _find_generators(self) -> dict[tuple[str, str], Any]:
        found = self._held.current().items()
        return {place: rng for place, rng in found if all(rng is not t for t in self.tracked)}

    def _read_undrawn(self) -> dict[tuple[str, str], bytes]:
        found = self._find_generators().items()
        return {place: rng_state_bytes(rng) for place, rng in found if place not in self._drawn}

    def _keep_drawn(self, snapshot: _Snapshot) -> _Snapshot:
        return [entry for entry in snapshot if (entry["path"], entry["name"]) in self._drawn]

    def _snapshot(self) -> _Snapshot:
        snapshot = []
        for (path, name), rng in self._find_generators().items():
            initial = self._initial.get(path, {})
            scalars = _list_scalars(self._held.holders[path]).items()
            changed = {key: value for key, value in scalars if initial.get(key) != value}
            entry = {"path": path, "name": name, "state": copy_attribute(rng)}
            snapshot.append(entry | {"scalars": changed, "pid": os.getpid()})
        return snapshot

    def _apply(self, snapshot: _Snapshot) -> None:
        for entry in snapshot:
            path, name, state = entry["path"], entry["name"], entry["state"]
            holder = self._held.holders.get(path)
            present = list_members(holder).get(name)
            (kind,) = state
            if isinstance(present, RNG_KINDS[kind]):
                restore_generator(present, state)
            elif present is None and not isinstance(holder, list | tuple | None):
                set_member(holder, name, restore_generator(None, state))
                # The function must also know that it has created its generator. Those of
                # Transformers note the process that did.
                for key, value in entry["scalars"].items():
                    set_member(holder, key, os.getpid() if value == entry["pid"] else value)
                self._held.search()
            else:
                self._warn(
                    "data",
                    f"has a collate function that lacks the random generator {path}.{name} so "
                    "far, which therefore starts over. Create it before calling track",
                )


class _ObservedCollate(CollateWrapper):
    """The `collate_fn` of a loader without workers, whose calls `CollateState` observes."""

    def __init__(self, collate: Callable[[Any], Any], state: CollateState) -> None:
        super().__init__(collate)
        self._state = state

    def __call__(self, items: Any) -> Any:
        return self._state.observe_call(self._collate, items)


def _list_scalars(holder: Any) -> dict[str, Any]:
    """Return an instance's flags and counters. A function's may be variables of the loop."""
    attributes = list_members(holder) if not isinstance(holder, FunctionType) else {}
    return {name: value for name, value in attributes.items() if type(value) in (bool, int)}
