"""Per-sample losses and accuracy for classification, language modeling and regression.

    classification   softmax cross-entropy; sigmoid cross-entropy for two classes with one output
    language         softmax cross-entropy, averaged over the window's tokens (nats per token)
    regression       ½·‖outputs - targets‖², half the sum of squares over a sample's values

No mean over samples is taken here: the caller sums, and divides by the global count. With per-pixel
or per-token labels, or with ignored targets, a sample's loss is the sum over its valid targets, and
`count_loss_targets` returns their number. A batch of named arguments gets the model's own loss
instead (`model_loss.py`).
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from itertools import accumulate
from typing import Any, TypeVar, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from hpctrain import torch_compat
from hpctrain.data.loading.nested_batch import BatchData, NestedBatch
from hpctrain.data.spec import DataSets, Spec
from hpctrain.errors import ConfigError, DataError, warn_user
from hpctrain.host.launcher_env import detect_launcher_from_env
from hpctrain.models.custom_loss import LossTerms, describe_value, split_custom_loss
from hpctrain.models.gpt import GptModule, compute_logits
from hpctrain.models.hugging_face import is_hf_model
from hpctrain.models.model_loss import (
    add_router_loss,
    compute_model_loss,
    count_targets,
    uses_model_loss,
)
from hpctrain.params.complex_tensors import find_complex_tensors
from hpctrain.params.frozen_base import find_frozen_base

Result = TypeVar("Result")
LossAndCorrect = tuple[Tensor, Tensor]
"""The loss and the correctness (accuracy) of each sample or token."""
OnErrors = Callable[[Tensor, Tensor], None]
OnTerms = Callable[[LossTerms], None]
_FLOAT32_SCALES = (1e-30, 1e30)
"""Targets of another magnitude come too close to the limits of float32."""


def _extract_outputs(returned: Any) -> Tensor:
    outputs = getattr(returned, "logits", returned)  # of a Hugging Face model
    if not isinstance(outputs, Tensor):
        raise ConfigError(
            f"the model's forward returned {describe_value(outputs)}, and the built-in losses take "
            "one tensor. Return only that tensor, or give the model a method "
            "per_sample_loss(inputs, targets) that returns one loss per sample"
        )
    return outputs


def per_sample_loss(
    module: nn.Module,
    spec: Spec,
    inputs: BatchData,
    targets: BatchData,
    *,
    dtype: torch.dtype | None = None,
    compiles: bool = False,
    on_errors: OnErrors | None = None,
    on_terms: OnTerms | None = None,
    on_result: Callable[[Any], None] | None = None,
) -> tuple[Tensor, Tensor]:
    """Run the forward pass and return each sample's loss and correctness.

    Args:
        module: The model. If it has a method `per_sample_loss(inputs, targets)`, that is called
            instead and returns loss_B, (loss_B, correct_B), or a dictionary with a "loss". If the
            items are not (input, target) pairs, it is called with the batch alone.
        spec: The description of the data.
        inputs: (B, *input_shape). Float inputs are converted to the parameters' dtype.
        targets: int64 (B,) for classification, int64 (B, T) for language, float (B, ...) with
            n_outputs values each for regression. With `spec.many_labels` they are int64 (B, ...),
            and the model's outputs are (B, classes, ...).
        dtype: The result of `parameter_dtype`, if the caller has it.
        compiles: Compile the per-token or per-pixel loss with `torch.compile`. It then reads the
            outputs in their own dtype and allocates nothing of their size except the gradient.
        on_errors: Receives a regression's errors (B, n_outputs), which are 0 at gaps, and targets.
        on_terms: Receives the other entries of a custom loss's dictionary, if there are any.
        on_result: Receives what a custom loss has returned, once it is known to be valid.

    Returns:
        loss_B, differentiable and in the parameters' dtype even under autocast, and correct_B in
        the same dtype: 1 or 0 per sample, the fraction of correct tokens for language, and NaN for
        regression and for a custom loss that does not report it.

    Raises:
        ConfigError: The model's outputs have the wrong shape.
    """
    dtype = dtype or parameter_dtype(module)
    inputs = cast_inputs(inputs, module, dtype)
    if (custom_loss := getattr(module, "per_sample_loss", None)) is not None:
        args = custom_loss_args(inputs, targets)
        returned = custom_loss(*args)
        custom_counts = getattr(module, "counts", None)
        counts = None if custom_counts is None else torch.as_tensor(custom_counts(*args))
        loss_B, correct_B, terms = split_custom_loss(returned, len(inputs), dtype, counts)
        if terms and on_terms:
            on_terms(terms)
        if on_result:
            on_result(returned)
        return loss_B, correct_B
    if spec.by_name:
        assert isinstance(inputs, NestedBatch)
        return compute_model_loss(module, inputs, dtype)
    if spec.task == "own" or isinstance(targets, NestedBatch):
        raise ConfigError(
            "no built-in loss fits these data. Give the model a method per_sample_loss(inputs, "
            "targets), or per_sample_loss(batch) if items are not pairs; it returns one loss per "
            "sample"
        )
    if compiles and isinstance(module, GptModule) and spec.ignore_index is None:
        head = partial(_compile_loss(_project_and_score), targets_BT=targets, dtype=dtype)
        return cast("LossAndCorrect", module(inputs, head))
    returned = module(inputs)
    outputs = _extract_outputs(returned)
    if outputs is not returned and spec.task == "language":
        # The model's vocabulary may be padded beyond the tokenizer's.
        spec = replace(spec, n_outputs=max(spec.n_outputs, outputs.shape[-1]))
    if targets.is_complex() or outputs.is_complex():
        raise ConfigError(
            "the model's outputs or the targets are complex, and the built-in losses take real "
            "numbers. Give the model a method per_sample_loss(inputs, targets) that returns one "
            "real loss per sample"
        )
    if spec.task == "language":
        _check_output_shape(outputs, (*targets.shape, spec.n_outputs))
    if spec.many_labels or spec.ignore_index is not None:
        outputs = outputs.movedim(-1, 1) if spec.task == "language" else outputs
        _check_output_shape(outputs, (len(targets), spec.n_outputs, *targets.shape[1:]))
        loss_fn = _compile_loss(masked_cross_entropy_sum) if compiles else masked_cross_entropy_sum
        valid = _non_ignored_mask(spec, targets)
        return add_router_loss(module, returned, loss_fn(outputs, targets, valid, dtype), valid)
    if spec.task == "language":
        token_loss = _compile_loss(language_model_loss) if compiles else language_model_loss
        return add_router_loss(module, returned, token_loss(outputs, targets, dtype))
    outputs = outputs.to(dtype)
    if spec.task == "regression":
        _check_axis_order(outputs.shape[1:], targets.shape[1:])
        outputs = outputs.flatten(1) if outputs.ndim > 2 else outputs
        _check_output_shape(outputs, (len(inputs), spec.n_outputs), module)
        error_BK = outputs - targets.to(dtype).reshape(outputs.shape)
        if spec.has_gaps:
            error_BK = error_BK.masked_fill(targets.isnan().reshape(outputs.shape), 0)
        if on_errors:
            on_errors(error_BK, targets)
        loss_B = error_BK.square().sum(1) / 2
        return loss_B, torch.full_like(loss_B, torch.nan)  # there is no accuracy
    if spec.n_outputs == 2 and outputs.shape == (len(inputs), 1):
        logit_B = outputs[:, 0]
        loss_B = F.binary_cross_entropy_with_logits(logit_B, targets.to(dtype), reduction="none")
        return loss_B, ((logit_B.detach() > 0) == (targets > 0)).to(dtype)
    _check_output_shape(outputs, (len(inputs), spec.n_outputs), module)
    loss_B = F.cross_entropy(outputs, targets, reduction="none")
    return loss_B, (outputs.detach().argmax(1) == targets).to(dtype)


def check_class_labels(module: nn.Module, data: DataSets) -> None:
    """Reject a classification task whose labels are probably not classes, or only one class.

    Raises:
        DataError: The message describes the labels and says what to change.
    """
    if data.spec.task != "classification" or hasattr(module, "per_sample_loss"):
        return
    if data.class_error:
        raise DataError(data.class_error)
    if data.spec.n_outputs == 1:
        raise DataError(
            "all samples are of one class (data.n_outputs = 1), so there is nothing to tell apart; "
            'check the targets. To predict numbers, set data.task = "regression"'
        )


def is_loss_per_token_or_pixel(module: nn.Module, spec: Spec) -> bool:
    """Return True if the loss is averaged over tokens or pixels instead of samples.

    The result is equal on all ranks.
    """
    if hasattr(module, "per_sample_loss"):
        return hasattr(module, "counts")
    return spec.by_name or spec.many_labels or spec.ignore_index is not None


def count_loss_targets(
    module: nn.Module, spec: Spec, inputs: BatchData, targets: BatchData
) -> float:
    """Return the number by which a batch's summed loss is divided to get the mean.

    It is the number of tokens or pixels that are not ignored if the loss is averaged over those,
    and otherwise the number of samples.

    Args:
        module: The model. With a custom loss it may have a method `counts`, which takes the same
            arguments and returns the number per sample, (B,), or in total.
        spec: The description of the data.
        inputs: (B, ...).
        targets: (B, ...).
    """
    if not is_loss_per_token_or_pixel(module, spec):
        return len(inputs)
    if uses_model_loss(module, spec):
        assert isinstance(inputs, NestedBatch)
        return float(count_targets(module, inputs))
    custom: Callable[..., Any] | None = getattr(module, "counts", None)
    if custom is not None:
        return float(torch.as_tensor(custom(*custom_loss_args(inputs, targets))).sum())
    assert isinstance(targets, Tensor)
    count = targets.numel() if spec.ignore_index is None else _non_ignored_mask(spec, targets).sum()
    return float(count)


def validation_loss(
    module: nn.Module,
    spec: Spec,
    inputs: BatchData,
    targets: BatchData,
    *,
    compiles: bool = False,
    on_errors: OnErrors | None = None,
    on_terms: OnTerms | None = None,
) -> tuple[Tensor, Tensor]:
    """Return each sample's loss and correctness, detached, for validation.

    The arguments are those of `per_sample_loss`.
    """
    compute = partial(per_sample_loss, module, spec, inputs, targets, compiles=compiles)
    compute = partial(compute, on_errors=on_errors, on_terms=on_terms)
    loss_B, correct_B = call_no_grad_if_possible(compute)
    return loss_B.detach(), correct_B


def regression_rmse(
    module: nn.Module, spec: Spec, loss: float, gaps: float = 0.0
) -> dict[str, float]:
    """Convert a regression's mean loss to the root mean squared error.

    Args:
        module: The model.
        spec: The description of the data.
        loss: The mean loss over samples.
        gaps: The mean number of missing targets in a sample.

    Returns:
        {"rmse": ...} over samples and outputs, in the targets' unit; for several standardized
        targets, in standard deviations. Empty for other tasks and for a custom loss.
    """
    is_regression = "regression" in (spec.task, spec.problem_type)
    if not is_regression or hasattr(module, "per_sample_loss"):
        return {}
    unit = spec.target_std[0] if len(spec.target_std) == 1 else 1.0
    if spec.by_name:  # the loss of Transformers is the mean squared error
        return {"rmse": unit * math.sqrt(loss)}
    n_values = spec.n_outputs - gaps
    # The factor 2 undoes the ½ in the loss.
    return {"rmse": unit * math.sqrt(2 * loss / n_values) if n_values else math.nan}


def to_original_units(values: Tensor, spec: Spec) -> Tensor:
    """Undo the standardization of outputs or targets (B, ...), whose channels come first."""
    smallest, largest = _FLOAT32_SCALES
    if (
        min(spec.target_std) < smallest
        or max(map(abs, spec.target_mean + spec.target_std)) > largest
    ):
        values = values.double()
    mean_C = values.new_tensor(spec.target_mean)
    std_C = values.new_tensor(spec.target_std)
    values_BCN = values.reshape(len(values), len(mean_C), -1)
    return (mean_C[:, None] + std_C[:, None] * values_BCN).reshape(values.shape)


def call_no_grad_if_possible(compute: Callable[[], Result]) -> Result:
    """Call `compute` under `torch.no_grad()`, and retry with gradients if that fails.

    A model or its loss may differentiate internally, as physics-informed networks do.
    """
    try:
        with torch.no_grad():
            return compute()
    except RuntimeError:
        pass
    with torch.enable_grad():
        return compute()


def parameter_dtype(module: nn.Module) -> torch.dtype:
    """Return the real dtype of the module's first non-integer parameter, or float32."""
    dtypes = (p.real.dtype if p.is_complex() else p.dtype for p in module.parameters())
    first = next((dtype for dtype in dtypes if dtype.is_floating_point), torch.float32)
    # A LoRA model trains in float32, also if its frozen base is bfloat16.
    return torch.promote_types(first, torch.float32) if find_frozen_base(module) else first


