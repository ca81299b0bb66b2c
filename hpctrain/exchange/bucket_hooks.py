"""Autograd hooks that start each gradient bucket's communication during the backward pass."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import nn

from hpctrain.errors import UsageError
from hpctrain.exchange.buckets import GradientBucket
from hpctrain.models.flat import FlatModel


class ReadyBuckets:
    """Autograd hooks that start each gradient bucket's communication during backward, as in DDP.

    They call `start(index)` once per step for each bucket, as soon as it is ready.

    A bucket is ready when all of its parameters have their gradients. Buckets always start in index
    order, not in the order in which they become ready, so every rank issues the same sequence of
    collectives. A bucket whose parameters received no gradient (an unused parameter, a rank without
    samples) starts in `finish`. All methods are local; `start` may be collective.

    Args:
        flat: The model; hooks on its parameters observe the backward pass.
        buckets: The buckets, which together hold every parameter.
        start: Starts the communication of one bucket.
    """

    def __init__(
        self, flat: FlatModel, buckets: Sequence[GradientBucket], start: Callable[[int], None]
    ) -> None:
        self._flat = flat
        self._buckets = buckets
        self._start = start
        self.armed = False
        """True if the next backward pass is the step's last, and so starts the buckets."""
        self._next_bucket = 0
        self._missing = [0] * len(buckets)
        self._buckets_of: dict[int, list[int]] = {}
        """The buckets of each parameter; a large one has several."""
        for bucket in buckets:
            for position in bucket.parameters:
                self._buckets_of.setdefault(position, []).append(bucket.index)
        self._has_gradient = bytearray(len(flat.parameters))
        self._hooks = [
            flat.register_gradient_hook(position, partial(self._on_gradient, position))
            for position in self._buckets_of
        ]

    def arm(self) -> None:
        """Make the next backward pass start communicating each gradient bucket once it is ready."""
        self.armed = True
        self._next_bucket = 0
        self._missing = [len(bucket.parameters) for bucket in self._buckets]
        self._has_gradient = bytearray(len(self._has_gradient))

    def disarm(self) -> None:
        """Make the next backward pass only accumulate gradients, like DDP's `no_sync`."""
        self.armed = False

    def finish(self) -> None:
        """Start communicating the gradient buckets that the backward pass did not start.

        These are left over if some parameters received no gradient.
        """
        was_armed = self.armed
        if not was_armed:
            self.arm()
        self.armed = False
        flat = self._flat
        for position in self._buckets_of:
            parameter = flat.parameters[position]
            is_missing = was_armed and not self._has_gradient[position]
            if not self._has_started(position) and (
                is_missing or not flat.owns_gradient(parameter)
            ):
                flat.collect_gradient(parameter)
        self._start_buckets_until(len(self._buckets))

    def close(self) -> None:
        """Remove the gradient hooks from the model's parameters."""
        for hook in self._hooks:
            hook.remove()

    def _has_started(self, position: int) -> bool:
        """Return True if the communication of this parameter's gradient has started."""
        return self._buckets_of[position][0] < self._next_bucket

    def _on_gradient(self, position: int, parameter: torch.Tensor) -> None:
        """Note that a parameter has its gradient, and start the buckets that are now due."""
        assert isinstance(parameter, nn.Parameter)
        indices = self._buckets_of[position]
        if self.armed and self._has_started(position):
            raise UsageError(
                f"a gradient of {self._buckets[indices[0]].name} arrived after its all-reduce "
                "had started: a layer is used in several reentrant checkpoints. Call "
                "torch.utils.checkpoint.checkpoint with use_reentrant=False"
            )
        self._flat.collect_gradient(parameter)
        if not self.armed or self._has_gradient[position]:
            return
        self._has_gradient[position] = 1
        for index in indices:
            self._missing[index] -= 1
        ready = self._next_bucket
        while ready < len(self._buckets) and self._missing[ready] == 0:
            ready += 1
        self._start_buckets_until(ready)

    def _start_buckets_until(self, end: int) -> None:
        """Start communicating, in order, the gradient buckets below index `end` not yet started."""
        while self._next_bucket < end:
            if self._flat.on_ready is not None:
                bucket = self._buckets[self._next_bucket]
                self._flat.on_ready(bucket.start, bucket.stop)
            self._start(self._next_bucket)
            self._next_bucket += 1
