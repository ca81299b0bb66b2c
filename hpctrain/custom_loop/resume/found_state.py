"""Saves and restores the objects that `untracked_objects.py` finds.

A resumed job recognizes each object by its class and by the variables that lead to it. All of them
share one component of the checkpoint, so the ranks may have different objects, such as an average
on rank 0 alone, or their own shards. Another world size gets the unsharded objects of rank 0.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, TypedDict
from weakref import WeakSet, WeakValueDictionary

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from hpctrain import torch_compat
from hpctrain.custom_loop.core.guard import never_raises
from hpctrain.custom_loop.core.multi_optimizer import optimizer_params
from hpctrain.custom_loop.resume import state_adapters
from hpctrain.custom_loop.resume.declared_schedule import DeclaredSchedule
from hpctrain.custom_loop.resume.optimizer_state import OptimizerCheckpointer
from hpctrain.custom_loop.resume.schedule_mover import ScheduleMover
from hpctrain.custom_loop.resume.untracked_objects import (
    Found,
    TrackedState,
    UntrackedObjects,
    count_steps,
)
from hpctrain.errors import UsageError
from hpctrain.params.dtensor import is_dtensor
from hpctrain.params.state_serialization import deserialize
from hpctrain.state import CONTENT, Placed, State, strip_wrapper_prefixes

FOUND = "found.objects"
"""The name of the component, which is optional in a checkpoint."""
_of_closed_runs: WeakValueDictionary[int, Any] = WeakValueDictionary()
"""The objects of the script's earlier trainings, such as the previous fold, by their id."""


class _Entry(TypedDict):
    """Describes a saved object. The field names are keys in checkpoints."""

    category: str
    kind: str
    paths: list[str]
    is_only: bool
    is_lasting: bool
    """False for an object that the script may create anew in each step."""
    steps: float
    """A scheduler's step count."""
    is_computed: bool
    """True for a scheduler to whose `step` the script passes the epoch."""
    sharded_over: int | None
    """The world size, if each rank has saved only its shard."""


@dataclass(eq=False)
class Unrestored:
    """The saved state of an object that a resume could not restore, and the reason."""

    entry: _Entry
    part: State
    reason: str


