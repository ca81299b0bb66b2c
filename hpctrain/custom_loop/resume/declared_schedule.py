"""Replays a scheduler as the script has declared it, to find its state at a given step."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau

from hpctrain import torch_compat
from hpctrain.custom_loop.resume.schedule_history import ScheduleHistory, Settings

_PROGRESS_KEYS = frozenset(
    {*torch_compat.SCHEDULE_PROGRESS, "params", "param_names"}
    | {"best", "num_bad_epochs", "cooldown_counter"}
)
"""State entries that are not hyperparameters, even if the script restored its objects itself."""
_MAX_SETTINGS = 500

_Attributes = list[dict[str, Any]]


def read_settings(state: Any) -> Settings:
    """Return the numbers and strings in an optimizer's or scheduler's state, by their path."""
    return dict(list(_flatten_scalars(state, ""))[:_MAX_SETTINGS])


def _flatten_scalars(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, Mapping):
        for key, entry in value.items():
            if key not in _PROGRESS_KEYS:
                yield from _flatten_scalars(entry, f"{path}.{key}".removeprefix("."))
    elif isinstance(value, (list, tuple)):
        for index, entry in enumerate(value):
            yield from _flatten_scalars(entry, f"{path}[{index}]")
    elif isinstance(value, LRScheduler) and hasattr(value, "optimizer"):  # as inside a warm-up
        yield from _flatten_scalars(value.state_dict(), path)
    elif isinstance(value, Tensor | np.number) and not value.ndim:
        yield path, value.item()
    elif isinstance(value, (bool, int, float, str)):
        yield path, value


def is_schedule(value: Any) -> bool:
    """Return True for an object that steps an optimizer's settings, of whichever library."""
    has_optimizer = hasattr(value, "optimizer") or hasattr(value, "optimizers")
    has_methods = callable(getattr(value, "step", None)) and hasattr(value, "state_dict")
    if not has_optimizer or not has_methods or hasattr(value, "param_groups"):
        return False
    return not isinstance(_unwrap(value), ReduceLROnPlateau)


def _unwrap(scheduler: Any) -> Any:
    is_wrapped = type(scheduler).__module__.startswith("accelerate.")
    return scheduler.scheduler if is_wrapped else scheduler


