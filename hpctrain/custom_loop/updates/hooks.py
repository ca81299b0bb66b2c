"""The only owner of hooks on a script's optimizers. Everything else subscribes to its events.

The events of one optimizer come in the order of `Event`. The listeners of one event run in the
order of `Stage`, regardless of when they subscribed.
"""

from __future__ import annotations

import enum
import inspect
import threading
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)
from torch.utils.hooks import RemovableHandle

from hpctrain.custom_loop.core.method_patches import observe_method
from hpctrain.custom_loop.core.multi_optimizer import optimizer_params, unwrap_optimizers
from hpctrain.custom_loop.updates.pending_gradients import PendingGradients
from hpctrain.params.memory_format import match_optimizer_state_strides


class Event(enum.IntEnum):
    """An action of the loop on one of the model's optimizers. Listeners get an `OptimizerStep`."""

    GRADIENTS_DISCARDED = enum.auto()
    """The loop has cleared gradients that no step has applied. Listeners get their parameters."""
    STEP_CALLED = enum.auto()
    """The loop has called `step`. If it has passed a closure, there are no gradients yet."""
    BEFORE_CLOSURE = enum.auto()
    """The optimizer is about to evaluate its closure."""
    BEFORE_UPDATE = enum.auto()
    """The gradients are complete. With a closure, this follows each of its evaluations."""
    AFTER_UPDATE = enum.auto()
    """The parameters have been updated. A fused optimizer may have skipped that on its device."""
    UPDATE_SKIPPED = enum.auto()
    """A `GradScaler` has skipped the step, or the step has raised an exception."""
    SCALER_UPDATED = enum.auto()
    """The loop has called `update` of the scaler that hpctrain got. Listeners get the scaler."""
    ANY_OPTIMIZER_STEPPED = enum.auto()
    """An optimizer of this model or of any other has stepped. Listeners get the optimizer."""


class Stage(enum.IntEnum):
    """The order in which the listeners of one event run."""

    RESTORE = enum.auto()
    """Undo the changes of the `OVERRIDE` stage."""
    CHECKS = enum.auto()
    """Refuse a wrong loop before any state has changed."""
    EXCHANGE = enum.auto()
    """Keep or roll back the error-feedback residual."""
    ROUNDS = enum.auto()
    """Synchronize the replicas."""
    TIMING = enum.auto()
    """Time the step, which does not include a synchronization round."""
    RECORDS = enum.auto()
    """Measure the gradient diversity, and note the step for checkpoints and metrics."""
    OVERRIDE = enum.auto()
    """Change the learning rate, the momentum or the RNG state for the optimizer alone."""


@dataclass
class OptimizerStep:
    """One step of one optimizer."""

    optimizer: Optimizer
    is_given: bool
    """True if the script has given this optimizer to hpctrain together with the model."""
    scaler: GradScaler | None
    """The enabled scaler through which the loop makes the step; known after `watch_scalers`."""
    has_closure: bool = False
    evaluations: int = 0
    """How often the step has evaluated its closure so far."""
    loss: Any = None
    """The closure's latest result, which a listener of `BEFORE_UPDATE` may replace."""
    has_gradients: bool = False
    """True once `BEFORE_UPDATE` has been reported."""
    is_in_closure: bool = False
    depth: int = 1
    """The number of running `step` methods, since a subclass may call that of its base class."""


class _ScalerCall(threading.local):
    """The `GradScaler.step` that is running in this thread."""

    scaler: GradScaler | None = None
    has_stepped = False


