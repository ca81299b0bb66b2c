"""The loss of each sample, for every task.

    classification   cross-entropy of the softmax; with one output for two classes, of the sigmoid
    language         the mean over the window's tokens of the softmax cross-entropy (nats per token)
    regression       ½·‖outputs - targets‖², half the sum of squares over a sample's values

A mean over samples is never taken here: the caller sums, and divides by the global count. Where
pixels or tokens have classes of their own, or some do not count, a sample's loss is the sum over
those that do, and `counts` tells how many these are.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from typing import Any, TypeVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from hpctrain import torch_compat
from hpctrain.data.nested_batch import Nested, Part
from hpctrain.data.spec import DataSets, Spec
from hpctrain.errors import ConfigError, DataError

Result = TypeVar("Result")


def per_sample_loss(
    module: nn.Module, spec: Spec, inputs: Part, targets: Part, *, compiles: bool = False
) -> tuple[Tensor, Tensor]:
    """Forward pass, then each sample's loss and correctness. Local.

    Args:
        module: the model. If it has a method `per_sample_loss(inputs, targets)`, that is called
            instead; it returns loss_B, or the pair (loss_B, correct_B). Where items are no pairs,
            it is called with the batch alone.
        spec: the data's description.
        inputs: (B, *input_shape); float inputs are converted to the dtype of the parameters.
        targets: classification int64 (B,); language int64 (B, T); regression float (B, ...) of
            n_outputs numbers each. With `spec.many_labels` int64 (B, ...), and the model's
            outputs are (B, classes, ...).
        compiles: whether torch.compile makes the loss of tokens and pixels: it reads the outputs as
            the model gives them, and writes none of their size but the gradient.

    Returns:
        loss_B in the dtype of the parameters (also under autocast), differentiable, and correct_B
        in the same dtype: 1 or 0 per sample, for language the fraction of tokens predicted, NaN
        for regression and for a model that does not say.

    Raises:
        ConfigError: the model's outputs have the wrong shape.
    """
    dtype = dtype_of(module)
    inputs = floats_as(inputs, dtype)
    own_loss = getattr(module, "per_sample_loss", None)
    if own_loss is not None:
        given = arguments(inputs, targets)
        loss_B, correct_B = _checked(own_loss(*given), len(inputs), dtype)
        own_counts = getattr(module, "counts", None)
        if own_counts is not None:  # a mean over nothing is NaN
            some_B = torch.as_tensor(own_counts(*given), device=loss_B.device) > 0
            loss_B = loss_B.where(some_B, 0)
        return loss_B, correct_B
    if spec.task == "own" or isinstance(targets, Nested):
        raise ConfigError(
            "no built-in loss is for such data. Give the model a method per_sample_loss(inputs, "
            "targets), or per_sample_loss(batch) where items are no pairs; it returns one loss per "
            "sample"
        )
    outputs = module(inputs)
    if hasattr(outputs, "logits"):  # a Hugging Face model
        outputs = outputs.logits
        if spec.task == "language":  # its vocabulary may be padded beyond the tokenizer's
            spec = replace(spec, n_outputs=max(spec.n_outputs, outputs.shape[-1]))
    if spec.task == "language":
        _require_shape(outputs, (*targets.shape, spec.n_outputs))
    if spec.many_labels or spec.ignore_index is not None:
        outputs = outputs.movedim(-1, 1) if spec.task == "language" else outputs
        _require_shape(outputs, (len(targets), spec.n_outputs, *targets.shape[1:]))
        counted = _compiled(counted_loss) if compiles else counted_loss
        return counted(outputs, targets, _valid(spec, targets), dtype)
    if spec.task == "language":
        return (_compiled(token_loss) if compiles else token_loss)(outputs, targets, dtype)
    outputs = outputs.to(dtype)
    if spec.task == "regression":
        outputs = outputs.flatten(1) if outputs.ndim > 2 else outputs
        _require_shape(outputs, (len(inputs), spec.n_outputs))
        error_BK = outputs - targets.to(dtype).reshape(outputs.shape)
        return error_BK.square().sum(1) / 2, torch.full_like(error_BK[:, 0].detach(), torch.nan)
    if spec.n_outputs == 2 and outputs.shape == (len(inputs), 1):
        logit_B = outputs[:, 0]
        loss_B = F.binary_cross_entropy_with_logits(logit_B, targets.to(dtype), reduction="none")
        return loss_B, ((logit_B.detach() > 0) == (targets > 0)).to(dtype)
    _require_shape(outputs, (len(inputs), spec.n_outputs))
    loss_B = F.cross_entropy(outputs, targets, reduction="none")
    return loss_B, (outputs.detach().argmax(1) == targets).to(dtype)


def require_classes(module: nn.Module, data: DataSets) -> None:
    """Refuse to learn classes that nobody wants to tell apart. Local.

    Raises:
        DataError: says what they are, and what to do.
    """
    if data.spec.task != "classification" or hasattr(module, "per_sample_loss"):
        return
    if data.doubt:
        raise DataError(data.doubt)
    if data.spec.n_outputs == 1:
        raise DataError(
            "all samples are of one class (data.n_outputs = 1), so there is nothing to tell apart; "
            'are the targets what was meant? Numbers to predict are task = "regression"'
        )


def counts_differ(module: nn.Module, spec: Spec) -> bool:
    """Whether the mean runs over something else than samples; equal on all ranks. Local."""
    own = hasattr(module, "per_sample_loss")
    return hasattr(module, "counts") if own else spec.many_labels or spec.ignore_index is not None


def counts(module: nn.Module, spec: Spec, inputs: Part, targets: Part) -> float:
    """How many tokens, pixels, ... of these samples the mean runs over; else samples. Local.

    Args:
        module: With a loss of its own it may have a method `counts`, which takes what that does and
            returns the number for each sample, (B,), or for all of them.
        spec: The data's description.
        inputs: (B, ...).
        targets: (B, ...).
    """
    if not counts_differ(module, spec):
        return len(inputs)
    own: Callable[..., Any] | None = getattr(module, "counts", None)
    if own is not None:
        return float(torch.as_tensor(own(*arguments(inputs, targets))).sum())
    assert isinstance(targets, Tensor)
    return float(targets.numel() if spec.ignore_index is None else _valid(spec, targets).sum())


def held_out_loss(
    module: nn.Module, spec: Spec, inputs: Part, targets: Part, *, compiles: bool = False
) -> tuple[Tensor, Tensor]:
    """`per_sample_loss` without a gradient for the parameters; local, arguments as there."""
    loss_B, correct_B = without_gradient(
        lambda: per_sample_loss(module, spec, inputs, targets, compiles=compiles)
    )
    return loss_B.detach(), correct_B


def error_in_unit(module: nn.Module, spec: Spec, loss: float) -> dict[str, float]:
    """What people call the error of a regression, from its mean loss. Local.

    Args:
        module: The model.
        spec: The data's description.
        loss: Mean over samples.

    Returns:
        "rmse", the root of the mean squared error over samples and outputs, in the unit of the
        targets; of several that the data scale, in their deviations. {} for other tasks, and for a
        loss of the model's own.
    """
    if spec.task != "regression" or hasattr(module, "per_sample_loss"):
        return {}
    unit = spec.target_std[0] if len(spec.target_std) == 1 else 1.0
    return {"rmse": unit * math.sqrt(2 * loss / spec.n_outputs)}


def without_gradient(compute: Callable[[], Result]) -> Result:
    """What a model computes, if possible without recording it. Local.

    A model or its loss may itself differentiate, as physics-informed networks do. It fails where no
    gradients are recorded, and is then computed once more with them.
    """
    try:
        with torch.no_grad():
            return compute()
    except RuntimeError:
        pass
    with torch.enable_grad():
        return compute()


def dtype_of(module: nn.Module) -> torch.dtype:
    """Of its parameters. Local."""
    return next((p.dtype for p in module.parameters() if p.is_floating_point()), torch.float32)


def floats_as(part: Part, dtype: torch.dtype) -> Part:
    """Floating-point inputs in the dtype of the parameters; as `Nested.floats_as`. Local."""
    if isinstance(part, Nested):
        return part.floats_as(dtype)
    return part.to(dtype) if part.is_floating_point() else part


def arguments(inputs: Part, targets: Part) -> list[Any]:
    """What a method of the user's takes: tensors, or the nesting that the items have."""
    parts = [part.tree if isinstance(part, Nested) else part for part in (inputs, targets)]
    return parts[:1] if parts[1] is None else parts


