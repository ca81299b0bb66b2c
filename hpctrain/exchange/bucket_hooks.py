"""Autograd hooks that start each gradient bucket's communication during the backward pass."""

from __future__ import annotations

from collections.abc import Callable, Sequence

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
        pairs = [(bucket.index, position) for bucket in buckets for position in bucket.parameters]
        self._has_gradient = bytearray(len(pairs))
        self._hooks = [
            flat.register_gradient_hook(position, self._make_gradient_hook(number, index))
            for number, (index, position) in enumerate(pairs)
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
        if not self.armed:
            self.arm()
        self.armed = False
        for bucket in self._buckets[self._next_bucket :]:
            for position in bucket.parameters:
                if not self._flat.owns_gradient(self._flat.parameters[position]):
                    self._flat.adopt_gradient(self._flat.parameters[position])
        self._start_buckets_until(len(self._buckets))

    def close(self) -> None:
        """Remove the gradient hooks from the model's parameters."""
        for hook in self._hooks:
            hook.remove()

    def _make_gradient_hook(self, number: int, index: int) -> Callable[[torch.Tensor], None]:
        """Create the autograd hook that records that one parameter's gradient has been computed.

        The parameter is in bucket `index`. The hook starts communicating all completed buckets.
        """

        def on_gradient(parameter: torch.Tensor) -> None:
            assert isinstance(parameter, nn.Parameter)
            if not self._flat.owns_gradient(parameter):
                self._flat.adopt_gradient(parameter)
            if not self.armed:
                return
            if index < self._next_bucket:
                raise UsageError(
                    f"a gradient of {self._buckets[index].name} arrived after its all-reduce "
                    "had started: a layer is used in several reentrant checkpoints. Call "
                    "torch.utils.checkpoint.checkpoint with use_reentrant=False"
                )
            if self._has_gradient[number]:
                return
            self._has_gradient[number] = 1
            self._missing[index] -= 1
            ready = self._next_bucket
            while ready < len(self._buckets) and self._missing[ready] == 0:
                ready += 1
            self._start_buckets_until(ready)

        return on_gradient

    def _start_buckets_until(self, end: int) -> None:
        """Start communicating, in order, the gradient buckets below index `end` not yet started."""
        while self._next_bucket < end:
            if self._flat.on_ready is not None:
                bucket = self._buckets[self._next_bucket]
                self._flat.on_ready(bucket.start, bucket.stop)
            self._start(self._next_bucket)
            self._next_bucket += 1
