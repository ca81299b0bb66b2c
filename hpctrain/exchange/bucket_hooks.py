"""Autograd hooks that start each gradient bucket's communication during the backward pass."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import nn

from hpctrain.errors import UsageError
from hpctrain.exchange.buckets import GradientBucket
from hpctrain.params.flat import FlatModel


class ReadyBuckets:
    """Autograd hooks that start each gradient bucket's communication during backward, as in DDP.

    They call `start(index)` once per step for each bucket, as soon as it is ready.

    A bucket is ready when all of its parameters have their gradients. Buckets start in an order
    that is fixed before the pass, so every rank issues the same sequence of collectives. A bucket
    whose parameters received no gradient (an unused parameter, a rank without samples) starts in
    `finish`. All methods are local; `start` may be collective.

    With torch's `SyncBatchNorm` on GPUs, all buckets start in `finish`. That layer communicates
    during the backward pass, and two NCCL groups must not have work in flight at the same time.

    Gradients may arrive on any CUDA stream, such as FSDP2's for its reduce-scatters. The stream
    that is current in `start`, and after `finish`, follows all gradients that have arrived.

    Args:
        flat: The model; hooks on its parameters observe the backward pass.
        buckets: The buckets, which together hold every parameter.
        start: Starts the communication of one bucket.
        any_order: True if `start` takes the model's `arrival_order` in place of the index order.
    """

    def __init__(
        self,
        flat: FlatModel,
        buckets: Sequence[GradientBucket],
        start: Callable[[int], None],
        *,
        any_order: bool = False,
    ) -> None:
        self._flat = flat
        self._buckets = buckets
        self._start = start
        self._any_order = any_order
        self.order = list(range(len(buckets)))
        """The indices of the buckets, in the order in which they start in this step."""
        self._has_started = bytearray(len(flat.parameters))
        """For each parameter, 1 once the communication of its gradient has started."""
        has_sync_norm = any(isinstance(layer, nn.SyncBatchNorm) for layer in flat.module.modules())
        self._gpu = flat.device if flat.device.type == "cuda" else None
        self._overlaps = not (has_sync_norm and self._gpu)
        self._last_stream: torch.cuda.Stream | None = None
        """The stream on which this step's latest gradient has arrived."""
        self.armed = False
        """True if the next backward pass is the step's last, and so starts the buckets."""
        self.n_started = 0
        self._missing = [0] * len(buckets)
        """For each bucket, the number of its parameters that still lack their gradient."""
        self._buckets_of: dict[int, list[int]] = {}
        """The bucket indices of each parameter; a large parameter spans several buckets."""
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
        if self._any_order:
            # A bucket is expected to be ready when the last of its gradients arrives.
            arrivals = self._flat.arrival_order
            ready_at = [
                max(arrivals[position] for position in bucket.parameters)
                for bucket in self._buckets
            ]
            self.order = sorted(range(len(ready_at)), key=ready_at.__getitem__)
        self._has_started = bytearray(len(self._has_started))
        self.n_started = 0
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
            self.arm()  # resets the record of started buckets from the previous step
        self.armed = False
        self._follow_earlier_gradients()
        self._last_stream = None
        flat = self._flat
        for position in self._buckets_of:
            parameter = flat.parameters[position]
            is_missing = was_armed and not self._has_gradient[position]
            if self._has_started[position]:
                continue  # its part of the flat vector is being communicated
            if is_missing or not flat.owns_gradient(parameter):
                flat.collect_gradient(parameter)
        self._start_buckets_until(len(self._buckets))

    def close(self) -> None:
        """Remove the gradient hooks from the model's parameters."""
        for hook in self._hooks:
            hook.remove()

    def _on_gradient(self, position: int, parameter: torch.Tensor) -> None:
        """Note that a parameter has its gradient, and start the buckets that are now due."""
        assert isinstance(parameter, nn.Parameter)
        indices = self._buckets_of[position]
        if self.armed and self._has_started[position]:
            raise UsageError(
                f"a gradient of {self._buckets[indices[0]].name} arrived after its all-reduce "
                "had started: a layer is used in several reentrant checkpoints. Call "
                "torch.utils.checkpoint.checkpoint with use_reentrant=False"
            )
        self._follow_earlier_gradients()
        # The gradient must be where the exchange reads it before its bucket can start.
        self._flat.collect_gradient(parameter)
        if not self.armed or self._has_gradient[position]:
            return
        self._has_gradient[position] = 1
        for index in indices:
            self._missing[index] -= 1
        if not self._overlaps:
            return
        # A ready bucket waits for those before it, so that all ranks start them in one order.
        ready = self.n_started
        while ready < len(self.order) and not self._missing[self.order[ready]]:
            ready += 1
        self._start_buckets_until(ready)

    def _follow_earlier_gradients(self) -> None:
        """Make the current CUDA stream wait for the gradients so far, without blocking the host."""
        if self._gpu:
            stream = torch.cuda.current_stream(self._gpu)
            if self._last_stream not in (None, stream):
                stream.wait_stream(self._last_stream)
            self._last_stream = stream

    def _start_buckets_until(self, end: int) -> None:
        """Start communicating those of the first `end` buckets in `order` that have not started."""
        for index in self.order[self.n_started : end]:
            # The local gradient is measured first, because the all-reduce overwrites it.
            if self._flat.on_ready is not None:
                self._flat.on_ready(self._buckets[index].start, self._buckets[index].stop)
            self._start(index)
            for position in self._buckets[index].parameters:
                self._has_started[position] = 1
            self.n_started += 1