def cast_inputs(part: BatchData, module: nn.Module, dtype: torch.dtype | None = None) -> BatchData:
    """Cast the floating-point tensors of a possibly nested batch to the module's precision.

    A batch that is one complex tensor is cast too, if the module has complex tensors.
    """
    dtype = dtype or parameter_dtype(module)
    if isinstance(part, NestedBatch):
        return part.promote_float_dtype(dtype)
    if part.is_complex() and find_complex_tensors(module):
        return part.to(dtype.to_complex())
    return part.to(dtype) if part.is_floating_point() else part


def custom_loss_args(inputs: BatchData, targets: BatchData) -> list[Any]:
    """Convert a batch to the arguments of a model's custom `per_sample_loss` or `counts` method.

    They are (inputs, targets), or the inputs alone if there are no targets, nested like the
    dataset's items.
    """
    parts = [part.tree if isinstance(part, NestedBatch) else part for part in (inputs, targets)]
    return parts[:1] if parts[1] is None else parts


def _non_ignored_mask(spec: Spec, targets: Tensor) -> Tensor:
    """Return a boolean mask of the targets that are not `spec.ignore_index`."""
    if spec.ignore_index is None:
        return torch.ones_like(targets, dtype=torch.bool)
    return targets != spec.ignore_index


@cache
def _compile_loss(loss: Callable[..., LossAndCorrect]) -> Callable[..., LossAndCorrect]:
    """Return the loss function compiled with `torch.compile`, once per function."""
    return torch.compile(loss)


