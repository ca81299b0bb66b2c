"""Synchronized batch normalization over the samples of all ranks, on CPUs and GPUs.

    mean_C, var_C <- over the batches of all ranks, weighted by their numbers of samples

Each layer does one all-reduce of 2 C + 1 numbers in the forward and in the backward pass. The
gradient flows through it, so a step equals that of a single process with the full batch, even if
the ranks' batch sizes differ. Torch's SyncBatchNorm does the same on GPUs only, through
torch.distributed. Every rank must run the same layers in the same order.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, ClassVar, Protocol

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from hpctrain import torch_compat
from hpctrain.errors import UsageError, warn_user
from hpctrain.state import Counter
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.pinned_memory import pinned_copy

_TORCH_FORWARDS = (torch_compat.BatchNormBase.forward, nn.SyncBatchNorm.forward)
_IS_SYNCHRONIZED = "syncs_batchnorm"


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
    module: nn.Module,
    comm: Communicator,
    weights: RankLossWeight,
    is_active: Callable[[], bool] = lambda: True,
) -> Callable[[], None]:
    """Make every batch normalization layer of `module` use all ranks' samples, in place. Local.

    Parameter names and buffers are unchanged. While `is_active` returns False, the layers behave
    as they did before.

    Returns:
        A function that restores the layers' original classes.
    """
    changed: list[tuple[nn.Module, type]] = []
    for layer in module.modules():
        if isinstance(layer, torch_compat.BatchNormBase) and not isinstance(layer, _SyncBatchNorm):
            original = type(layer)
            changed.append((layer, original))
            attributes = {
                "comm": comm,
                "weights": weights,
                "is_active": staticmethod(is_active),
                "has_own_forward": original.forward not in _TORCH_FORWARDS,
            }
            # A subclass of the same name, in which the mixin's `forward` takes precedence.
            layer.__class__ = type(original.__name__, (_SyncBatchNorm, original), attributes)

    def undo() -> None:
        for layer, original in changed:
            layer.__class__ = original

    return undo


class TorchSyncBatchNorms:
    """Synchronizes a model's `torch.nn.SyncBatchNorm` layers, on any device and with any backend.

    Without a process group, torch would normalize each rank's samples separately. A run that has
    begun that way continues that way.

    Args:
        model: The model, which may have no such layers.
        comm: The ranks whose samples are normalized together.
    """

    def __init__(self, model: nn.Module, comm: Communicator) -> None:
        self._layers = [layer for layer in model.modules() if isinstance(layer, nn.SyncBatchNorm)]
        self._comm = comm

    @property
    def communicates(self) -> bool:
        """True if there are layers to synchronize, and other ranks."""
        return bool(self._layers) and self._comm.size > 1

    def convert(
        self, weights: RankLossWeight, is_active: Callable[[], bool] = lambda: True
    ) -> Callable[[], None]:
        """Apply `convert_to_sync_batchnorm` to the layers, and return its result. Collective."""
        layers = nn.ModuleList(self._layers)
        comm = self._comm.duplicate()
        return convert_to_sync_batchnorm(
            layers, comm, weights, lambda: self.communicates and is_active()
        )

    @property
    def counters(self) -> dict[str, Counter]:
        """The entry by which a checkpoint says that the layers are synchronized."""
        return {_IS_SYNCHRONIZED: True} if self._layers else {}

    def load_counters(self, counters: Mapping[str, Counter]) -> None:
        """Leave the layers to torch if the resumed run has done so. Local."""
        if counters.get(_IS_SYNCHRONIZED):
            return
        if self.communicates and self._comm.rank == 0 and not has_process_group():
            warn_user(
                "warning: SyncBatchNorm keeps normalizing each rank's samples separately, as this "
                "run has done so far. A new run synchronizes it"
            )
        self._layers = []


def has_process_group() -> bool:
    """Return True if torch.distributed is initialized, as torch's `SyncBatchNorm` needs. Local."""
    return torch.distributed.is_available() and torch.distributed.is_initialized()


class _SyncBatchNorm(torch_compat.BatchNormBase):
    """Mixin that replaces a batch normalization layer's statistics by those of all ranks."""

    comm: ClassVar[Communicator]
    weights: ClassVar[RankLossWeight]
    is_active: ClassVar[Callable[..., bool]]
    has_own_forward: ClassVar[bool]

    def forward(self, input: Tensor, *args: Any, **kwargs: Any) -> Tensor:  # noqa: A002
        """Normalize (B, C, ...) with the statistics of all ranks. Collective in training mode.

        Raises:
            UsageError: On all ranks, if they have only one value per channel in total.
        """
        if not (self.training and self.is_active()):
            return super().forward(input, *args, **kwargs)
        if self.has_own_forward:  # it may do more than normalize, such as apply an activation
            with _RedirectBatchNorm(self.normalize):
                return super().forward(input, *args, **kwargs)
        torch_compat.check_batchnorm_input(self, input)
        running_stats: tuple[Tensor | None, Tensor | None] = None, None
        momentum = self.momentum or 0.0
        if self.track_running_stats and self.num_batches_tracked is not None:
            running_stats = self.running_mean, self.running_var
            self.num_batches_tracked.add_(1)
            if self.momentum is None:
                momentum = 1.0 / float(self.num_batches_tracked)
        affine = self.weight, self.bias
        return self.normalize(input, *running_stats, *affine, momentum=momentum, eps=self.eps)

    def normalize(
        self,
        input: Tensor,  # noqa: A002
        running_mean: Tensor | None,
        running_var: Tensor | None,
        weight: Tensor | None,
        bias: Tensor | None,
        *,
        momentum: float,
        eps: float,
    ) -> Tensor:
        """Compute torch's `batch_norm` in training mode over all ranks' samples. Collective."""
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
        if running_mean is not None and running_var is not None:
            with torch.no_grad():
                unbiased_C = var_C * (n / (n - 1).clamp_min(1.0))
                running_mean.lerp_(mean_C.to(running_mean), momentum)
                running_var.lerp_(unbiased_C.to(running_var), momentum)
        shape = [1, -1] + [1] * (inputs.dim() - 2)  # (1, C, 1, 1) for images
        scale_C = (var_C + eps).rsqrt()
        shift_C = torch.zeros_like(mean_C)
        if weight is not None:
            scale_C = scale_C * weight
        if bias is not None:
            shift_C = shift_C + bias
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


class _RedirectBatchNorm(TorchFunctionMode):
    """Context in which `normalize` takes the place of torch's `batch_norm` in training mode."""

    def __init__(self, normalize: Callable[..., Tensor]) -> None:
        super().__init__()
        self._normalize = normalize

    def __torch_function__(
        self, func: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = dict(kwargs or {})
        # `batch_norm` passes all its optional arguments on by name.
        if func is nn.functional.batch_norm and kwargs["training"]:
            del kwargs["training"]
            return self._normalize(*args, **kwargs)
        return func(*args, **kwargs)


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
