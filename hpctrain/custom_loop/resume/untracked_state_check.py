"""Notices state that takes part in a script's training and was not given to `track`.

torch has a hook for an optimizer's step, but none for that of a scheduler, a `GradScaler` or an
`AveragedModel`. Their methods are therefore wrapped, once per process. A wrapper only tells the
trainings that are being tracked, and then calls the method.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterable, Mapping
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor, nn
from torch.optim import Optimizer, lr_scheduler, swa_utils

from hpctrain import torch_compat
from hpctrain.custom_loop.resume.script_state import ScriptState
from hpctrain.custom_loop.resume.state_adapters import KeptModule
from hpctrain.models.dtensor import local_part
from hpctrain.models.state_serialization import pack
from hpctrain.runs.resume_warnings import ResumeWarnings

_DEPTH = 4
"""How deep inside a given object another one is looked for, as a scheduler inside its wrapper."""
_WATCHING: WeakSet[Omissions] = WeakSet()
_LOCK = threading.Lock()


class Omissions:
    """Warns of each omission with the argument to add. Every method is local.

    Args:
        state: What the script has given.
        warnings: Takes the warnings.
    """

    def __init__(self, state: ScriptState, warnings: ResumeWarnings) -> None:
        self._state, self._warn = state, warnings.warn
        self._thread = threading.get_ident()
        self._judged: WeakSet[Any] = WeakSet()
        self._first_steps: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        self._scheduled: WeakSet[Optimizer] = WeakSet()
        """The optimizers whose scheduler has been judged."""
        self.covered: set[str] = set()
        """Categories of state that a library's callback saves in its own way."""
        with _LOCK:
            _wrap_methods()
            _WATCHING.add(self)

    def close(self) -> None:
        """Stop watching."""
        with _LOCK:
            _WATCHING.discard(self)

    def after_first_update(self) -> None:
        """Look at what attributes prove: a scheduler that steps per epoch, and hooks of DDP."""
        reachable = _reachable(self._state.given.values())
        schedulers = [one for one in reachable.values() if hasattr(one, "optimizer")]
        for optimizer in self._state.optimizers:
            # Scripts that compute the learning rate themselves set initial_lr too.
            has_scheduler = torch_compat.has_lr_scheduler(optimizer) and any(
                "initial_lr" in group for group in optimizer.param_groups
            )
            is_given = any(id(optimizer) in _reachable([one.optimizer]) for one in schedulers)
            if has_scheduler and not is_given and optimizer not in self._scheduled:
                self._report_scheduler("a learning rate scheduler", optimizer)
        for state in self._state.hook_states():
            if id(state) not in reachable:
                self._report(
                    "hook",
                    f"the {type(state).__name__} of DDP's communication hook is not saved, so it "
                    "starts afresh after a resume",
                    "hook=state",
                )

    def scheduler_stepped(self, scheduler: Any, *args: Any, **kwargs: Any) -> None:
        """Called before a scheduler's `step`."""
        optimizer = getattr(scheduler, "optimizer", None)
        is_plateau = isinstance(scheduler, lr_scheduler.ReduceLROnPlateau)
        if optimizer not in self._state.optimizers or optimizer in self._scheduled:
            return
        if (args or kwargs.get("epoch") is not None) and not is_plateau:
            self._scheduled.add(optimizer)  # step(epoch) computes the learning rate afresh
        elif self._is_omitted(scheduler):
            self._report_scheduler(f"the {type(scheduler).__name__} scheduler", optimizer)

    def scaler_stepped(self, scaler: Any, optimizer: Any, *_: Any, **__: Any) -> None:
        """Called before `GradScaler.step`."""
        if scaler.is_enabled() and self._is_omitted(scaler):
            self._report(
                "scaler",
                "the GradScaler is not saved, so the loss scale starts afresh after a resume",
                "scaler=scaler",
            )

    def average_updated(self, averaged: Any, *_: Any, **__: Any) -> None:
        """Called before `AveragedModel.update_parameters`."""
        if self._is_omitted(averaged):
            self._report(
                "average",
                "the AveragedModel is not saved, so the average starts afresh after a resume",
                "ema=averaged_model",
            )

    def optimizer_stepped(self, optimizer: Optimizer, step: int) -> None:
        """Called after the step of an optimizer that was not given itself.

        Args:
            optimizer: That optimizer.
            step: The loop's step. An optimizer that lives for one step has nothing to lose.
        """
        if threading.get_ident() != self._thread or optimizer in self._judged:
            return
        if self._first_steps.setdefault(optimizer, step) == step:
            return
        self._judged.add(optimizer)
        saved = {id(parameter) for parameter in self._state.named_parameters().values()}
        for kept in self._state.kept.values():
            groups = getattr(kept.kept, "param_groups", ())
            saved |= {id(parameter) for group in groups for parameter in group["params"]}
        kind = type(optimizer).__name__
        if any(id(p) not in saved for group in optimizer.param_groups for p in group["params"]):
            text = f"an optimizer, {kind}, and the parameters that it trains are not saved"
            self._report("optimizer", text, "other_model=module, other_optimizer=optimizer")
        elif optimizer.state and not self._holds_state_of(optimizer):
            text = (
                f"an optimizer of the model, {kind}, is not saved, so its state is lost at a stop"
            )
            self._report("optimizer", text, "another=optimizer")

    def _holds_state_of(self, optimizer: Optimizer) -> bool:
        """Return whether a saved object, such as a wrapping optimizer, includes its state."""
        _, tensors = pack(list(optimizer.state.values()), "", skipped=[])
        others = [kept for kept in self._state.kept.values() if not isinstance(kept, KeptModule)]
        others = [kept for kept in others if kept.name not in self._state.loaders]
        _, saved = pack([kept.state_dict() for kept in others], "", objects=True, skipped=[])
        return _addresses(tensors) <= _addresses(saved)

    def _is_omitted(self, value: Any) -> bool:
        """Return True the first time that it sees an object which no given object holds."""
        if value in self._judged:
            return False
        self._judged |= [one for one in _reachable([value]).values() if _is_scheduler(one)]
        self._judged.add(value)
        roots = [*self._state.given.values(), *self._state.modules.values()]
        return id(value) not in _reachable(roots)

    def _report_scheduler(self, what: str, optimizer: Any) -> None:
        self._scheduled.add(optimizer)
        text = f"{what} is not saved, so the schedule starts afresh after a resume"
        self._report("scheduler", text, "schedule=scheduler")

    def _report(self, category: str, problem: str, argument: str) -> None:
        if category not in self.covered:
            self._warn(category, f"{problem}. Give it to track: track(..., {argument})")