def language_model_loss(
    outputs_BTV: Tensor, targets_BT: Tensor, dtype: torch.dtype
) -> LossAndCorrect:
    """Return each sample's mean cross-entropy and accuracy over its tokens."""
    if _use_low_memory_loss(outputs_BTV):
        loss_BT, hits_BT = LowMemoryCrossEntropy.apply(outputs_BTV, targets_BT, dtype)
        return loss_BT.mean(1), hits_BT.to(dtype).mean(1)
    logits_NV = outputs_BTV.to(dtype).flatten(0, 1)
    loss_N = F.cross_entropy(logits_NV, targets_BT.flatten(), reduction="none")
    hits_BT = outputs_BTV.detach().argmax(-1) == targets_BT
    return loss_N.view(targets_BT.shape).mean(1), hits_BT.to(dtype).mean(1)


def _project_and_score(
    x_BTD: Tensor, token_VD: Tensor, targets_BT: Tensor, dtype: torch.dtype
) -> LossAndCorrect:
    """Compute a GPT's logits and their loss, in one graph so that their gradient replaces them."""
    return language_model_loss(compute_logits(x_BTD, token_VD), targets_BT, dtype)


def masked_cross_entropy_sum(
    outputs: Tensor, targets: Tensor, valid: Tensor, dtype: torch.dtype
) -> tuple[Tensor, Tensor]:
    """Sum the cross-entropy over each sample's tokens or pixels, skipping masked ones.

    Returns each sample's summed loss and its number of correct predictions.

    Args:
        outputs: Logits (B, classes, ...).
        targets: (B, ...).
        valid: Boolean mask (B, ...) of the targets that count.
        dtype: The dtype of the results.
    """
    targets = targets.where(valid, 0)
    if _use_low_memory_loss(outputs):
        loss, hits = LowMemoryCrossEntropy.apply(outputs.movedim(1, -1), targets, dtype)
    else:
        loss = F.cross_entropy(outputs.to(dtype), targets, reduction="none")
        hits = outputs.detach().argmax(1) == targets
    hits = hits & valid
    loss_B = loss.where(valid, 0).view(len(targets), -1).sum(1)
    correct_B = hits.view(len(targets), -1).sum(1)
    return loss_B, correct_B.to(loss_B.dtype)


