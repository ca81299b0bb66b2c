"""Combines the steps of a model's optimizers into updates, in which each steps at most once.

An update ends when all optimizers that are expected in it have stepped. At first, the optimizers
that the script has passed to hpctrain (the given ones) are expected. Later, each optimizer is
expected after the same interval as between its last two steps, so an optimizer that starts late or
steps rarely does not delay the update. If an expected step does not come, the update ends just
before some optimizer steps for the second time.
"""

from __future__ import annotations

from collections.abc import Callable
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer

from hpctrain.custom_loop.core.multi_optimizer import optimizer_params
from hpctrain.custom_loop.updates.hooks import Event, OptimizerStep, Stage, UpdateHooks


class UpdateCounter:
    """Calls one function when an update begins, and one when it ends.

    Args:
        hooks: The hooks on the model's optimizers.
        on_begin: Called before the first step of an update.
        on_end: Called after its last step.
    """

    def __init__(
        self, hooks: UpdateHooks, on_begin: Callable[[], None], on_end: Callable[[], None]
    ) -> None:
        self._hooks = hooks
        self._on_begin = on_begin
        self._on_end = on_end
        self.includes_others = False
        """True to count optimizers that were not given too, if they hold other parameters."""
        self.counts_every_step = False
        """True to make every step an update of its own."""
        self.is_in_update = False
        self._has_ended_in_batch = False
        """True if an update has ended in this batch, so that an unexpected step can join it."""
        self._keys: WeakKeyDictionary[Optimizer, int | None] = WeakKeyDictionary()
        # The given optimizers have the keys -1, -2, ... (see `_find_key`).
        given_keys = {member: -number for number, member in enumerate(hooks.given, start=1)}
        self._keys.update(given_keys)
        self._update = 0
        self._history = {-number: (0, 1) for number in range(1, len(hooks.given) + 1)}
        """The update of each optimizer's last step, and the interval before it, by its key."""

    def is_counted(self, optimizer: Optimizer) -> bool:
        """Return True if this optimizer's steps make updates."""
        return self._find_key(optimizer) is not None

    def before_step(self, step: OptimizerStep) -> None:
        """Begin an update, unless this step belongs to the present one."""
        if (key := self._find_key(step.optimizer)) is None:
            return
        last, _ = self._history.get(key, (0, 0))
        joins = self.is_in_update or (self._has_ended_in_batch and not self.counts_every_step)
        steps_again = last == self._update
        if steps_again or not joins:
            self.end_update()
            self._on_begin()
            self._update += 1
            self.is_in_update = True

    def after_step(self, step: OptimizerStep) -> None:
        """End the update, unless it waits for another optimizer."""
        if (key := self._find_key(step.optimizer)) is None:
            return
        last, _ = self._history.get(key, (0, 0))
        # If `last` is this update, the optimizer wraps another one that has just stepped.
        if last != self._update:
            interval = self._update - last if last else 1
            self._history[key] = (self._update, interval)
        expected_updates = (update + gap for update, gap in self._history.values())
        if self.counts_every_step or self._update not in expected_updates:
            self.end_update()

    def end_update(self) -> None:
        """End the running update, if there is one, without waiting for further steps."""
        if self.is_in_update:
            self.is_in_update = False
            self._has_ended_in_batch = True
            self._on_end()

    def end_batch(self) -> None:
        """Align the updates with the batches, since a checkpoint must fall between two updates.

        An update may span several batches. But if it began in a batch in which the previous update
        ended, it ends with that batch.
        """
        if self._has_ended_in_batch:
            self.end_update()
        self._has_ended_in_batch = False

    def history(self) -> Tensor:
        """Return (K, 3) int64 for a checkpoint: each optimizer's key, last update and interval."""
        rows = [[key, *entry] for key, entry in self._history.items()]
        return torch.tensor(rows, dtype=torch.int64, device="cpu")

    def load_history(self, history_K3: Tensor) -> None:
        """Restore the result of `history`."""
        self._history = {key: (last, interval) for key, last, interval in history_K3.tolist()}
        self._update = max(last for last, _ in self._history.values())

    def _find_key(self, optimizer: Optimizer) -> int | None:
        """Return a number that identifies an optimizer after a resume too; None if not counted.

        The key is negative for an optimizer in `hooks.given`. For any other optimizer, it is the
        position of its first parameter in the model.
        """
        if optimizer not in self._keys and self.includes_others:
            held = set(optimizer_params(optimizer))
            is_separate = all(held.isdisjoint(optimizer_params(o)) for o in self._hooks.given)
            positions = (i for i, p in enumerate(self._hooks.model.parameters()) if p in held)
            self._keys[optimizer] = next(positions, None) if is_separate else None
        return self._keys.get(optimizer)


def call_after_updates(
    hooks: UpdateHooks, stage: Stage, listener: Callable[[], None]
) -> Callable[[], None]:
    """Call `listener` after each update, and return a function that unregisters it."""
    counter = UpdateCounter(hooks, lambda: None, listener)
    return hooks.subscribe(
        stage, {Event.STEP_CALLED: counter.before_step, Event.AFTER_UPDATE: counter.after_step}
    )
