"""Warns about untracked training state that `resume/found_state.py` cannot save or restore.

torch has a hook for an optimizer's step, but none for that of a scheduler or a `GradScaler`. Their
`step` is therefore wrapped, but only if the process has such an object that is not tracked.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.nn.modules.module import register_module_buffer_registration_hook
from torch.optim import lr_scheduler, swa_utils

from hpctrain import torch_compat
from hpctrain.custom_loop.checks.loop_source import is_assigned_on_demand
from hpctrain.custom_loop.core.guard import never_raises
from hpctrain.custom_loop.core.method_patches import observe_method
from hpctrain.custom_loop.resume.found_state import FoundState
from hpctrain.runs.resume_warnings import ResumeWarnings

_ARGUMENTS = {
    "scheduler": "scheduler=scheduler",
    "scaler": "scaler=scaler",
    "average": "ema=averaged_model",
    "hook": "hook=state",
    "optimizer": "other_model=module, other_optimizer=optimizer",
}


class UnsavedStateChecker:
    """Warns about schedulers, scalers, optimizers and EMA models that a resume loses.

    Each warning names the argument to add to `track`. Every method is local.

    Args:
        found: Saves the untracked objects that the script's variables lead to.
        warnings: Receives the warnings.
    """

    def __init__(self, found: FoundState, warnings: ResumeWarnings) -> None:
        self._found = found
        self._untracked = found.untracked
        self._warn = warnings.warn
        self._thread = threading.get_ident()
        self._used: WeakSet[Any] = WeakSet()
        """The scalers and averages that this thread has used, since others may have their own."""
        self._checked: WeakSet[Any] = WeakSet()
        """The objects that have been found or reported."""
        self.ignored_categories: set[str] = set()
        """Categories of state that a framework callback saves in its own way."""
        self._patches = ExitStack()
        self._watched: set[type] = set()
        self.watch_new_objects()
        if any(item.entry["category"] == "average" for item in found.unrestored):
            self._watch(swa_utils.AveragedModel, "update_parameters", self._before_average_update)
        self._patches.enter_context(register_module_buffer_registration_hook(self._on_buffer_set))

    def close(self) -> None:
        """Stop watching schedulers, scalers and EMA models."""
        self._patches.close()

    def note_saved(self, objects: list[Any]) -> None:
        """Never warn about these objects, which a framework callback saves."""
        self._checked.update(objects)

    @never_raises
    def watch_new_objects(self) -> None:
        """Look for objects that the script has created since the last call, and watch them."""
        self._untracked.update()
        held = {id(found.obj) for found in self._untracked.held}
        self._checked.update(found.obj for found in self._untracked.held)
        for obj in list(self._untracked.instances):
            if isinstance(obj, GradScaler) and obj.is_enabled() and id(obj) not in held:
                self._watch(GradScaler, "step", self._on_use)
            elif id(obj) in held and _takes_epoch(obj):
                self._watch(type(obj), "step", self._on_scheduler_step)

    def _watch(self, cls: type, name: str, notify: Callable[..., None]) -> None:
        """Call `notify` with the arguments of each call of a method from this thread."""
        cls = next(base for base in cls.__mro__ if name in vars(base))
        if cls in self._watched:
            return
        self._watched.add(cls)

        def observer(method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            if threading.get_ident() == self._thread:
                notify(*args, **kwargs)
            return method(*args, **kwargs)

        self._patches.enter_context(observe_method(cls, name, observer))

    @never_raises
    def _on_scheduler_step(self, scheduler: Any, epoch: Any = None) -> None:
        if epoch is not None and _takes_epoch(scheduler):
            self._found.computed.add(scheduler)
        else:
            self._found.computed.discard(scheduler)

    @never_raises
    def _on_use(self, value: Any, *_: Any, **__: Any) -> None:
        if not isinstance(value, GradScaler) or value.is_enabled():
            self._used.add(value)

    @never_raises
    def _before_average_update(self, average: nn.Module, *_: Any, **__: Any) -> None:
        if (self._found.unrestored or self._found.awaited) and average not in self._used:
            self._await_averages()
            self._found.restore_awaited(average)

    def _await_averages(self) -> None:
        """Keep the saved state of the averages that the script creates when it first needs them."""
        for item in list(self._found.unrestored):
            names = [path.rpartition(".")[2] for path in item.entry["paths"]]
            if item.entry["category"] == "average" and any(map(is_assigned_on_demand, names)):
                self._found.unrestored.remove(item)
                self._found.awaited.append(item)

    def _on_buffer_set(self, module: nn.Module, name: str, _: Tensor | None) -> None:
        """Notice the update of an `AveragedModel`, which ends with `self.n_averaged += 1`."""
        if name != "n_averaged" or torch.compiler.is_compiling():
            return
        # The constructor sets the buffer too, but the attribute does not exist yet at that time.
        is_update = isinstance(module, swa_utils.AveragedModel) and hasattr(module, name)
        if is_update and threading.get_ident() == self._thread:
            self._on_use(module)

    @never_raises
    def warn_of_lost_state(self) -> None:
        """Warn about the objects that this job did not get back, and about unsaved hook states."""
        self._await_averages()
        for item in self._found.unrestored:
            category = item.entry["category"]
            name = f"{item.entry['kind']} in {min(item.entry['paths'], key=len)}"
            self._warn(
                category,
                f"the checkpoint holds the state of the {name}, but {item.reason}. Unless the "
                "loop replaces it here anyway, this resume has lost that state. Create it before "
                f"the loop, and give it to track: track(..., {_ARGUMENTS[category]})",
            )
        saved = {id(found.obj) for found in self._found.hooks}
        for found in self._untracked.find_hook_states():
            if id(found.obj) not in saved:
                self._warn_unsaved("hook", f"the {found.kind} of DDP's communication hook")

    @never_raises
    def warn_of_unsaved_objects(self) -> None:
        """Warn about the objects in use that the search of the script's variables has missed."""
        self.watch_new_objects()
        untracked = self._untracked
        for found, reason in self._found.unsaved:
            category = "optimizer" if found.category == "module" else found.category
            self._warn_unsaved(category, f"the {found.kind}", f" ({reason})")
        instances = list(untracked.instances)
        schedulers = [obj for obj in instances if isinstance(obj, lr_scheduler.LRScheduler)]
        for scheduler in schedulers:
            self._checked.update(torch_compat.nested_schedulers(scheduler)[1:])
        in_use: list[tuple[str, Any]] = []
        in_use += [("scheduler", obj) for obj in schedulers if untracked.is_of_training(obj)]
        for obj in filter(self._used.__contains__, instances):
            in_use.append(("scaler" if isinstance(obj, GradScaler) else "average", obj))
        # An optimizer that lives for one step has nothing to lose.
        in_use += [("optimizer", obj) for obj, lasts in list(untracked.optimizers.items()) if lasts]
        for category, obj in in_use:
            if obj not in self._checked:
                self._checked.add(obj)
                if category != "optimizer" or not untracked.is_optimizer_saved(obj):
                    self._warn_unsaved(category, f"the {type(obj).__name__}")

    @never_raises
    def on_unsaved_optimizer_step(self, optimizer: torch.optim.Optimizer, step: int) -> None:
        """Note the step of an optimizer that was not given to `track`, in this step of the loop."""
        if threading.get_ident() == self._thread:
            self._untracked.note_optimizer_step(optimizer, step)

    def _warn_unsaved(self, category: str, subject: str, reason: str = "") -> None:
        if category not in self.ignored_categories:
            self._warn(
                category,
                f"{subject} is not saved{reason}, so it starts afresh after a resume. Give it to "
                f"track: track(..., {_ARGUMENTS[category]})",
            )


def _takes_epoch(value: Any) -> bool:
    """Return True for a scheduler with torch's own `step(epoch)`, which computes it afresh."""
    kinds = (lr_scheduler.LRScheduler, lr_scheduler.CosineAnnealingWarmRestarts)
    return any(getattr(type(value), "step", None) is kind.step for kind in kinds)