def _valid(spec: Spec, targets: Tensor) -> Tensor:
    if spec.ignore_index is None:
        return torch.ones_like(targets, dtype=torch.bool)
    return targets != spec.ignore_index


@cache
def _compiled(loss: Callable[..., tuple[Tensor, Tensor]]) -> Callable[..., tuple[Tensor, Tensor]]:
    return torch.compile(loss)


def token_loss(
    outputs_BTV: Tensor, targets_BT: Tensor, dtype: torch.dtype
) -> tuple[Tensor, Tensor]:
    """Each sample's mean loss over its tokens, and the fraction of them predicted. Local."""
    if _by_hand(outputs_BTV):
        loss_BT, hits_BT = TokenLoss.apply(outputs_BTV, targets_BT, dtype)
        return loss_BT.mean(1), hits_BT.to(dtype).mean(1)
    logits_NV = outputs_BTV.to(dtype).flatten(0, 1)
    loss_N = F.cross_entropy(logits_NV, targets_BT.flatten(), reduction="none")
    hits_BT = outputs_BTV.detach().argmax(-1) == targets_BT
    return loss_N.view(targets_BT.shape).mean(1), hits_BT.to(dtype).mean(1)


def counted_loss(
    outputs: Tensor, targets: Tensor, valid: Tensor, dtype: torch.dtype
) -> tuple[Tensor, Tensor]:
    """Each sample's sum over the tokens or pixels that count: of the loss, and of hits. Local.

    Args:
        outputs: (B, classes, ...).
        targets: (B, ...).
        valid: (B, ...), which count.
        dtype: Of the result.
    """
    targets = targets.where(valid, 0)
    if _by_hand(outputs):
        loss, hits = TokenLoss.apply(outputs.movedim(1, -1), targets, dtype)
    else:
        loss = F.cross_entropy(outputs.to(dtype), targets, reduction="none")
        hits = outputs.detach().argmax(1) == targets
    hits = hits & valid
    loss_B, correct_B = (
        part.view(len(targets), -1).sum(1) for part in (loss.where(valid, 0), hits)
    )
    return loss_B, correct_B.to(loss_B.dtype)


