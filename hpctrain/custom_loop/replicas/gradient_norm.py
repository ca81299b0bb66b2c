"""Measures the gradient norm at the end of `backward()`, before a custom training loop clips it."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor, nn

from hpctrain import torch_compat
from hpctrain.params import vector_ops


class GradientNormTracker:
    """Measures the norm of this rank's gradient after every backward pass. All methods are local.

    Args:
        parameters: The trainable parameters; for a sharded one, only the local shard counts.
    """

    def __init__(self, parameters: Iterable[nn.Parameter]) -> None:
        self._params = list(parameters)
        self._norms_B: Tensor | None = None
        """Norms of the gradient's blocks after the last backward pass since `reset`."""
        self._queued_pass_id: int | None = None
        """Autograd's id of the backward pass for which a measurement is queued."""
        hook = self._queue_norm_measurement
        self._hooks = [p.register_post_accumulate_grad_hook(hook) for p in self._params]

    def squared_norm(self) -> float:
        """Return the squared gradient norm as measured after the last backward pass.

        If no backward pass produced the gradients, their current values are measured.
        """
        if all(parameter.grad is None for parameter in self._params):
            return 0.0
        self._measure_norm()
        assert self._norms_B is not None
        return float(self._norms_B.double().square().sum())

    def reset(self) -> None:
        """Discard the stored gradient norm after an optimizer step, so that it is measured anew."""
        self._norms_B = None

    def close(self) -> None:
        """Remove the gradient hooks from the parameters."""
        for hook in self._hooks:
            hook.remove()

    def _queue_norm_measurement(self, parameter: Tensor) -> None:
        """Queue one norm measurement at the end of the running backward pass."""
        self._norms_B = None
        if (task := torch_compat.backward_pass_id()) != self._queued_pass_id:
            self._queued_pass_id = task
            torch_compat.queue_post_backward_callback(self._measure_norm)

    @torch.no_grad()
    def _measure_norm(self) -> None:
        gradients = [p.grad for p in self._params if p.grad is not None]
        if self._norms_B is None and gradients:
            shards = map(torch_compat.dtensor_local_shard, gradients)
            values = (g.coalesce().values() if g.is_sparse else g for g in shards)
            self._norms_B = vector_ops.block_norms(values)