class FoundState:
    """Checkpoints a script's untracked objects as if it had given them to `track`.

    An object that cannot be saved or restored is listed for a warning, and never ends the job.
    Every method is local.

    Args:
        state: The objects that the script tracks.
    """

    def __init__(self, state: TrackedState) -> None:
        self._state = state
        self.untracked = UntrackedObjects(state)
        self.hooks: list[Found] = []
        """The states of DDP's hooks that are saved."""
        self.computed: WeakSet[Any] = WeakSet()
        """The schedulers whose last `step` was given the epoch."""
        self.unsaved: list[tuple[Found, str]] = []
        """The objects that the last checkpoint had to leave out, each with the reason."""
        self.unrestored: list[Unrestored] = []
        """What the last restore has missed."""
        self.awaited: list[Unrestored] = []
        """The averages that the script has yet to create. Later checkpoints keep their state."""
        self._stored = State()
        self._added: Collection[str] = ()
        self._movers: dict[Any, ScheduleMover] = {}
        self._loaded: WeakSet[Any] = WeakSet()
        """The schedulers that this job has restored."""

    @never_raises
    def adopt_hook_states(self, restorable: Collection[Any]) -> None:
        """Save the untracked ones among these states of DDP's hooks, if that is possible."""
        weights = {p.data_ptr() for p in self._state.named_parameters().values()}
        for found in self.untracked.find_hook_states():
            if any(found.obj is state for state in restorable):
                try:
                    tensors = self._build_adapter(found, {}).state().tensors.values()
                except UsageError:
                    continue
                # A restore would replace the hook's references to the parameters with copies.
                if weights.isdisjoint(placed.tensor.data_ptr() for placed in tensors):
                    self.hooks.append(found)

    def state(self) -> State:
        """Return the state of all objects that the script's variables lead to now."""
        self.untracked.update(always=True)
        objects = dict(enumerate(filter(_has_begun, [*self.hooks, *self.untracked.held])))
        parts: dict[str, State] = {}
        entries: dict[int, _Entry] = {}
        self.unsaved = []
        for number, found in objects.items():
            try:
                part = self._build_adapter(found, objects).state()
                entry = self._describe(found, part)
            except Exception as error:  # the script has not asked for this `state_dict()`
                self.unsaved.append((found, str(error)))
                continue
            parts[str(number)] = part
            entries[number] = entry
        for number, item in enumerate(self.awaited, len(objects)):
            parts[str(number)] = item.part
            entries[number] = item.entry
        state = State.nested(parts)
        # Only replicated tensors may be missing on some ranks. Differences are saved by rank.
        state.tensors = {name: Placed(placed.tensor) for name, placed in state.tensors.items()}
        state.counters[CONTENT] = json.dumps(entries)
        return state

    def _describe(self, found: Found, part: State) -> _Entry:
        is_scheduler = found.category == "scheduler"
        is_lasting = found.category != "module"  # its optimizer stands for it
        if found.category in ("optimizer", "scheduler"):
            optimizer = found.obj.optimizer if is_scheduler else found.obj
            is_lasting = self.untracked.optimizers.get(optimizer, True)
        is_zero = hasattr(found.obj, "consolidate_state_dict")
        is_sharded = is_zero or any(placed.pieces for placed in part.tensors.values())
        return _Entry(
            category=found.category,
            kind=found.kind,
            paths=sorted(found.paths),
            is_only=found.is_only,
            is_lasting=is_lasting,
            steps=float(count_steps(found.obj)) if is_scheduler else 0,
            is_computed=is_scheduler and found.obj in self.computed,
            sharded_over=self._state.world_size if is_sharded else None,
        )

    @never_raises
    def begin_resume(self, added: Collection[str]) -> None:
        """Note the schedules as the script has declared them, before anything is restored.

        Args:
            added: The names of tracked objects that the checkpoint lacks, and may hold as found.
        """
        self._added = added
        for found in self.untracked.held:
            if found.category == "scheduler":
                self._find_mover(found)

    @never_raises
    def note_schedules(self) -> None:
        """Record the settings of new schedulers, before the loop can change them."""
        for found in self.untracked.held:
            if found.category == "scheduler" and count_steps(found.obj) <= 1:
                schedule = DeclaredSchedule(min(found.paths, key=len), found.obj)
                self._state.rescaler.history.note(schedule.label, schedule.settings)

    def restore(self, stored: State, *, at_batch: bool) -> None:
        """Restore the objects that exist by now, after the tracked ones.

        Args:
            stored: The component of the checkpoint.
            at_batch: False inside `track`. Schedulers then stay as they are, because a script
                with its own resume code may yet step them to their position.
        """
        self._stored = stored
        self._restore(is_inside_track=not at_batch, is_final=at_batch)

    def restore_before_loop(self) -> None:
        """Restore the objects that were created after `track`, for an epoch's first lines."""
        self._restore(is_inside_track=False, is_final=False)

    def end_resume(self) -> None:
        """Free the checkpoint's tensors."""
        self._stored = State()
        self._movers.clear()
        self.unrestored = []

    def _restore(self, *, is_inside_track: bool, is_final: bool) -> None:
        entries: dict[str, _Entry] = json.loads(str(self._stored.counters.get(CONTENT, "{}")))
        if not entries:
            return
        candidates = self._find_candidates() or []
        if is_inside_track:
            # Inside `track`, a variable that the next lines assign still has its earlier object.
            candidates = [found for found in candidates if id(found.obj) not in _of_closed_runs]
        objects = _match(entries, candidates, by_class=is_final)
        self.unrestored = []
        self.awaited = []
        movers: list[ScheduleMover] = []
        for key, entry in entries.items():
            found = objects.get(int(key))
            reason = "the script had not created it by its first batch"
            try:
                if entry["sharded_over"] not in (None, self._state.world_size):
                    reason = "it is sharded, and the world size has changed"
                elif found is not None:
                    if found.category != "scheduler":
                        self._load(found, self._stored.below(key), objects)
                    elif not is_inside_track:
                        movers += self._load_scheduler(found, self._stored.below(key), entry)
                    continue
            except Exception as error:  # the script may have been edited
                reason = f"it no longer fits its saved state ({str(error).rstrip('.')})"
            if entry["is_lasting"]:
                self.unrestored.append(Unrestored(entry, self._stored.below(key), reason))
        # A move also changes the optimizer, so it must follow a restore of the optimizer.
        if is_final:
            for mover in movers:
                mover.move()
        self.untracked.update(always=True)

    @never_raises
    def _find_candidates(self) -> list[Found]:
        return self.untracked.find_hook_states(self._added) + self.untracked.search(self._added)

    def restore_awaited(self, average: nn.Module) -> None:
        """Restore an average before its first update, if it is one of the awaited ones."""
        candidates = [found for found in self.untracked.search() if found.obj is average]
        entries = {str(number): item.entry for number, item in enumerate(self.awaited)}
        for number, found in _match(entries, candidates, by_class=False).items():
            self._load(found, self.awaited.pop(number).part, {})

    def _load(self, found: Found, part: State, objects: Mapping[int, Found]) -> None:
        adapter = self._build_adapter(found, objects)
        if found.category != "optimizer":
            adapter.load_state(part)
            return
        with _keeping_containers(found.obj):
            adapter.load_state(part)
        torch_compat.mark_optimizer_stepped(found.obj)
        # It must be in the next checkpoint, even if it does not step before.
        self.untracked.optimizers.setdefault(found.obj, True)

    def _load_scheduler(self, found: Found, part: State, entry: _Entry) -> list[ScheduleMover]:
        """Restore a scheduler, and return its mover if it may have to be adapted."""
        scheduler = found.obj
        if scheduler not in self._loaded and self._is_placed_by_script(scheduler, entry):
            return []
        self._loaded.add(scheduler)
        if entry["is_computed"]:
            self.computed.add(scheduler)
        if entry["is_computed"] and self._state.rescaler.is_resized:  # the script converts its step
            tensors = [part.tensors[str(index)].tensor for index in range(len(part.tensors))]
            saved = deserialize(str(part.counters[CONTENT]), tensors)
            progress = saved.keys() & torch_compat.SCHEDULE_PROGRESS
            vars(scheduler).update({key: saved[key] for key in progress})
            return []
        mover = self._find_mover(found)
        self._build_adapter(found, {}).load_state(part)
        is_tracked = any(scheduler is obj for obj in self._state.objects.values())
        return [] if is_tracked else [mover]

    def _is_placed_by_script(self, scheduler: Any, entry: _Entry) -> bool:
        """Return True if the script's own resume code has brought a scheduler to its step."""
        steps = count_steps(scheduler)
        # The repeated start of an epoch may have made one step.
        if steps <= 1 or isinstance(scheduler, ReduceLROnPlateau):
            return False
        return steps == entry["steps"] or self._state.rescaler.is_resized

    def _find_mover(self, found: Found) -> ScheduleMover:
        if found.obj not in self._movers:
            name = min(found.paths, key=len)
            self._movers[found.obj] = self._state.rescaler.create_mover({name: found.obj})
        return self._movers[found.obj]

    def _build_adapter(
        self, found: Found, objects: Mapping[int, Found]
    ) -> state_adapters.StateDictCheckpointer:
        """Return the helper that saves an object. `objects` has all of them, by their number."""
        value = found.obj
        state = self._state
        if found.category in ("average", "module"):
            return state_adapters.ModuleCheckpointer(found.kind, value)
        if found.category == "optimizer":
            named: dict[str, Tensor] = state.named_parameters()
            for number, other in objects.items():
                if other.category == "module":
                    for name, parameter in other.obj.named_parameters():
                        named[f"found.{number}/{strip_wrapper_prefixes(name)}"] = parameter
            sharded = list(filter(is_dtensor, optimizer_params(value)))
            if not set(map(id, named.values())).issuperset(map(id, sharded)):
                raise UsageError("no variable leads to the sharded model that it trains")
            return OptimizerCheckpointer(found.kind, value, sharded, state.gpu, lambda: named)
        if isinstance(value, dict):
            value = state_adapters.DictAsStateful(value)
        elif not hasattr(value, "load_state_dict"):
            value = state_adapters.AttributesAsStateful(value)
        return state_adapters.StateDictCheckpointer(found.kind, value, gpu=state.gpu)

    def close(self) -> None:
        """Release the script's objects."""
        self.end_resume()
        _of_closed_runs.update({id(found.obj): found.obj for found in self.untracked.held})
        self.untracked.held = []
        self.awaited = []
        self.unsaved = []


