"""Scales the residual of an exchange with error feedback when a gradient was clipped.

Gradients are clipped after the exchange, so the residual holds a part of the unclipped gradient.
After an outlier that part would swamp the gradients of many later steps. With c <= 1 the factor by
which a step's gradient was scaled, and `usual` = 1 at first:

    if c < usual / 2:   residual <- residual * c / usual;   usual <- usual / 2
    else:               usual <- c

The residual is added to the next gradient before that is clipped in its turn. So a factor that all
steps share must not be applied here: it would shrink the residual twice, and error feedback would
be lost in a run that clips every step.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from hpctrain.exchange.base import Exchange, has_residual
from hpctrain.exchange.dense_allreduce import DenseExchange, has_gpu_residual
from hpctrain.state import Placed, State
from hpctrain.transport.pinned_memory import AsyncHostCopy

_Norm = float | Tensor | None

_OUTLIER_RATIO = 0.5
"""A step is an outlier if its clipping factor is less than this share of the usual one."""
_SAMPLE_RUNS = 4096
_RUN_LENGTH = 8
"""The gradient sample consists of about this many runs of this many adjacent elements."""
_USUAL_KEY = "usual_clip_factor"
"""The name of a tensor in the exchange's state."""


class ResidualClipping:
    """Shrinks the error-feedback residual after an unusually large gradient was clipped.

    Otherwise the unsent, unclipped part of that gradient would swamp many later steps.

    Args:
        exchange: The gradient exchange; if it has no residual, nothing is scaled.
    """

    def __init__(self, exchange: Exchange) -> None:
        self.exchange = exchange
        self.enabled = has_residual(exchange)
        self._usual_factor: float | Tensor = 1.0
        self._factor: float | Tensor | AsyncHostCopy | None = None
        """The clipping factor of the last update, until `scale_residual_if_outlier` uses it."""

    def record_gradient_clipping(self, before: _Norm, limit: _Norm) -> None:
        """Record that a gradient of norm `before` was clipped to `limit`; None if it was not.

        This does not wait for a GPU. Only the last call before `scale_residual_if_outlier` counts.
        """
        if not self.enabled or before is None or limit is None:
            return
        if isinstance(before, Tensor) or before != 0:  # testing a tensor would wait for its GPU
            factor = limit / before
            self._factor = factor
            if isinstance(factor, Tensor) and not has_gpu_residual(self.exchange):
                self._factor = AsyncHostCopy(factor)

    @property
    def factor_copy(self) -> AsyncHostCopy | None:
        """The last update's clipping factor, if it is being copied from a GPU."""
        return self._factor if isinstance(self._factor, AsyncHostCopy) else None

    def scale_residual_if_outlier(self) -> None:
        """Shrink the error-feedback residual if the last gradient was clipped unusually hard.

        Call it after the next forward pass: by then a GPU has computed the factor.
        """
        factor = self._factor
        self._factor = None
        if factor is None:
            return
        if isinstance(factor, AsyncHostCopy):
            factor = factor.wait_and_get_tensor()
        if isinstance(factor, Tensor) and factor.is_cuda and has_gpu_residual(self.exchange):
            self._scale_on_gpu(self.exchange, factor)
        else:
            self._scale_on_host(float(factor))

    def _scale_on_host(self, factor: float) -> None:
        usual = float(self._usual_factor)
        if factor < _OUTLIER_RATIO * usual:
            self.exchange.scale_residual(factor / usual)
            self._usual_factor = _OUTLIER_RATIO * usual
        else:
            # A zero gradient gives a NaN factor, which this comparison also replaces by 1.
            self._usual_factor = factor if factor < 1.0 else 1.0

    def _scale_on_gpu(self, exchange: DenseExchange, factor: Tensor) -> None:
        """Apply the rule of `_scale_on_host` without reading the factor."""
        # DDP's hook may run on another stream than the optimizer, which has allocated the factor.
        factor.record_stream(torch.cuda.current_stream(factor.device))
        factor = factor.double().reshape(())
        if not isinstance(self._usual_factor, Tensor):
            self._usual_factor = torch.full_like(factor, self._usual_factor)
        usual = self._usual_factor
        threshold = _OUTLIER_RATIO * usual
        is_outlier = factor < threshold
        exchange.scale_residual(torch.where(is_outlier, factor / usual, 1.0).float())
        capped = torch.where(factor < 1.0, factor, 1.0)  # unlike `clamp`, it also replaces NaN
        torch.where(is_outlier, threshold, capped, out=usual)

    def state(self) -> State:
        """Return the gradient compressor's state and the typical clipping factor to checkpoint.

        The typical factor is the baseline against which outlier gradients are detected.
        """
        self.scale_residual_if_outlier()
        state = self.exchange.committed_state()
        if not self.enabled:
            return state
        usual = torch.tensor([float(self._usual_factor)], dtype=torch.float64, device="cpu")
        tensors = state.tensors | {_USUAL_KEY: Placed(usual, "per_rank", "reset")}
        return State(tensors, state.counters)

    def load_state(self, state: State) -> None:
        """Restore the gradient compressor's state and the typical clipping factor on a resume.

        Raises:
            ConfigError: the state is of another exchange.
        """
        tensors = dict(state.tensors)
        usual = tensors.pop(_USUAL_KEY, None)
        self.exchange.load_state(State(tensors, state.counters))
        self._usual_factor = 1.0 if usual is None else float(usual.tensor)
        self._factor = None


