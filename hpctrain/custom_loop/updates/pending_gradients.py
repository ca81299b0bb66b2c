"""Detects gradients that a training loop clears before an optimizer has applied them.

A gradient that is set to None is detected for each parameter. Gradients that are zeroed in place
are detected for all parameters of an optimizer together, at the next backward pass: a compressed
gradient of a single parameter is often zero without having been cleared.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable

from torch import Tensor, nn

from hpctrain import torch_compat
from hpctrain.custom_loop.core.collectives import grad_as_dense_real
from hpctrain.params.dtensor import local_shard


class GradientStamp:
    """Identifies a gradient tensor and its version, without keeping it alive."""

    def __init__(self, gradient: Tensor) -> None:
        self._tensor = weakref.ref(gradient)
        self._version = torch_compat.tensor_version(gradient)

    def matches(self, gradient: Tensor | None) -> bool:
        """Return True if this is the same tensor, and it has not been written to."""
        is_same = gradient is not None and gradient is self._tensor()
        return is_same and torch_compat.tensor_version(gradient) == self._version

    def was_changed_in_place(self, gradient: Tensor | None) -> bool:
        """Return True if this is the same tensor, and it has been written to."""
        return gradient is self._tensor() and not self.matches(gradient)


def have_zero_gradients(parameters: Iterable[Tensor]) -> bool:
    """Return True if all gradients are None or zero. It waits for a GPU."""
    gradients = (p.grad for p in parameters if p.grad is not None)
    return not any(grad_as_dense_real(local_shard(gradient)).any() for gradient in gradients)


class PendingGradients:
    """The gradients of a model that no optimizer step has applied yet. All methods are local.

    This class registers no hooks, so it costs nothing unless it is used. Code that needs it calls
    `on_gradient` from its own autograd hook.

    Args:
        model: The model.
        on_discard: Called with the parameters whose gradients the loop has discarded.
    """

    def __init__(self, model: nn.Module, on_discard: Callable[[set[Tensor]], None]) -> None:
        self._on_discard = on_discard
        self._without_optimizer: list[Tensor] = list(model.parameters())
        """The parameters that no known optimizer holds."""
        self._by_optimizer: list[list[Tensor]] = []
        self._pending: dict[Tensor, GradientStamp] = {}
        self._reached: set[Tensor] = set()
        """Parameters that autograd has differentiated for, perhaps without assigning `.grad`."""
        self._pass_id: int | None = None
        self._is_in_pass = False
        self.reads_values: Callable[[], bool] = lambda: False
        """Returns True if `p.grad.data.zero_()` must be detected, which needs a GPU sync."""
        self.changed: set[Tensor] = set()
        """Parameters whose pending gradients were cleared or overwritten; a reader empties it."""

    def add_optimizer(self, parameters: Iterable[Tensor]) -> None:
        """Note the parameters of an optimizer, whose gradients the loop clears together."""
        taken = {p for group in self._by_optimizer for p in group}
        new = dict.fromkeys(p for p in parameters if p not in taken)  # a set that keeps the order
        if new:
            self._without_optimizer = [p for p in self._without_optimizer if p not in new]
            self._by_optimizer.append(list(new))

    def on_gradient(self, parameter: Tensor | None = None) -> None:
        """Look for discarded gradients if a backward pass is beginning.

        Call it from an autograd hook, before the gradient is accumulated.

        Args:
            parameter: If given, its gradient counts as discarded unless it ends up in `.grad`,
                which that of `torch.autograd.grad` does not.
        """
        pass_id = torch_compat.backward_pass_id()
        if pass_id is not None and pass_id != self._pass_id:
            self._pass_id = pass_id
            self.find_discarded()
            self._is_in_pass = True
            self._pending = {}
            torch_compat.queue_post_backward_callback(self._end_pass)
        if parameter is not None:
            self._reached.add(parameter)

    def record(self) -> None:
        """Mark all present gradients as pending, without reporting any that are missing."""
        self._reached.clear()
        self._stamp_gradients()

    @property
    def _groups(self) -> list[list[Tensor]]:
        """All parameters, in the groups whose gradients the loop clears together."""
        return [self._without_optimizer, *self._by_optimizer]

    def _stamp_gradients(self) -> None:
        self._is_in_pass = False
        self._pending = {
            p: GradientStamp(p.grad) for group in self._groups for p in group if p.grad is not None
        }

    def find_discarded(self) -> None:
        """Report the pending gradients that are gone or zeroed."""
        if self._is_in_pass or not (self._pending or self._reached):
            return
        stamps = self._pending
        self.changed |= {p for p, stamp in stamps.items() if stamp.was_changed_in_place(p.grad)}
        discarded = self._find_removed()
        all_are_zero = self.reads_values() and have_zero_gradients(stamps)
        for group in self._groups:
            pending = [p for p in group if p in stamps]
            is_touched = not all(stamps[p].matches(p.grad) for p in pending)
            # Reading values waits for a GPU, so a group is read only if the loop has touched it.
            if pending and (all_are_zero or (is_touched and have_zero_gradients(pending))):
                discarded.update(group)
        self._discard(discarded)

    def mark_applied(self, parameters: Iterable[Tensor]) -> None:
        """Report the gradients that were set to None, and take the given ones as applied."""
        if self._pending or self._reached:
            self._discard(self._find_removed())
            for parameter in parameters:
                self._pending.pop(parameter, None)

    def close(self) -> None:
        """Stop reporting, so that no reference cycle keeps the model's memory."""
        self._on_discard = lambda _: None
        self.reads_values = lambda: False

    def _end_pass(self) -> None:
        if self._is_in_pass:
            self._stamp_gradients()

    def _find_removed(self) -> set[Tensor]:
        reached = self._reached
        self._reached = set()
        return {p for p in (*self._pending, *reached) if p.grad is None}

    def _discard(self, parameters: set[Tensor]) -> None:
        if parameters:
            self.changed |= parameters.intersection(self._pending)
            self._pending = {p: stamp for p, stamp in self._pending.items() if p not in parameters}
            self._on_discard(parameters)