def _has_begun(found: Found) -> bool:
    """Return False for an average that has not been updated, and so is only a copy of a model."""
    return found.category != "average" or bool(found.obj.n_averaged)


def _match(
    entries: Mapping[str, _Entry], candidates: list[Found], *, by_class: bool
) -> dict[int, Found]:
    """Return the object that each entry describes beyond doubt, by the entry's number.

    With `by_class`, the only object of a class matches even if its variable was renamed.
    """
    matches: dict[int, Found] = {}
    # A variable that has moved on, as in `current = main`, points to two objects at first.
    for _ in range(2):
        for key, entry in entries.items():
            alike = [f for f in candidates if f.kind == entry["kind"] and f not in matches.values()]
            fitting = [found for found in alike if not found.paths.isdisjoint(entry["paths"])]
            if by_class and entry["is_only"] and not fitting:
                fitting = [found for found in alike if found.is_only]
            if len(fitting) == 1 and int(key) not in matches:
                matches[int(key)] = fitting[0]
    return matches


@contextmanager
def _keeping_containers(optimizer: Optimizer) -> Iterator[None]:
    """Put what an optimizer loads into its present containers, which a wrapper may share."""
    groups = optimizer.param_groups
    state = optimizer.state
    yield
    for group, loaded in zip(groups, optimizer.param_groups, strict=True):
        group.update(loaded)
    loaded_state = dict(optimizer.state)
    state.clear()
    state.update(loaded_state)
    optimizer.param_groups = groups
    optimizer.state = state