class CustomLoopResidualClipping(ResidualClipping):
    """Shrinks the error-feedback residual when a user's own loop clips an outlier gradient.

    The clipping factor is inferred from the gradient norms after backward and before the update.
    """

    _unclipped_norm: Tensor | None = None
    """The sampled norm of the gradient after the last backward pass, without the loss scale."""

    def record_unclipped_norm(self, gradient_N: Tensor, loss_scale: float | Tensor) -> None:
        """Record the norm of the averaged gradient, or of a part of it, before it is clipped."""
        self._unclipped_norm = _sampled_gradient_norm(gradient_N) / loss_scale

    @torch.no_grad()
    def infer_clipping_factor(self, gradient_N: Tensor, optimizer: Any) -> None:
        """Work out by how much the user's loop has clipped the gradient, just before the update.

        `gradient_N` has the elements that were given to `record_unclipped_norm`, with the values
        that `optimizer` will use.
        """
        if self._unclipped_norm is None:
            return
        norm = _sampled_gradient_norm(gradient_N)
        # A GradScaler leaves it to a fused optimizer to divide by the loss scale.
        if (loss_scale := getattr(optimizer, "grad_scale", None)) is not None:
            norm = norm / loss_scale
        self.record_gradient_clipping(self._unclipped_norm, norm)

    def forget_clipping_factor(self) -> None:
        """Leave the residual unscaled, because the measured gradient was not applied as a whole."""
        self._factor = None

    def replace_exchange(self, exchange: Exchange) -> None:
        """Point to the new gradient communication object, rebuilt after parameters were added."""
        self.exchange = exchange
        self._unclipped_norm = None


def _sampled_gradient_norm(gradient_P: Tensor) -> Tensor:
    """Return the float64 norm of an evenly spaced gradient sample, on its device.

    Clipping by norm scales all elements alike, so a sample shows the factor at almost no cost.
    """
    sample = gradient_P
    if len(gradient_P) > _SAMPLE_RUNS * _RUN_LENGTH:
        # An even stride would miss columns of a matrix whose width is a power of two.
        odd_stride = (len(gradient_P) // _SAMPLE_RUNS) | 1
        sample = gradient_P.unfold(0, _RUN_LENGTH, odd_stride)
    norm: Tensor = torch.linalg.vector_norm(sample, dtype=torch.float64)
    return norm
