"""Exact per-sample gradients, computed with torch.func.

    g_i = gradient of the loss of sample i alone at the current parameters, i = 1..B

An ordinary backward pass gives only their sum. `vmap(grad(functional_call))` gives each one and
holds all B x P numbers at once, so `chunk` limits the number of samples processed together.

This costs 4 to 60 times as much as the ordinary gradient, depending on the model and the batch
size. Group means (noise_scale_estimate.py) give nearly the same information at almost no cost.
Per-sample gradients serve full-dataset measurements, per-layer reports, and as the reference for
testing estimators.

The module keeps its train or eval mode. Random layers (dropout in training mode) sample
independently for each sample, and that noise counts as part of its gradient. Batch normalization is
rejected in both modes: it makes a sample's loss depend on the rest of the batch, so its gradient is
not defined. (DiveBatch's code switches to the running statistics for this backward pass, which
differentiates a different loss than the one trained.)

Attention uses torch's math kernel, the only one that vmap supports; it holds (T, T) numbers per
head.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap
from torch.nn.attention import SDPBackend, sdpa_kernel

from hpctrain import torch_compat
from hpctrain.data.loading.nested_batch import BatchData, NestedBatch, iter_leaves, map_tensors
from hpctrain.errors import ConfigError
from hpctrain.params.complex_tensors import view_as_real_if_complex

SampleLoss = Callable[[nn.Module, BatchData, BatchData], Tensor]
"""A function from (module, inputs (B, ...), targets (B, ...)) to the (B,) per-sample losses."""

CHUNK_FLOATS = 1 << 24
"""Default number of gradient elements held in memory at once: 64 MiB in float32."""


@dataclass(frozen=True)
class PerSampleGradients:
    """The per-sample gradients of a batch, as one tensor for each model parameter."""

    parts: dict[str, Tensor]
    """Maps each parameter name to its (B, *parameter shape) per-sample gradients."""

    def squares(self) -> Tensor:
        """Return the (B, L) float64 squared gradient norms by sample and parameter. Pure."""
        rows = [g.flatten(1).square().sum(1, dtype=torch.float64) for g in self.parts.values()]
        return torch.stack(rows, 1)

    def total(self) -> Tensor:
        """Return the sum of the per-sample gradients as a flat (P,) float64 vector. Pure."""
        return torch.cat([g.sum(0, dtype=torch.float64).flatten() for g in self.parts.values()])

    def products(self, other: PerSampleGradients) -> Tensor:
        """Return the (B, B') float64 inner products with another batch's gradients. Pure."""
        total = torch.zeros((), dtype=torch.float64)
        for name, g in self.parts.items():
            total = total + g.flatten(1).double() @ other.parts[name].flatten(1).double().T
        return total


class PerSample:
    """Computes per-sample gradients of a module under a loss function with `vmap`.

    Args:
        module: The model. Parameters with `requires_grad` count, and tied ones count once.
        loss: Returns each sample's loss, which must depend only on that sample and the parameters.

    Raises:
        ConfigError: the module has batch normalization, or no trainable parameters.
    """

    def __init__(self, module: nn.Module, loss: SampleLoss) -> None:
        check_no_batch_norm(module)
        self._module_with_loss = _ModuleWithLoss(module, loss)
        self._names = [name for name, p in module.named_parameters() if p.requires_grad]
        if not self._names:
            raise ConfigError("the model has no trainable parameter; there is no gradient to take")

    @property
    def names(self) -> list[str]:
        """Names of the trainable parameters, in the order that all results use."""
        return list(self._names)

    @property
    def sizes(self) -> list[int]:
        """Number of real elements of each trainable parameter; P in total."""
        return [view_as_real_if_complex(p).numel() for p in self._trainable_parameters().values()]

    def chunk(self, floats: int = CHUNK_FLOATS) -> int:
        """Return how many samples' gradients fit into `floats` elements; at least one."""
        return max(1, floats // sum(self.sizes))

    def gradients(self, inputs: BatchData, targets: BatchData) -> PerSampleGradients:
        """Compute the gradient of each sample in a batch, without modifying `.grad`.

        Args:
            inputs: (B, ...), B >= 1.
            targets: (B, ...).

        Raises:
            ConfigError: the model cannot be differentiated sample by sample.
        """
        parameters = {name: p.detach() for name, p in self._trainable_parameters().items()}
        tensors = [*_flatten_tensors(inputs), *_flatten_tensors(targets)]

        def sample_loss(parameters: dict[str, Tensor], *of_sample: Tensor) -> Tensor:
            rest = iter(of_sample)
            renamed = {f"module.{name}": p for name, p in parameters.items()}
            batch_of_one = (
                _rebuild_batch_of_one(inputs, rest),
                _rebuild_batch_of_one(targets, rest),
            )
            loss_1: Tensor = functional_call(self._module_with_loss, renamed, batch_of_one)
            return loss_1[0]

        in_dims = (None,) + (0,) * len(tensors)  # all samples share the parameters
        grad_fn = vmap(grad(sample_loss), in_dims=in_dims, randomness="different")
        try:
            with sdpa_kernel(SDPBackend.MATH):
                parts = grad_fn(parameters, *tensors)
        except RuntimeError as error:
            raise ConfigError(
                "the gradient of single samples cannot be taken of this model; its forward pass "
                "must be a function of tensors that torch.func.vmap can map (no .item(), no branch "
                f"on values, no buffer changed in place). torch says: {error}"
            ) from error
        return PerSampleGradients({name: view_as_real_if_complex(g) for name, g in parts.items()})

    @torch.enable_grad()
    def gradients_in_turn(self, batches: Iterable[Iterable[BatchData]]) -> PerSampleGradients:
        """Compute the gradients of batches (inputs, targets) of one sample each, without `vmap`."""
        parameters = list(self._trainable_parameters().values())
        by_sample = [
            torch.autograd.grad(self._module_with_loss(*batch), parameters, materialize_grads=True)
            for batch in batches
        ]
        stacked = (view_as_real_if_complex(torch.stack(g)) for g in zip(*by_sample, strict=True))
        return PerSampleGradients(dict(zip(self._names, stacked, strict=True)))

    def chunks(
        self, inputs: BatchData, targets: BatchData, chunk: int | None = None
    ) -> Iterator[PerSampleGradients]:
        """Yield per-sample gradients in order, `chunk` samples at a time (default: `chunk()`)."""
        size = chunk or self.chunk()
        for x, y in zip(inputs.split(size), targets.split(size), strict=True):
            yield self.gradients(x, y)

    def _trainable_parameters(self) -> dict[str, nn.Parameter]:
        named = dict(self._module_with_loss.module.named_parameters())
        return {name: named[name] for name in self._names}


class _ModuleWithLoss(nn.Module):
    """Wraps a module and its loss in one forward pass, so that `functional_call` can run both."""

    def __init__(self, module: nn.Module, loss: SampleLoss) -> None:
        # Do not call train() or eval() here: the wrapped module must keep its mode.
        super().__init__()
        self.module = module
        self.loss = loss

    def forward(self, inputs: BatchData, targets: BatchData) -> Tensor:
        return self.loss(self.module, inputs, targets)


def _flatten_tensors(part: BatchData) -> list[Tensor]:
    tree = part.tree if isinstance(part, NestedBatch) else part
    return [tensor for tensor in iter_leaves(tree) if isinstance(tensor, Tensor)]


def _rebuild_batch_of_one(part: BatchData, tensors: Iterator[Tensor]) -> BatchData:
    """Rebuild the nested structure of `part` as a batch of one from one sample's tensors."""
    if isinstance(part, NestedBatch):
        return NestedBatch(map_tensors(part.tree, lambda _: next(tensors)[None]), 1)
    return next(tensors)[None]


def check_no_batch_norm(module: nn.Module) -> None:
    """Check that a module has no batch normalization, which per-sample gradients rule out.

    Raises:
        ConfigError: it has; the message names the first such layer.
    """
    for name, part in module.named_modules():
        if isinstance(part, torch_compat.BatchNormBase):
            raise ConfigError(
                f'the layer "{name}" ({type(part).__name__}) is batch normalization: a sample\'s '
                "loss then depends on the others in its batch, and the gradient of one sample is "
                "not defined. Take a model with group or layer normalization (resnet20: model.norm "
                '= "group"); the estimate from groups of samples during training works with both'
            )