class DeclaredSchedule:
    """A scheduler, and how the script has declared it in this job. Every method is local.

    Args:
        name: The name under which the script has given it, or its variable.
        given: The scheduler, or Accelerate's wrapper around it, before it is restored.
    """

    def __init__(self, name: str, given: Any) -> None:
        self.label = f"{name} ({type(given).__name__})"
        self.scheduler = scheduler = _unwrap(given)
        self.may_count_batches = isinstance(given, LRScheduler)
        """False for Accelerate's wrapper, which counts the batches of all ranks, and for others."""
        self.members = torch_compat.nested_schedulers(scheduler)
        self._is_from_torch = all(map(_has_torch_methods, self.members))
        self.settings = read_settings(scheduler.state_dict())
        self.has_begun = self.step > 0
        """True if the script has loaded a state over the declared settings, or has stepped."""
        self.lengths = [0]  # 0 stands for an unknown length
        if self.may_count_batches and not self.has_begun:
            self.lengths = torch_compat.schedule_lengths(scheduler)
        # The state of a `LambdaLR` also has the attributes of its callable objects.
        functions = [f for member in self.members for f in getattr(member, "lr_lambdas", ())]
        self._parts = [part for part in (*self.members, *functions) if hasattr(part, "__dict__")]
        self._declared = self._read()
        for attributes in self._declared:
            attributes.pop("base_lrs", None)  # they belong to the optimizer's settings
        self.moved: _Attributes = []
        """The attributes after the prepared move; empty without one."""
        self._groups: list[tuple[dict[str, Any], dict[str, Any]]] = []
        """The values of each parameter group before and after the prepared move."""

    @property
    def step(self) -> int:
        """The scheduler's step count, which a `ChainedScheduler` leaves to its members."""
        return int(max(getattr(member, "last_epoch", None) or 0 for member in self.members))

    @property
    def can_replay(self) -> bool:
        """True if the scheduler's steps depend only on its own attributes."""
        return all(
            isinstance(member, LRScheduler)
            and type(member).step.__module__.startswith("torch.")
            and not any(isinstance(value, LRScheduler) for value in vars(member).values())
            for member in self.members
        )

    @property
    def uses_function(self) -> bool:
        """True if the present rate comes from a function, which no checkpoint holds."""
        active = torch_compat.active_schedulers(self.scheduler)
        return any(isinstance(member, LambdaLR) for member in active)

    def find_changes(self, history: ScheduleHistory) -> dict[str, tuple[Any, Any]]:
        """Return the restored and the declared value of each setting that the user has changed."""
        restored = read_settings(self.scheduler.state_dict())
        earlier = history.saved.get(self.label, [])
        # With several stages, the new length of one may be the old length of another.
        is_ambiguous = len(earlier) > 1 and history.length_ratio != 1
        if self._is_from_torch and (is_ambiguous or not earlier):
            earlier = [restored]
        changes = {}
        for key in restored | self.settings:
            old, new = restored.get(key), self.settings.get(key)
            # Milestones are keys, so only they can disappear.
            if "base_lrs" in key or (new is None and "milestones" not in key):
                continue
            before = [str(settings.get(key)) for settings in earlier]
            # Another class may keep its progress in any entry, which the script may have loaded.
            is_setting = self._is_from_torch or (str(old) in before and not self.has_begun)
            if is_setting and str(new) not in (str(old), *before):
                changes[key] = old, new
        return changes

    def prepare_move(self, step: int, *, is_running: bool) -> None:
        """Compute the state that the declared lengths give after this many steps."""
        keys = torch_compat.SCHEDULE_SETTINGS
        lengths = [{key: part[key] for key in keys if key in part} for part in self._declared]
        self._prepare(lengths, step, sets_rate=is_running)

    def prepare_redeclaration(self) -> None:
        """Compute the state that all declared settings give at the restored step."""
        rates = [float(group["lr"]) for group in self.scheduler.optimizer.param_groups]
        is_finished = self.step == max(torch_compat.schedule_lengths(self.scheduler))
        # The scheduler of an earlier stage must not change the rate of the present one.
        is_replaced = is_finished and rates != list(map(float, self.scheduler.get_last_lr()))
        self._prepare(self._declared, self.step, sets_rate=not is_replaced)

    def prepare_jump(self, step: int) -> None:
        """Prepare to set just the step count, from which a `LambdaLR` computes its next rate."""
        self.moved = [{"last_epoch": step}]

    def apply_move(self) -> None:
        """Give the restored scheduler and its optimizer the prepared state, if there is one."""
        if not self.moved:
            return
        self._write(self.moved)
        groups = self.scheduler.optimizer.param_groups
        for group, (old, new) in zip(groups, self._groups, strict=False):
            rate = _convert_rate(float(group["lr"]), float(old["lr"]), float(new["lr"]))
            if isinstance(group["lr"], Tensor):
                group["lr"].fill_(rate)
            else:
                group["lr"] = rate
            for key in ("momentum", "betas"):  # a cycle changes them too
                if old.get(key) != new.get(key):
                    group[key] = new[key]

    def _prepare(self, settings: _Attributes, step: int, *, sets_rate: bool) -> None:
        if self.uses_function or not self._is_from_torch:
            # The old function is gone, and a subclass may keep its progress in any attribute.
            groups = self.scheduler.optimizer.param_groups
            rates = zip(groups, self.scheduler.get_last_lr(), strict=False)
            old = [group | {"lr": rate} for group, rate in rates]
        else:
            _, old = self._replay([], self.step)
        self.moved, new = self._replay(settings, step)
        if sets_rate:
            self._groups = list(zip(old, new, strict=False))

    def _replay(self, settings: _Attributes, steps: int) -> tuple[_Attributes, _Attributes]:
        """Return the attributes and the parameter groups after these steps, and change neither.

        Setting the step count is not enough, since most schedulers derive each learning rate from
        the previous one.
        """
        optimizer = self.scheduler.optimizer
        groups = optimizer.param_groups
        restored = self._read()
        copies = [group | {"lr": float(group.get("initial_lr", group["lr"]))} for group in groups]
        optimizer.param_groups = copies
        torch_compat.mark_optimizer_stepped(optimizer)
        try:
            self._write(settings)
            torch_compat.restart_scheduler(self.scheduler)
            for _ in range(steps):
                self.scheduler.step()
            return self._read(), copies
        finally:
            optimizer.param_groups = groups
            self._write(restored)

    def _read(self) -> _Attributes:
        return [dict(vars(part)) for part in self._parts]

    def _write(self, attributes: _Attributes) -> None:
        for part, values in zip(self._parts, attributes, strict=False):
            vars(part).update(values)


def _has_torch_methods(scheduler: Any) -> bool:
    if not isinstance(scheduler, LRScheduler):
        return False
    methods = (type(scheduler).get_lr, type(scheduler).step)
    return all(method.__module__.startswith("torch.") for method in methods)


def _convert_rate(rate: float, old: float, new: float) -> float:
    """Return the learning rate after its schedule's value has gone from `old` to `new`."""
    if old == new:
        return rate
    if math.isclose(rate, old):
        return new
    # Scaling by a ratio preserves learning rate changes by the script or other schedulers.
    return rate * new / old if old else rate
