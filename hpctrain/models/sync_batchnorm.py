"""Synchronized batch normalization over the samples of all ranks, on CPUs and GPUs.

    mean_C, var_C <- over the batches of all ranks, weighted by their numbers of samples

Each layer does one all-reduce of 2 C + 1 numbers in the forward and in the backward pass. The
gradient flows through it, so a step equals that of a single process with the full batch, even if
the ranks' batch sizes differ. Torch's SyncBatchNorm does the same on GPUs only, through
torch.distributed. Every rank must run the same layers in the same order.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar, Protocol

import torch
from torch import Tensor, nn

from hpctrain.compat import torch_compat
from hpctrain.errors import UsageError, warn_user
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.pinned_memory import pinned_copy


class RankLossWeight(Protocol):
    """Protocol that tells synchronized batch norm how much this rank's batch counts.

    Ranks may have different batch sizes, so their gradients are averaged with different weights.
    """

    loss_weight: float
    """The weight of this rank's loss; 0 if its batch is only padding."""

    @property
    def grad_scale(self) -> float:
        """The weight of this rank's gradients in the average over all ranks, if not yet applied.

        The gradients are multiplied by it as autograd produces them; it is 1 if the loss has been
        weighted already. Synchronized batch norm needs it to weight the gradients that it
        all-reduces in the backward pass.
        """


def convert_to_sync_batchnorm(
    module: nn.Module, comm: Communicator, weights: RankLossWeight
) -> Callable[[], None]:
    """Make every batch normalization layer of `module` use all ranks' samples, in place. Local.

    Parameter names and buffers are unchanged.

    Returns:
        A function that restores the layers' original classes.
    """
    changed: list[tuple[nn.Module, type]] = []
    for layer in module.modules():
        if isinstance(layer, torch_compat.BatchNormBase) and not isinstance(layer, _SyncBatchNorm):
            original = type(layer)
            changed.append((layer, original))
            attributes = {"comm": comm, "weights": weights}
            # A subclass of the same name, in which the mixin's `forward` takes precedence.
            layer.__class__ = type(original.__name__, (_SyncBatchNorm, original), attributes)

    def undo() -> None:
        for layer, original in changed:
            layer.__class__ = original

    return undo


def warn_if_batch_norm_stays_local(model: nn.Module, ranks: int) -> None:
    """Warn if torch's `SyncBatchNorm` has no process group, and so synchronizes nothing. Local."""
    has_group = torch.distributed.is_available() and torch.distributed.is_initialized()
    has_layer = any(isinstance(layer, nn.SyncBatchNorm) for layer in model.modules())
    if ranks > 1 and has_layer and not has_group:
        warn_user(
            "warning: SyncBatchNorm normalizes each rank's samples separately here, because "
            "torch.distributed is not initialized. In a script, use plain batch normalization "
            "with attach(..., sync_batchnorm=True)"
        )


class _SyncBatchNorm(torch_compat.BatchNormBase):
    """Mixin that replaces a batch normalization layer's statistics by those of all ranks."""

    comm: ClassVar[Communicator]
    weights: ClassVar[RankLossWeight]

    def forward(self, input: Tensor) -> Tensor:  # noqa: A002
        """Normalize (B, C, ...) with the statistics of all ranks. Collective in training mode.

        Raises:
            UsageError: On all ranks, if they have only one value per channel in total.
        """
        if not self.training:
            return super().forward(input)
        torch_compat.check_batchnorm_input(self, input)
        inputs = input.float() if input.dtype in (torch.float16, torch.bfloat16) else input
        axes = [axis for axis in range(inputs.dim()) if axis != 1]
        # The number of values per channel. A batch that is only padding counts for nothing.
        count = inputs.numel() / inputs.shape[1] if self.weights.loss_weight else 0.0
        var_C, mean_C = torch.var_mean(inputs, axes, correction=0)
        mean_C = mean_C.double()
        var_C = var_C.double()
        sums = torch.cat([mean_C.new_tensor([count]), count * mean_C, count * (var_C + mean_C**2)])
        total: Tensor = DifferentiableAllreduce.apply(
            sums, self.comm, self.weights, _reject_single_sample
        )
        n = total[0].detach()
        sum_C, squares_C = total[1:].chunk(2)
        mean_C = sum_C / n
        var_C = (squares_C / n - mean_C**2).clamp_min(0.0)
        self._update_running_stats(n, mean_C.detach(), var_C.detach())
        shape = [1, -1] + [1] * (inputs.dim() - 2)  # (1, C, 1, 1) for images
        scale_C = (var_C + self.eps).rsqrt()
        shift_C = torch.zeros_like(mean_C)
        if self.affine:
            scale_C = scale_C * self.weight
            shift_C = shift_C + self.bias
        shift_C = shift_C - mean_C * scale_C
        scale, shift = (part_C.to(inputs.dtype).view(shape) for part_C in (scale_C, shift_C))
        out: Tensor = inputs * scale + shift
        return out.to(input.dtype)

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Copy and pickle the layer as an instance of its original class. Local."""
        # Use pickle protocol 1, because later protocols would refer to the dynamically created
        # subclass.
        reduced: Any = super().__reduce_ex__(1)
        make, (dynamic_class, *args), *state = reduced
        _, original_class = dynamic_class.__bases__
        return make, (original_class, *args), *state

    @torch.no_grad()
    def _update_running_stats(self, n: Tensor, mean_C: Tensor, var_C: Tensor) -> None:
        """Update the running mean and the unbiased running variance, as torch does."""
        if not self.track_running_stats or self.running_mean is None or self.running_var is None:
            return
        assert self.num_batches_tracked is not None
        self.num_batches_tracked.add_(1)
        factor = self.momentum
        if factor is None:
            factor = 1.0 / float(self.num_batches_tracked)
        self.running_mean.lerp_(mean_C.to(self.running_mean), factor)
        unbiased_C = var_C * (n / (n - 1).clamp_min(1.0))
        self.running_var.lerp_(unbiased_C.to(self.running_var), factor)


def _reject_single_sample(total: Tensor) -> None:
    """Raise `UsageError` if the all-reduced sample count of a batch normalization is 1."""
    if total[0] == 1:
        raise UsageError(
            "batch normalization got a single sample over all ranks and has nothing to "
            "normalize it by: leave out such a last batch (DataLoader(..., drop_last=True))"
        )


class DifferentiableAllreduce(torch.autograd.Function):
    """Differentiable all-reduce (sum); its backward pass sums the ranks' weighted gradients.

    The resulting gradient is divided by this rank's weight, because all gradients are multiplied by
    it later. `check` receives the sum on the host. On a GPU, each direction costs one host sync.
    """

    @staticmethod
    def forward(
        ctx: Any,
        values: Tensor,
        comm: Communicator,
        weights: RankLossWeight,
        check: Callable[[Tensor], None] = lambda total: None,
    ) -> Tensor:
        ctx.comm = comm
        ctx.weights = weights
        total = pinned_copy(values.detach(), values.device)
        comm.allreduce(total.numpy())
        check(total)
        return total.to(values.device, non_blocking=True)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None, None]:
        scale = ctx.weights.grad_scale
        weighted = gradients[0].contiguous() * scale
        total = DifferentiableAllreduce.apply(weighted, ctx.comm, ctx.weights)
        # With a weight of 0, this rank's gradients are zeroed later, so any divisor will do.
        return total / (scale or 1.0), None, None, None
