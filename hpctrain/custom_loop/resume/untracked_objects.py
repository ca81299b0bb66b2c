"""Finds training state that a script uses but did not give to `track`.

These are schedulers, loss scalers, averaged models, further optimizers with their models, and the
states of DDP's hooks. `found_state.py` saves and restores them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.swa_utils import AveragedModel

from hpctrain import torch_compat
from hpctrain.custom_loop.core.guard import never_raises
from hpctrain.custom_loop.core.multi_optimizer import optimizer_params
from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.custom_loop.model.checkpointed_model import CheckpointedModel
from hpctrain.custom_loop.resume.instance_finder import InstanceFinder
from hpctrain.custom_loop.resume.schedule_rescaling import ScheduleRescaler
from hpctrain.custom_loop.resume.state_adapters import ModuleCheckpointer, StateDictCheckpointer
from hpctrain.custom_loop.resume.variable_search import find_in_variables
from hpctrain.params.dtensor import is_dtensor, local_shard, reshard_fsdp2_parameters
from hpctrain.params.state_serialization import serialize

_CATEGORIES: dict[type, str] = {
    AveragedModel: "average",
    nn.Module: "module",
    Optimizer: "optimizer",
    GradScaler: "scaler",
    LRScheduler: "scheduler",
}
"""In the order of a restore. A "module" is the model of a further optimizer."""
_MAX_SEARCHED_ITEMS = 100
_MAX_SEARCH_DEPTH = 4
"""Nesting depth to which tracked objects are searched, as for a scheduler inside a wrapper."""


class TrackedState(Protocol):
    """The part of `ScriptCheckpointState` that describes what a script has given to `track`."""

    models: Sequence[CheckpointedModel]
    optimizers: list[Optimizer]
    modules: dict[str, nn.Module]
    objects: dict[str, Any]
    loaders: dict[str, PositionTrackingLoader]
    adapters: dict[str, StateDictCheckpointer]
    world_size: int
    gpu: torch.device | None
    rescaler: ScheduleRescaler

    def named_parameters(self) -> dict[str, Tensor]:
        """Return the parameters of all tracked modules."""

    def comm_hook_states(self) -> list[Any]:
        """Return the states of DDP's communication hooks."""


@dataclass(eq=False)
class Found:
    """An object that the script did not give to `track`, and the variables that lead to it."""

    obj: Any
    category: str
    paths: set[str]
    is_only: bool = False
    """True if the script has no other such object of the same class."""

    @property
    def kind(self) -> str:
        """The name of the object's class."""
        return type(self.obj).__name__


