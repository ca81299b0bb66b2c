"""Measures the gradient norm at the end of `backward()`, before a custom training loop clips it."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor, nn

from hpctrain import torch_compat
from hpctrain.models import vector_ops
from hpctrain.models.dtensor import local_shard


class GradientNormTracker:
    """Measures the norm of this rank's gradient after every backward pass. All methods are local.

    Args:
        parameters: The trainable parameters; for a sharded one, only the local shard counts.
    """

    def __init__(self, parameters: Iterable[nn.Parameter]) -> None:
        self._params = list(parameters)
        self._squared_norm: Tensor | None = None
        """Squared norm after the last backward pass since `reset`, on the gradient's device."""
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
        assert self._squared_norm is not None
        return float(self._squared_norm)

    def reset(self) -> None:
        """Discard the stored gradient norm after an optimizer step, so that it is measured anew."""
        self._squared_norm = None

    def close(self) -> None:
        """Remove the gradient hooks from the parameters."""
        for hook in self._hooks:
            hook.remove()

    def _queue_norm_measurement(self, parameter: Tensor) -> None:
        """Queue one norm measurement at the end of the running backward pass."""
        self._squared_norm = None
        if (task := torch_compat.backward_pass_id()) != self._queued_pass_id:
            self._queued_pass_id = task
            torch_compat.queue_post_backward_callback(self._measure_norm)

    @torch.no_grad()
    def _measure_norm(self) -> None:
        gradients = [local_shard(p.grad) for p in self._params if p.grad is not None]
        if self._squared_norm is None and gradients:
            values = (g.coalesce().values() if g.is_sparse else g for g in gradients)
            norms = [vector_ops.norm(g.flatten()) for g in values]
            self._squared_norm = torch.stack(norms).square().sum()