def _is_scheduler(value: Any) -> bool:
    return isinstance(value, lr_scheduler.LRScheduler)


def _addresses(tensors: Iterable[Tensor]) -> set[int]:
    return {local_part(tensor).data_ptr() for tensor in tensors}


def _reachable(roots: Iterable[Any]) -> dict[int, Any]:
    """Return the roots and the objects with a state inside them, by id; data is not followed."""
    found: dict[int, Any] = {}
    level = list(roots)
    for _ in range(_DEPTH):
        inner: list[Any] = []
        for value in level:
            if found.setdefault(id(value), value) is not value:
                continue
            if isinstance(value, nn.Module):
                found |= {id(part): part for part in value.modules()}
            if isinstance(value, Mapping):
                inner += value.values()
            elif isinstance(value, (list, tuple)):
                inner += value[:100]
            elif hasattr(value, "state_dict") or hasattr(value, "__dataclass_fields__"):
                inner += getattr(value, "__dict__", {}).values()
        level = inner
    return found | {id(value): value for value in level}


@functools.cache
def _wrap_methods() -> None:
    schedulers = [
        kind
        for kind in vars(lr_scheduler).values()
        if isinstance(kind, type) and issubclass(kind, lr_scheduler.LRScheduler)
    ]
    for kind in schedulers:
        if "step" in vars(kind):
            _wrap(kind, "step", Omissions.scheduler_stepped)
    _wrap(torch.amp.GradScaler, "step", Omissions.scaler_stepped)
    _wrap(swa_utils.AveragedModel, "update_parameters", Omissions.average_updated)


def _wrap(kind: type, name: str, notice: Callable[..., None]) -> None:
    method = getattr(kind, name)

    @functools.wraps(method)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            with _LOCK:
                watching = [one for one in _WATCHING if one._thread == threading.get_ident()]
            for omissions in watching:
                notice(omissions, *args, **kwargs)
        return method(*args, **kwargs)

    setattr(kind, name, wrapper)
