"""Warn about training state that the script uses but did not give to `track`.

torch has a hook for an optimizer's step, but none for that of a scheduler or a `GradScaler`. Their
`step` is therefore wrapped, but only if the process has such an object that is not saved.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.nn.modules.module import register_module_buffer_registration_hook
from torch.optim import Optimizer, lr_scheduler, swa_utils

from hpctrain.compat import torch_compat
from hpctrain.custom_loop.checks.guard import never_raises
from hpctrain.custom_loop.checks.instance_finder import InstanceFinder
from hpctrain.custom_loop.core.method_patches import observe_method
from hpctrain.custom_loop.resume.script_state import ScriptCheckpointState
from hpctrain.custom_loop.resume.state_adapters import ModuleCheckpointer
from hpctrain.params.dtensor import local_shard
from hpctrain.params.state_serialization import serialize
from hpctrain.runs.resume_warnings import ResumeWarnings

_MAX_SEARCHED_ITEMS = 100
_MAX_SEARCH_DEPTH = 4
"""Nesting depth to which tracked objects are searched, as for a scheduler inside a wrapper."""


class UnsavedStateChecker:
    """Warns about schedulers, scalers, optimizers and EMA models missing from checkpoints.

    Each warning names the argument to add to `track`. Every method is local.

    Args:
        state: The objects that the script tracks.
        warnings: Receives the warnings.
    """

    def __init__(self, state: ScriptCheckpointState, warnings: ResumeWarnings) -> None:
        self._state = state
        self._warn = warnings.warn
        self._thread = threading.get_ident()
        self._checked: WeakSet[Any] = WeakSet()
        self._first_steps: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        self._scheduler_checked: WeakSet[Optimizer] = WeakSet()
        """The optimizers whose scheduler has already been checked."""
        self.ignored_categories: set[str] = set()
        """Categories of state that a framework callback saves in its own way."""
        self._patches = ExitStack()
        self._watched: set[type] = set()
        self._finder = InstanceFinder(lr_scheduler.LRScheduler, GradScaler)
        self._watch_unsaved_objects()
        self._patches.enter_context(register_module_buffer_registration_hook(self._on_buffer_set))

    def close(self) -> None:
        """Stop watching for schedulers, scalers and EMA models that checkpoints would miss."""
        self._patches.close()

    def check_new_objects(self) -> None:
        """Look for schedulers and scalers that the script has created since the last call."""
        for scheduler in filter(_is_scheduler, self._watch_unsaved_objects() or ()):
            # A scheduler's constructor has already made its first step.
            self.on_scheduler_step(scheduler)

    @never_raises
    def _watch_unsaved_objects(self) -> list[Any]:
        """Watch the steps of new schedulers and scalers that are not saved, and return these."""
        unsaved = [obj for obj in self._finder.find_new() if not self._is_saved(obj)]
        for obj in unsaved:
            if isinstance(obj, GradScaler):
                self._watch_step(GradScaler, self.on_grad_scaler_step)
            elif getattr(obj, "optimizer", None) in self._state.optimizers:
                # The arguments of `step` have a known meaning only in torch's own classes.
                kind = next(k for k in type(obj).__mro__ if k.__module__ == lr_scheduler.__name__)
                self._watch_step(kind, self.on_scheduler_step)
        return unsaved

    def _on_buffer_set(self, module: nn.Module, name: str, _: Tensor | None) -> None:
        """Notice the update of an `AveragedModel`, which ends with `self.n_averaged += 1`."""
        if name != "n_averaged" or torch.compiler.is_compiling():
            return
        # The constructor sets the buffer too, but the attribute does not exist yet at that time.
        is_update = isinstance(module, swa_utils.AveragedModel) and hasattr(module, name)
        if is_update and threading.get_ident() == self._thread:
            self.on_averaged_model_update(module)

    def _watch_step(self, cls: type, notify: Callable[..., None]) -> None:
        """Call `notify` with the arguments of each call of `cls.step` from this thread."""
        if cls in self._watched:
            return
        self._watched.add(cls)

        def observer(method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            if threading.get_ident() == self._thread:
                notify(*args, **kwargs)
            return method(*args, **kwargs)

        self._patches.enter_context(observe_method(cls, "step", observer))

    @never_raises
    def warn_of_unsaved_lr_and_hooks(self) -> None:
        """Warn about learning rate schedulers and DDP hook states that checkpoints would miss.

        It is called after the first optimizer step, and also finds schedulers that step once per
        epoch.
        """
        self.check_new_objects()
        reachable = _nested_stateful_objects(self._state.objects.values())
        schedulers = [obj for obj in reachable.values() if hasattr(obj, "optimizer")]
        for optimizer in self._state.optimizers:
            # Scripts that compute the learning rate themselves set initial_lr too.
            has_initial_lr = any("initial_lr" in group for group in optimizer.param_groups)
            has_scheduler = torch_compat.has_lr_scheduler(optimizer) and has_initial_lr
            scheduled = (_nested_stateful_objects([s.optimizer]) for s in schedulers)
            is_tracked = any(id(optimizer) in objects for objects in scheduled)
            if has_scheduler and not is_tracked and optimizer not in self._scheduler_checked:
                self._warn_untracked_scheduler("a learning rate scheduler", optimizer)
        for state in self._state.comm_hook_states():
            if id(state) not in reachable:
                subject = f"the {type(state).__name__} of DDP's communication hook"
                text = f"{subject} is not saved, so it starts afresh after a resume"
                self._warn_unsaved("hook", text, "hook=state")

    @never_raises
    def on_scheduler_step(self, scheduler: Any, *args: Any, **kwargs: Any) -> None:
        """Warn if the learning rate scheduler that is about to step is not checkpointed."""
        optimizer = getattr(scheduler, "optimizer", None)
        is_plateau = isinstance(scheduler, lr_scheduler.ReduceLROnPlateau)
        if optimizer not in self._state.optimizers or optimizer in self._scheduler_checked:
            return
        if (args or kwargs.get("epoch") is not None) and not is_plateau:
            self._scheduler_checked.add(optimizer)  # step(epoch) computes the learning rate afresh
        elif self._is_new_unsaved_object(scheduler):
            self._warn_untracked_scheduler(f"the {type(scheduler).__name__} scheduler", optimizer)

    @never_raises
    def on_grad_scaler_step(self, scaler: GradScaler, optimizer: Any, *_: Any, **__: Any) -> None:
        """Warn if the `GradScaler` that is about to step is not checkpointed."""
        if scaler.is_enabled() and self._is_new_unsaved_object(scaler):
            text = "the GradScaler is not saved, so the loss scale starts afresh after a resume"
            self._warn_unsaved("scaler", text, "scaler=scaler")

    @never_raises
    def on_averaged_model_update(self, averaged: Any) -> None:
        """Warn if the `AveragedModel` that is being updated is not checkpointed."""
        if self._is_new_unsaved_object(averaged):
            text = "the AveragedModel is not saved, so the average starts afresh after a resume"
            self._warn_unsaved("average", text, "ema=averaged_model")

    @never_raises
    def on_unsaved_optimizer_step(self, optimizer: Optimizer, step: int) -> None:
        """Warn if an optimizer that is not checkpointed has state that a resume would lose.

        Args:
            optimizer: The optimizer that has just stepped.
            step: The loop's step. An optimizer that lives for one step has nothing to lose.
        """
        if threading.get_ident() != self._thread or optimizer in self._checked:
            return
        first_step = self._first_steps.setdefault(optimizer, step)
        if step == first_step:
            return
        self._checked.add(optimizer)
        saved = {id(parameter) for parameter in self._state.named_parameters().values()}
        for adapter in self._state.adapters.values():
            groups = getattr(adapter.obj, "param_groups", ())
            saved |= {id(parameter) for group in groups for parameter in group["params"]}
        kind = type(optimizer).__name__
        if any(id(p) not in saved for group in optimizer.param_groups for p in group["params"]):
            text = f"an optimizer, {kind}, and the parameters that it trains are not saved"
            self._warn_unsaved("optimizer", text, "other_model=module, other_optimizer=optimizer")
        elif optimizer.state and not self._is_optimizer_state_saved(optimizer):
            text = f"an optimizer of the model, {kind}, is not saved, so a resume loses its state"
            self._warn_unsaved("optimizer", text, "another=optimizer")

    def _is_optimizer_state_saved(self, optimizer: Optimizer) -> bool:
        """Return True if a checkpointed object, such as a wrapper, holds this optimizer's state."""
        _, tensors = serialize(list(optimizer.state.values()), "", skipped=[])
        others = [a for a in self._state.adapters.values() if not isinstance(a, ModuleCheckpointer)]
        states = [a.state_dict() for a in others if a.name not in self._state.loaders]
        _, saved = serialize(states, "", objects=True, skipped=[])
        return _data_pointers(tensors) <= _data_pointers(saved)

    def _is_new_unsaved_object(self, value: Any) -> bool:
        """Return True if an object is missing from checkpoints and has not been checked before."""
        if value in self._checked:
            return False
        # Schedulers inside this one, as in a SequentialLR, need no warning of their own.
        self._checked |= list(filter(_is_scheduler, _nested_stateful_objects([value]).values()))
        self._checked.add(value)
        return not self._is_saved(value)

    def _is_saved(self, value: Any) -> bool:
        roots = [*self._state.objects.values(), *self._state.modules.values()]
        return id(value) in _nested_stateful_objects(roots)

    def _warn_untracked_scheduler(self, description: str, optimizer: Any) -> None:
        self._scheduler_checked.add(optimizer)
        text = f"{description} is not saved, so the schedule starts afresh after a resume"
        self._warn_unsaved("scheduler", text, "scheduler=scheduler")

    def _warn_unsaved(self, category: str, problem: str, argument: str) -> None:
        if category not in self.ignored_categories:
            self._warn(category, f"{problem}. Give it to track: track(..., {argument})")


def _is_scheduler(value: Any) -> bool:
    return isinstance(value, lr_scheduler.LRScheduler)


def _data_pointers(tensors: Iterable[Tensor]) -> set[int]:
    return {local_shard(tensor).data_ptr() for tensor in tensors}


def _nested_stateful_objects(roots: Iterable[Any]) -> dict[int, Any]:
    """Return the given objects and all stateful objects nested in them, keyed by `id()`.

    It tells whether a scheduler, for example, is saved as part of another object. Data sets are not
    searched.
    """
    by_id: dict[int, Any] = {}
    level = list(roots)
    for _ in range(_MAX_SEARCH_DEPTH):
        inner: list[Any] = []
        for value in level:
            by_id[id(value)] = value
            if isinstance(value, nn.Module):
                by_id |= {id(part): part for part in value.modules()}
            if isinstance(value, Mapping):
                inner += value.values()
            elif isinstance(value, (list, tuple)):
                inner += value[:_MAX_SEARCHED_ITEMS]
            elif hasattr(value, "state_dict") or hasattr(value, "__dataclass_fields__"):
                inner += getattr(value, "__dict__", {}).values()
        level = inner
    return by_id | {id(value): value for value in level}