def _use_low_memory_loss(outputs: Tensor) -> bool:
    """Return True if the memory-saving cross-entropy is to be used instead of torch's.

    `LowMemoryCrossEntropy` is used in eager mode on a GPU.

    CPUs keep torch's cross-entropy, so that their results match those of earlier runs.
    """
    eager_on_gpu = outputs.is_cuda and not torch.compiler.is_compiling()
    # torch.func does not support `LowMemoryCrossEntropy`. Test for torch.func last, because torch
    # 2.4 cannot trace that test.
    return eager_on_gpu and not torch_compat.in_torch_func_transform()


class LowMemoryCrossEntropy(torch.autograd.Function):
    """Memory-saving per-token cross-entropy and top-1 correctness from logits (..., V).

        loss = largest logit - ln(its probability) - logit of the target

    The loss and its gradient need only the probabilities. Torch's cross-entropy allocates five
    tensors of the logits' size, four of them in float32; this function allocates three.
    """

    @staticmethod
    def forward(ctx: Any, logits: Tensor, targets: Tensor, dtype: torch.dtype) -> LossAndCorrect:
        probability = logits.softmax(-1, dtype=dtype)
        best = logits.argmax(-1)
        of_best = _gather_last_dim(logits, best).to(dtype)
        of_target = _gather_last_dim(logits, targets).to(dtype)
        loss = of_best - _gather_last_dim(probability, best).log() - of_target
        hits = best == targets
        ctx.save_for_backward(probability, targets)
        ctx.logits_dtype = logits.dtype
        ctx.mark_non_differentiable(hits)
        return loss, hits

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        probability, targets = ctx.saved_tensors
        weight = gradients[0]
        grad = torch.empty_like(probability, dtype=ctx.logits_dtype)
        torch.mul(probability, weight[..., None], out=grad)
        of_target = (_gather_last_dim(probability, targets) - 1) * weight
        grad.scatter_(-1, targets[..., None], of_target[..., None].to(ctx.logits_dtype))
        return grad, None, None