class UntrackedObjects:
    """Knows which of a script's objects hold state that no tracked object saves. All local.

    Args:
        state: The objects that the script tracks.
    """

    def __init__(self, state: TrackedState) -> None:
        self._state = state
        self._finder = InstanceFinder(LRScheduler, GradScaler, AveragedModel)
        self.instances: WeakKeyDictionary[Any, None] = WeakKeyDictionary()
        """The untracked schedulers, scalers and averages of the whole process."""
        self.optimizers: WeakKeyDictionary[Optimizer, bool] = WeakKeyDictionary()
        """The further optimizers that have stepped; True if in several iterations of the loop."""
        self._first_steps: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        self._is_state_saved: WeakKeyDictionary[Optimizer, bool] = WeakKeyDictionary()
        self._has_new = False
        self.held: list[Found] = []
        """The objects to save. They are kept alive for a checkpoint after their function's end."""
        self.has_left_loops = False
        """True if the script's functions may have returned, so that `held` must lose nothing."""

    def note_optimizer_step(self, optimizer: Optimizer, step: int) -> None:
        """Note that an optimizer which was not given to `track` has stepped in this step."""
        self._has_new |= optimizer not in self.optimizers
        is_lasting = self._first_steps.setdefault(optimizer, step) != step
        self.optimizers[optimizer] = is_lasting or self.optimizers.get(optimizer, False)

    @never_raises
    def update(self, *, always: bool = False) -> None:
        """Renew `held` if there are new objects, or with `always` if there are any."""
        if new := self._finder.find_new():
            tracked = self.list_tracked_objects()
            untracked = [obj for obj in new if id(obj) not in tracked]
            self.instances.update(dict.fromkeys(untracked))
            self._has_new |= bool(untracked)
        if self._has_new or (always and (self.instances or self.optimizers)):
            self._has_new = False
            candidates = self.search()
            if always:  # on all ranks, which must agree on whether parameters are gathered
                _reshard_modules(candidates)
            self._hold(self._select(candidates))

    def _hold(self, current: list[Found]) -> None:
        paths = {path for found in current for path in found.paths}
        ids = {id(found.obj) for found in current}
        earlier = [f for f in self.held if id(f.obj) not in ids and paths.isdisjoint(f.paths)]
        self.held = current + earlier if self.has_left_loops else current

    def search(self, also: Collection[str] = ()) -> list[Found]:
        """Return all untracked objects in the script's variables that could hold training state.

        Args:
            also: The names of tracked objects that count as untracked.
        """
        tracked = self.list_tracked_objects(without=also)
        reached = find_in_variables(tuple(_CATEGORIES))
        for obj, _ in reached:
            if isinstance(obj, LRScheduler):  # a SequentialLR saves its members
                tracked |= set(map(id, torch_compat.nested_schedulers(obj)[1:]))
        candidates = [
            Found(obj, category, paths)
            for category in _CATEGORIES.values()
            for obj, paths in reached
            if _categorize(obj) == category and (category == "optimizer" or id(obj) not in tracked)
        ]
        candidates = [f for f in candidates if not self._is_given_optimizer(f.obj, also)]
        kinds = [found.kind for found in candidates]
        for found in candidates:
            found.is_only = kinds.count(found.kind) == 1
        return candidates

    def _select(self, candidates: list[Found]) -> list[Found]:
        """Return the candidates that belong to this training."""
        objects = [found.obj for found in candidates]
        schedulers = [obj for obj in objects if isinstance(obj, LRScheduler)]
        # A schedule may begin before its optimizer's first step, as for a late discriminator.
        scheduled = {id(getattr(s, "optimizer", None)) for s in schedulers if count_steps(s) > 0}
        optimizers = [
            obj
            for obj in objects
            if isinstance(obj, Optimizer)
            and (obj in self.optimizers or (id(obj) in scheduled and not obj.state))
            and not self.is_optimizer_saved(obj)
        ]
        saved = set(map(id, self._state.named_parameters().values()))
        further = {id(p) for optimizer in optimizers for p in optimizer_params(optimizer)} - saved
        modules = [
            obj
            for obj in objects
            if _categorize(obj) == "module"
            and not further.isdisjoint(map(id, obj.parameters()))
            and saved.isdisjoint(map(id, obj.parameters()))
        ]
        inner = {id(part) for module in modules for part in list(module.modules())[1:]}
        chosen = [
            *optimizers,
            *(module for module in modules if id(module) not in inner),
            *(s for s in schedulers if self.is_of_training(s, optimizers)),
            *(obj for obj in objects if isinstance(obj, GradScaler) and obj.is_enabled()),
            *(obj for obj in objects if isinstance(obj, AveragedModel)),
        ]
        ids = set(map(id, chosen))
        return [found for found in candidates if id(found.obj) in ids]

    def is_of_training(self, scheduler: Any, further: Iterable[Optimizer] = ()) -> bool:
        """Return True if a scheduler sets the rate of a tracked optimizer or of a `further` one."""
        optimizer = getattr(scheduler, "optimizer", None)
        if optimizer is None:  # a subclass need not call the constructor
            return False
        # The groups are compared, because a wrapper shares them with its inner optimizer.
        groups = getattr(optimizer, "param_groups", ())
        owners = [*self._state.optimizers, *self._state.objects.values(), *further]
        known = {id(group) for owner in owners for group in getattr(owner, "param_groups", ())}
        return not known.isdisjoint(map(id, groups)) or id(optimizer) in self.list_tracked_objects()

    def is_optimizer_saved(self, optimizer: Optimizer) -> bool:
        """Return True if tracked objects, such as a wrapper, hold all of an optimizer's state."""
        adapters = self._state.adapters.values()
        saved = set(map(id, self._state.named_parameters().values()))
        for adapter in adapters:
            groups = getattr(adapter.obj, "param_groups", ())
            saved |= {id(parameter) for group in groups for parameter in group["params"]}
        if not saved.issuperset(map(id, optimizer_params(optimizer))):
            return False
        if not optimizer.state:  # only its learning rate can be lost
            is_scheduled = torch_compat.has_lr_scheduler(optimizer)
            return not is_scheduled or id(optimizer) in self.list_tracked_objects()
        if optimizer not in self._is_state_saved:
            _, tensors = serialize(list(optimizer.state.values()), "", skipped=[])
            others = [a for a in adapters if not isinstance(a, ModuleCheckpointer)]
            states = [a.state_dict() for a in others if a.name not in self._state.loaders]
            _, held = serialize(states, "", objects=True, skipped=[])
            self._is_state_saved[optimizer] = _data_pointers(tensors) <= _data_pointers(held)
        return self._is_state_saved[optimizer]

    def _is_given_optimizer(self, value: Any, without: Collection[str]) -> bool:
        given = [obj for name, obj in self._state.objects.items() if name not in without]
        return any(value is obj for obj in (*self._state.optimizers, *given))

    def find_hook_states(self, also: Collection[str] = ()) -> list[Found]:
        """Return the untracked states of DDP's hooks. `also` is that of `search`."""
        tracked = self.list_tracked_objects(without=also)
        states = enumerate(self._state.comm_hook_states())
        return [Found(s, "hook", {f"hook {n}"}) for n, s in states if id(s) not in tracked]

    def list_tracked_objects(self, without: Collection[str] = ()) -> set[int]:
        """Return the ids of the tracked objects and of all that are nested in them.

        Data sets are not searched.
        """
        state = self._state
        named = state.objects | state.modules
        level = [obj for name, obj in named.items() if name not in without]
        level += [model.optimizer for model in state.models]
        ids: set[int] = set()
        for _ in range(_MAX_SEARCH_DEPTH):
            inner: list[Any] = []
            for value in level:
                ids.add(id(value))
                if isinstance(value, nn.Module):  # its plain attributes are in no `state_dict()`
                    ids.update(map(id, value.modules()))
                elif isinstance(value, Mapping):
                    inner += value.values()
                elif isinstance(value, (list, tuple)):
                    inner += value[:_MAX_SEARCHED_ITEMS]
                elif hasattr(value, "state_dict") or hasattr(value, "__dataclass_fields__"):
                    inner += getattr(value, "__dict__", {}).values()
            level = inner
        return ids | set(map(id, level))


def count_steps(scheduler: Any) -> int:
    """Return a scheduler's step count, which a `ChainedScheduler` leaves to its members."""
    members = torch_compat.nested_schedulers(scheduler)
    return max(getattr(member, "last_epoch", 0) for member in members)


def _reshard_modules(candidates: list[Found]) -> None:
    """Make FSDP2 modules show their optimizer's parameters, which an evaluation has replaced."""
    optimizers = [found.obj for found in candidates if found.category == "optimizer"]
    if any(is_dtensor(p) for optimizer in optimizers for p in optimizer_params(optimizer)):
        for found in candidates:
            if found.category == "module":
                reshard_fsdp2_parameters(found.obj)


def _categorize(value: Any) -> str:
    return next(category for kind, category in _CATEGORIES.items() if isinstance(value, kind))


def _data_pointers(tensors: Iterable[Tensor]) -> set[int]:
    return {local_shard(tensor).data_ptr() for tensor in tensors}
