"""Batch normalisation over the samples of all ranks.

    mean_C, var_C <- over the batches of all ranks, weighted by their numbers of samples

One sum over ranks per layer and direction, of 2 C + 1 numbers. The gradient goes through it, so a
step is that of one process with the whole batch, also where ranks have unequal parts of it. torch's
own SyncBatchNorm does the same on GPUs only, through torch.distributed. Every rank must run the
same layers in the same order.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar, Protocol

import torch
from torch import Tensor, nn

from hpctrain import torch_compat
from hpctrain.errors import UsageError
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.pinned_memory import host_copy


class Weights(Protocol):
    """How much a rank counts in the mean over ranks that makes the gradient."""

    factor: float
    """Of this rank's loss; 0 where its samples only keep it in step."""

    @property
    def pending(self) -> float:
        """By how much this rank's gradients are still to be multiplied in a backward pass."""


def sync_batch_norms(module: nn.Module, comm: Communicator, weights: Weights) -> Callable[[], None]:
    """Let every batch normalisation in `module` see the samples of all ranks. Local.

    Names and buffers stay what they are. Returns what ends it again.
    """
    changed: list[tuple[nn.Module, type]] = []
    for layer in module.modules():
        if isinstance(layer, torch_compat.BatchNormBase) and not isinstance(layer, _Synced):
            own = type(layer)
            changed.append((layer, own))
            layer.__class__ = type(own.__name__, (_Synced, own), {"comm": comm, "weights": weights})

    def undo() -> None:
        for layer, own in changed:
            layer.__class__ = own

    return undo


class _Synced(torch_compat.BatchNormBase):
    """In front of a layer's own class."""

    comm: ClassVar[Communicator]
    weights: ClassVar[Weights]

    def forward(self, input: Tensor) -> Tensor:  # noqa: A002
        """(B, C, ...) -> the same shape. Collective while it trains.

        Raises:
            UsageError: on all ranks; there is a single value over all of them, as with torch alone.
        """
        if not self.training:
            return super().forward(input)
        self._check_input_dim(input)
        inputs = input.float() if input.dtype in (torch.float16, torch.bfloat16) else input
        around = [axis for axis in range(inputs.dim()) if axis != 1]
        count = inputs.numel() / inputs.shape[1] if self.weights.factor else 0.0
        var_C, mean_C = torch.var_mean(inputs, around, correction=0)
        mean_C, var_C = mean_C.double(), var_C.double()
        told = torch.cat([mean_C.new_tensor([count]), count * mean_C, count * (var_C + mean_C**2)])
        total: Tensor = SummedOverRanks.apply(told, self.comm, self.weights, _require_company)
        n = total[0].detach()
        sum_C, squares_C = total[1:].chunk(2)
        mean_C = sum_C / n
        var_C = (squares_C / n - mean_C**2).clamp_min(0.0)
        self._track(n, mean_C.detach(), var_C.detach())
        shape = [1, -1, *[1] * (inputs.dim() - 2)]
        scale_C, shift_C = (var_C + self.eps).rsqrt(), torch.zeros_like(mean_C)
        if self.affine:
            scale_C, shift_C = scale_C * self.weight, shift_C + self.bias
        shift_C = shift_C - mean_C * scale_C
        scale, shift = (part_C.to(inputs.dtype).view(shape) for part_C in (scale_C, shift_C))
        out: Tensor = inputs * scale + shift
        return out.to(input.dtype)

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Copies, and what `torch.save` writes, are of the layer's own class. Local."""
        reduced: Any = super().__reduce_ex__(1)  # later protocols ask for the made class
        make, (made, *more), *state = reduced
        return make, (made.__bases__[1], *more), *state

    @torch.no_grad()
    def _track(self, n: Tensor, mean_C: Tensor, var_C: Tensor) -> None:
        """As torch: the running variance is the unbiased one."""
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


def _require_company(total: Tensor) -> None:
    if total[0] == 1:
        raise UsageError(
            "batch normalisation got a single sample over all ranks and has nothing to "
            "normalise it by: leave out such a last batch (DataLoader(..., drop_last=True))"
        )


class SummedOverRanks(torch.autograd.Function):
    """The sum over ranks; the gradient is summed too, each rank's with its weight.

    What comes out is multiplied by this rank's own weight later, as all its gradients are. `check`
    sees the sum on the host, which waits for a GPU once each way.
    """

    @staticmethod
    def forward(
        ctx: Any,
        values: Tensor,
        comm: Communicator,
        weights: Weights,
        check: Callable[[Tensor], None] = lambda total: None,
    ) -> Tensor:
        ctx.comm, ctx.weights = comm, weights
        total = host_copy(values.detach(), values.device)
        comm.allreduce(total.numpy())
        check(total)
        return total.to(values.device, non_blocking=True)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None, None]:
        own = ctx.weights.pending
        total = SummedOverRanks.apply(gradients[0].contiguous() * own, ctx.comm, ctx.weights)
        return total / (own or 1.0), None, None, None