def _gather_last_dim(values: Tensor, indices: Tensor) -> Tensor:
    """Select one element along the last dimension for each index: (..., V), (...) -> (...)."""
    return values.gather(-1, indices[..., None])[..., 0]


def _check_axis_order(outputs: tuple[int, ...], targets: tuple[int, ...]) -> None:
    """Raise ConfigError if flattening samples of these shapes would pair the wrong elements.

    Flattening is safe only if one shape merges neighboring axes of the other, as (2, 48) does for
    (2, 6, 8). If the shapes differ otherwise but no axis is evidently moved, only a warning is
    printed, since both may be reshapes of one sequence.
    """
    if outputs == targets or math.prod(outputs) != math.prod(targets):
        return  # `_check_output_shape` reports a different number of elements.
    # Merging axes only drops running products: (2, 6, 8) has 2, 12, 96, and (2, 48) has 2, 96.
    output_cuts = set(accumulate(outputs, operator.mul, initial=1))
    target_cuts = set(accumulate(targets, operator.mul, initial=1))
    if output_cuts <= target_cuts or target_cuts <= output_cuts:
        return
    output_axes = [length for length in outputs if length > 1]
    target_axes = [length for length in targets if length > 1]
    moves_channels = output_axes[0] == target_axes[-1] or output_axes[-1] == target_axes[0]
    if moves_channels or sorted(output_axes) == sorted(target_axes):
        raise ConfigError(
            f"the model returns the shape {tuple(outputs)} for a sample, but a target has the "
            f"shape {tuple(targets)}. Give both the same order of axes; for arrays whose channels "
            'come last, set data.channels_last to "targets" or true'
        )
    _warn_once_of_shapes(tuple(outputs), tuple(targets))


@cache
def _warn_once_of_shapes(outputs: tuple[int, ...], targets: tuple[int, ...]) -> None:
    if detect_launcher_from_env().rank == 0:
        warn_user(
            f"warning: the model returns the shape {outputs} for a sample, but a target has the "
            f"shape {targets}. Both are flattened, so make sure that their elements correspond"
        )


def _check_output_shape(
    outputs: Tensor, expected: tuple[int, ...], module: nn.Module | None = None
) -> None:
    """Raise ConfigError unless the outputs have the expected shape.

    Pass `module` if the outputs should be (B, n_outputs). For a Hugging Face model, the message
    then explains how to replace the head.
    """
    if outputs.shape == expected:
        return
    remedy = "Correct the model, or give it a method per_sample_loss(inputs, targets)."
    if module is not None and is_hf_model(module):
        remedy = (
            f"For a new head, give from_pretrained num_labels = {expected[1]} and "
            "ignore_mismatched_sizes = true, in model.args or in your model function."
        )
    raise ConfigError(
        f"the model returned outputs of shape {tuple(outputs.shape)}; this task needs "
        f"{expected}. {remedy}"
    )