class UpdateHooks:
    """Reports what the loop does with the gradients and the optimizers of one model.

    An optimizer that hpctrain was not given is reported too, from its first step on, if it holds a
    parameter of the model.

    Args:
        model: The model.
        optimizer: The optimizer, or optimizers, that the script has given with it.
        scaler: The script's enabled `GradScaler`, if it has given one.

    Attributes:
        given: The optimizers that the script has given with the model.
        gradients: The gradients that no step has applied yet.
        runs_innermost: If True, the script's own step hooks run before `BEFORE_UPDATE` and after
            `AFTER_UPDATE`, whenever it has registered them.
    """

    def __init__(self, model: nn.Module, optimizer: Optimizer, scaler: GradScaler | None) -> None:
        self.model = model
        self.given = unwrap_optimizers(optimizer)
        self.scaler = scaler
        self.runs_innermost = False
        self.gradients = PendingGradients(model, partial(self._report, Event.GRADIENTS_DISCARDED))
        self._listeners: dict[Event, list[tuple[Stage, Callable[[Any], object]]]] = {}
        self._hooks: WeakKeyDictionary[Optimizer, list[RemovableHandle]] = WeakKeyDictionary()
        self._n_params: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        """The size of every optimizer, of any model, when it was last examined."""
        self._running: dict[Optimizer, OptimizerStep] = {}
        self._scaler_call = _ScalerCall()
        self._cleanup = stack = ExitStack()
        for member in self.given:
            self._examine(member)
        eager = torch.compiler.disable
        stack.enter_context(register_optimizer_step_pre_hook(eager(self._examine)))
        stack.enter_context(register_optimizer_step_post_hook(eager(self._on_any_step)))
        self._watches_scalers = False

    def subscribe(
        self, stage: Stage, listeners: Mapping[Event, Callable[[Any], object]]
    ) -> Callable[[], None]:
        """Call each listener at its event, until `close` or the returned function is called."""
        if Event.UPDATE_SKIPPED in listeners or Event.SCALER_UPDATED in listeners:
            self.watch_scalers()
        entries = {event: (stage, listener) for event, listener in listeners.items()}
        for event, entry in entries.items():
            # The list is replaced, since a listener may subscribe while an event is being reported.
            # The sort is stable, so one stage keeps the order of its subscriptions.
            extended = [*self._listeners.get(event, ()), entry]
            self._listeners[event] = sorted(extended, key=lambda pair: pair[0])

        def unsubscribe() -> None:
            for event, entry in entries.items():
                others = self._listeners.get(event, ())
                self._listeners[event] = [other for other in others if other is not entry]

        return unsubscribe

    def match_state_strides(self) -> None:
        """Give the optimizer state its parameters' memory format, now and after every load.

        Parameters that are views of a flat vector may have other strides than when the script saved
        its optimizer state.
        """
        for optimizer in self.given:
            match_optimizer_state_strides(optimizer)
            hook = optimizer.register_load_state_dict_post_hook(match_optimizer_state_strides)
            self._hooks[optimizer].append(hook)

    def close(self) -> None:
        """Remove all hooks, patches and listeners."""
        for step in list(self._running.values()):
            self._end_failed_step(step)
        self._cleanup.close()
        while self._hooks:
            _, hooks = self._hooks.popitem()
            for hook in hooks:
                hook.remove()
        self._listeners.clear()
        self.gradients.close()

    def watch_scalers(self) -> None:
        """Patch `GradScaler` until `close`, for its events. A plain `track` does not need that."""
        if self._watches_scalers:
            return
        self._watches_scalers = True
        stack = self._cleanup
        stack.enter_context(observe_method(GradScaler, "step", self._on_scaler_step))
        if isinstance(self.scaler, GradScaler):  # `attach` takes anything that has `get_scale`
            stack.enter_context(observe_method(type(self.scaler), "update", self._on_scaler_update))

    def _report(self, event: Event, subject: object) -> None:
        for _, listener in self._listeners.get(event, ()):
            listener(subject)

    def _examine(self, optimizer: Optimizer, *_: object) -> None:
        """Hook an optimizer if it belongs to the model; torch calls it before every step."""
        if self.runs_innermost and optimizer in self._hooks:
            pre_hook, post_hook = self._hooks[optimizer][:2]
            _move_hook(pre_hook, last=True)
            _move_hook(post_hook, last=False)
        n_params = sum(len(group["params"]) for group in optimizer.param_groups)
        # An optimizer is examined again only if it has gained or lost parameters.
        if self._n_params.get(optimizer) == n_params:
            return
        self._n_params[optimizer] = n_params
        parameters = optimizer_params(optimizer)
        if optimizer not in self.given and set(parameters).isdisjoint(self.model.parameters()):
            return
        self.gradients.add_optimizer(parameters)
        if optimizer in self._hooks:
            return
        eager = torch.compiler.disable
        self._hooks[optimizer] = [
            optimizer.register_step_pre_hook(eager(self._on_step_begin)),
            optimizer.register_step_post_hook(eager(self._on_step_end)),
        ]
        trained = [p for p in parameters if p.requires_grad and p.is_leaf]
        if trained and _may_call_base_step(optimizer):
            hook = trained[-1].register_post_accumulate_grad_hook(eager(self._on_backward))
            self._cleanup.enter_context(hook)

    def _on_step_begin(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        """Report the start of a step, and wrap its closure if it has one."""
        if step := self._running.get(optimizer):
            if _may_call_base_step(optimizer):
                step.depth += 1
                return None
            self._end_failed_step(step)
        step = OptimizerStep(optimizer, optimizer in self.given, self._scaler_call.scaler)
        self._running[optimizer] = step
        self._scaler_call.has_stepped = True
        closure = kwargs.get("closure")
        if "closure" not in kwargs and len(args) > 1:  # args[0] is the optimizer
            closure = args[1]
        step.has_closure = callable(closure)
        try:
            self._report(Event.STEP_CALLED, step)
            if not callable(closure):
                self._report_gradients(step)
                return None
        except BaseException:
            self._end_failed_step(step)
            raise
        # The gradients exist only after the closure, so its wrapper reports them.
        wrapped = partial(self._evaluate, step, closure)
        if "closure" in kwargs:
            return args, kwargs | {"closure": wrapped}
        return (args[0], wrapped, *args[2:]), kwargs

    def _evaluate(
        self, step: OptimizerStep, closure: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        try:
            self._report(Event.BEFORE_CLOSURE, step)
            step.is_in_closure = True
            with torch.enable_grad():
                step.loss = closure(*args, **kwargs)
            step.is_in_closure = False
            step.evaluations += 1
            self._report_gradients(step)
        except BaseException:
            self._end_failed_step(step)
            raise
        return step.loss

    def _report_gradients(self, step: OptimizerStep) -> None:
        self.gradients.mark_applied(optimizer_params(step.optimizer))
        self._report(Event.BEFORE_UPDATE, step)
        step.has_gradients = True

    def _on_step_end(self, optimizer: Optimizer, *_: object) -> None:
        if (step := self._running.get(optimizer)) is None:
            return
        # Only the outermost of nested `step` methods ends the step.
        step.depth -= 1
        if step.depth:
            return
        del self._running[optimizer]
        if not step.has_gradients:  # the optimizer has ignored its closure
            self._report_gradients(step)
        self._report(Event.AFTER_UPDATE, step)

    def _on_any_step(self, optimizer: Optimizer, *_: object) -> None:
        self._report(Event.ANY_OPTIMIZER_STEPPED, optimizer)

    def _on_backward(self, _: Tensor) -> None:
        """End steps that are still open at a backward pass outside a closure.

        Such steps must have raised an exception.
        """
        steps = list(self._running.values())
        if not any(step.is_in_closure for step in steps):
            for step in steps:
                self._end_failed_step(step)

    def _end_failed_step(self, step: OptimizerStep) -> None:
        """Report a step that has raised, after which torch calls no hook."""
        if self._running.pop(step.optimizer, None):
            self._report(Event.UPDATE_SKIPPED, OptimizerStep(step.optimizer, step.is_given, None))

    def _on_scaler_step(
        self,
        method: Callable[..., Any],
        scaler: GradScaler,
        /,
        optimizer: Optimizer,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        call = self._scaler_call
        call.scaler = scaler if scaler.is_enabled() else None
        call.has_stepped = False
        try:
            result = method(scaler, optimizer, *args, **kwargs)
        finally:
            call.scaler = None
        # torch has no hook for a skipped step, so infer the skip from the step hooks not running.
        if scaler.is_enabled() and not call.has_stepped and optimizer in self._hooks:
            step = OptimizerStep(optimizer, optimizer in self.given, scaler)
            self._report(Event.UPDATE_SKIPPED, step)
        return result

    def _on_scaler_update(
        self, method: Callable[..., None], scaler: GradScaler, /, *args: Any, **kwargs: Any
    ) -> None:
        method(scaler, *args, **kwargs)
        if scaler is self.scaler:
            self._report(Event.SCALER_UPDATED, scaler)


def _move_hook(handle: RemovableHandle, *, last: bool) -> None:
    """Make a hook the last or the first of its kind to run."""
    hooks = handle.hooks_dict_ref()
    if hooks and handle.id in hooks:
        hooks.move_to_end(handle.id, last=last)


def _may_call_base_step(optimizer: Optimizer) -> bool:
    """Return True if the optimizer overrides a `step`, so that torch may run its hooks twice."""
    classes = [cls for cls in type(optimizer).__mro__ if cls is not Optimizer]
    step_methods = {inspect.unwrap(vars(cls)["step"]) for cls in classes if "step" in vars(cls)}
    return len(step_methods) > 1