def _by_hand(outputs: Tensor) -> bool:
    """Whether `TokenLoss` is to take them: on a CPU results stay those of earlier runs."""
    plain = not torch_compat.inside_func_transform()  # torch.func does not know it
    return outputs.is_cuda and plain and not torch.compiler.is_compiling()


class TokenLoss(torch.autograd.Function):
    """The cross-entropy of each token, and whether it was predicted, from logits (..., V).

        loss = logit of the likeliest - ln its probability - logit of the target

    That needs the probabilities alone, and so does the gradient. Cross-entropy in torch's own steps
    writes five tensors of this size, in four of them float32, and this three.
    """

    @staticmethod
    def forward(
        ctx: Any, logits: Tensor, targets: Tensor, dtype: torch.dtype
    ) -> tuple[Tensor, Tensor]:
        probability = logits.softmax(-1, dtype=dtype)
        best = logits.argmax(-1)
        of_best, of_target = _at(logits, best).to(dtype), _at(logits, targets).to(dtype)
        loss, hits = of_best - _at(probability, best).log() - of_target, best == targets
        ctx.save_for_backward(probability, targets)
        ctx.form = logits.dtype
        ctx.mark_non_differentiable(hits)
        return loss, hits

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        (probability, targets), weight = ctx.saved_tensors, gradients[0]
        found = torch.empty_like(probability, dtype=ctx.form)
        torch.mul(probability, weight[..., None], out=found)
        of_target = (_at(probability, targets) - 1) * weight
        found.scatter_(-1, targets[..., None], of_target[..., None].to(ctx.form))
        return found, None, None


def _at(table: Tensor, where: Tensor) -> Tensor:
    return table.gather(-1, where[..., None])[..., 0]


def _require_shape(outputs: Tensor, expected: tuple[int, ...]) -> None:
    if outputs.shape != expected:
        raise ConfigError(
            f"the model returned outputs of shape {tuple(outputs.shape)}; this task needs "
            f"{expected}. Correct the model, or give it a method per_sample_loss(inputs, targets)."
        )


def _checked(
    returned: Tensor | tuple[Tensor, Tensor], n_samples: int, dtype: torch.dtype
) -> tuple[Tensor, Tensor]:
    """A custom model's per-sample loss, and correctness (NaN when it gives none)."""
    loss_B, correct_B = returned if isinstance(returned, tuple) else (returned, None)
    if correct_B is None:
        correct_B = torch.full((n_samples,), torch.nan, dtype=dtype, device=loss_B.device)
    for name, tensor in (("loss", loss_B), ("correctness", correct_B)):
        if tensor.shape != (n_samples,):
            raise ConfigError(
                f"the model's per_sample_loss returned a {name} of shape {tuple(tensor.shape)} for "
                f"{n_samples} samples; it must return one value per sample, shape ({n_samples},)."
            )
    return loss_B.to(dtype), correct_B.detach().to(dtype)
