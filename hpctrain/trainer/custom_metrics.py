"""Computes the user's own metrics (`evaluate.metrics`) over the whole validation set."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from hpctrain.config_base import import_user_function
from hpctrain.data.loading.named_items import IGNORED_LABEL
from hpctrain.data.loading.nested_batch import BatchData, NestedBatch, iter_leaves, map_tensors
from hpctrain.data.loading.opaque_batch import OpaqueBatch
from hpctrain.data.shared_memory import available_memory_bytes
from hpctrain.errors import ConfigError
from hpctrain.models.compile_and_recompute import force_eager_mode
from hpctrain.models.loss import (
    call_no_grad_if_possible,
    cast_inputs,
    custom_loss_args,
    to_original_units,
)
from hpctrain.models.model_loss import compute_logits_and_labels, uses_model_loss
from hpctrain.models.module_snapshot import SnapshotError, preserve_module
from hpctrain.runs.metrics.metric_name_checks import REFUSING_STEPS
from hpctrain.trainer.training_context import TrainingContext
from hpctrain.trainer.variable_errors import list_validation_indices, read_observed_targets
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.shared_errors import run_on_rank_zero
from hpctrain.units import format_bytes

_PEAK_FACTOR = 3
"""Rank 0 holds the gathered parts, their concatenation, and the message that it is unpacking."""


class CustomMetrics:
    """Collects outputs and targets during a validation pass, and calls the user's metric function.

    The function receives all outputs and targets in the order of the dataset, on rank 0. So
    metrics that are not a mean over samples (F1, AUC, perplexity) do not depend on the world size.
    """

    def __init__(self, ctx: TrainingContext) -> None:
        self._ctx = ctx
        self._function_name = ctx.config.evaluate.metrics
        self._batches: list[Any] = []
        self._indices: Iterator[int] | None = None
        """This rank's remaining validation samples, if the model predicts their change."""
        if self._function_name and getattr(ctx.config.data, "predict_change", False):
            self._indices = chain.from_iterable(list_validation_indices(ctx))

    def store_batch_outputs(self, inputs: BatchData, targets: BatchData) -> None:
        """Run the model on a validation batch, and store its outputs and the targets on the CPU.

        They are the input of the user's metric function; nothing happens if none is configured.

        Local.
        """
        if self._function_name:
            with self._ctx.autocast():
                pair = _compute_outputs_and_targets(self._ctx, inputs, targets)
            pair = map_tensors(pair, _to_numpy_compatible)
            if self._ctx.spec.target_std:
                pair = map_tensors(pair, lambda tensor: to_original_units(tensor, self._ctx.spec))
            if self._indices:
                last = read_observed_targets(self._ctx, list(islice(self._indices, len(inputs))))
                pair = map_tensors(pair, lambda change: change + last.reshape(change.shape))
            self._batches.append(pair)

    def concat_batches(self) -> list[Any]:
        """Concatenate the model outputs and targets of this rank's stored validation batches.

        Returns [[outputs, targets]], or [] if there are none. Local.

        Raises:
            ConfigError: The batches have shapes that cannot be concatenated.
        """
        return [_concat_nested_batches(self._batches, self._ctx)] if self._batches else []

    def gather_and_compute(self, comm: Communicator) -> dict[str, float]:
        """Gather all ranks' outputs and return the user's metrics on every rank. Collective.

        Raises:
            ConfigError: The function did not return a dictionary of valid names and numbers.
        """
        if not self._function_name:
            return {}
        shares = _gather_on_rank_zero(self.concat_batches(), comm)

        def compute() -> dict[str, float]:
            # The two Nones stand for outputs and targets in the check of the signature.
            function = import_user_function("evaluate.metrics", self._function_name, None, None)
            outputs, targets = _concat_nested_batches(shares, self._ctx)
            return _validate_metric_dict(function(outputs, targets), self._function_name)

        return self._apply_name_limits(run_on_rank_zero(comm, compute))

    def _apply_name_limits(self, metrics: dict[str, float]) -> dict[str, float]:
        """Return the user's metrics under the names with which they can be logged. Local.

        Raises:
            ConfigError: A name exceeds a limit in the first steps of a new run.
        """
        ctx = self._ctx
        named = [
            (ctx.metric_names.sanitize_or_reject(name), value) for name, value in metrics.items()
        ]
        is_new_run = ctx.run_manager.claimed_run and not ctx.run_manager.resume_checkpoint
        for text in ctx.metric_names.pop_problems().values():
            if is_new_run and ctx.clock.step <= REFUSING_STEPS:
                raise ConfigError(f"evaluate.metrics: {text}")
            ctx.logger.warn(ctx.clock, text)
        return {name: value for name, value in named if name is not None}


def describe_metrics_memory(ctx: TrainingContext) -> str:
    """Return a warning if the inputs of `evaluate.metrics` cannot fit on rank 0, else "". Local."""
    samples = ctx.data.test
    if not ctx.config.evaluate.metrics or not len(samples):
        return ""
    module = ctx.flat.module
    rows = np.arange(min(len(samples), 2))
    try:
        with preserve_module(module), force_eager_mode():
            module.eval()
            inputs, targets = (part.to(ctx.device) for part in samples.batch(rows, epoch=0))
            pair = _compute_outputs_and_targets(ctx, inputs, targets)
    except SnapshotError as error:
        return f"the check of the memory for evaluate.metrics was skipped, because {error}"
    except Exception:  # noqa: BLE001 - it recurs in the first validation, with a better message
        return ""
    tensors = [leaf for leaf in iter_leaves(pair) if isinstance(leaf, Tensor)]
    size = sum(tensor.nbytes for tensor in tensors) * len(samples) / len(rows)
    available = available_memory_bytes()
    if available is None or _PEAK_FACTOR * size <= available:
        return ""
    return (
        f"evaluate.metrics collects {format_bytes(size)} of outputs and targets on rank 0, and "
        f"needs about {_PEAK_FACTOR} times that, but this node has {format_bytes(available)} free. "
        "Return the metrics from per_sample_loss in a dictionary instead, or lower data.limit_test"
    )


def _compute_outputs_and_targets(
    ctx: TrainingContext, inputs: BatchData, targets: BatchData
) -> list[Any]:
    """Return the two arguments of the user's metric function for one batch."""
    module = ctx.flat.module
    if uses_model_loss(module, ctx.spec):
        with torch.no_grad():
            return compute_logits_and_labels(module, _unwrap_batch(cast_inputs(inputs, module)))
    return [_compute_model_outputs(module, inputs, targets), _select_targets(targets)]


def _compute_model_outputs(module: torch.nn.Module, inputs: BatchData, targets: BatchData) -> Any:
    """Run the model without gradients, and return its outputs for the user's metric function.

    If the model has a `predict` method, that is called in place of `forward`.
    """
    inputs = cast_inputs(inputs, module)
    predict: Callable[..., Any] | None = getattr(module, "predict", None)
    if predict:
        args = custom_loss_args(inputs, targets)
        return call_no_grad_if_possible(lambda: predict(*args))
    outputs = call_no_grad_if_possible(lambda: module(_unwrap_batch(inputs)))
    if hasattr(module, "per_sample_loss"):
        return outputs
    # The output of a Hugging Face model is a dictionary with more than its logits.
    return getattr(outputs, "logits", outputs)


def _select_targets(targets: BatchData) -> Any:
    """Return the targets for the metric function; None for an `OpaqueBatch` that is no tensor."""
    if isinstance(targets, OpaqueBatch) and not isinstance(targets.tree, Tensor):
        return None
    return _unwrap_batch(targets)


def _unwrap_batch(part: BatchData) -> Any:
    return part.tree if isinstance(part, NestedBatch) else part


def _to_numpy_compatible(tensor: Tensor) -> Tensor:
    """Return a detached CPU tensor in a dtype that NumPy has, which excludes bfloat16."""
    dtype = torch.float32 if tensor.dtype == torch.bfloat16 else tensor.dtype
    return tensor.detach().to("cpu", dtype)


def _concat_nested_batches(parts: Sequence[Any], ctx: TrainingContext) -> Any:
    """Concatenate batches that are nested dicts or lists of tensors along the sample axis.

    All batches must have the same structure. The result has the container types of the first one.
    """
    leaves = zip(*(iter_leaves(part) for part in parts), strict=True)
    padding = IGNORED_LABEL if ctx.spec.by_name else ctx.spec.ignore_index
    concatenated = iter([_concat_padded(tensors, padding) for tensors in leaves])
    # `map_tensors` visits the tensors in the same order as `iter_leaves`.
    return map_tensors(parts[0], lambda _: next(concatenated))


def _concat_padded(tensors: tuple[Tensor, ...], ignore_index: int | None) -> Tensor:
    """Concatenate tensors along the sample axis, padding short sequences with `ignore_index`."""
    if not all(isinstance(tensor, Tensor) and tensor.ndim for tensor in tensors):
        raise ConfigError(
            "evaluate.metrics takes tensors with one row for each sample, but the model's outputs "
            "include something else, such as a mean loss; give it a method `predict` that returns "
            "only such tensors, or return your metrics from per_sample_loss in a dictionary"
        )
    if len({tensor.shape[1:] for tensor in tensors}) == 1:
        return torch.cat(tensors)
    if ignore_index is None:
        raise ConfigError(
            "evaluate.metrics: what the model returns differs in length between batches; give it a "
            "method `predict` whose results have one length, such as one row for each sample"
        )
    samples = [sample for tensor in tensors for sample in tensor]
    return pad_sequence(samples, batch_first=True, padding_value=ignore_index)


def _gather_on_rank_zero(local: list[Any], comm: Communicator) -> list[Any]:
    """Return the lists of all ranks, joined in rank order, on rank 0; [] elsewhere. Collective."""
    packed = io.BytesIO()
    torch.save(_to_builtin_containers(local), packed)
    payload = np.frombuffer(packed.getvalue(), np.uint8)
    sizes = comm.allgather_json(len(payload))
    if comm.rank != 0:
        comm.isend(payload, 0).wait()
        return []
    gathered = list(local)
    for rank in range(1, comm.size):
        buffer = np.empty(sizes[rank], np.uint8)
        comm.irecv(buffer, rank).wait()
        gathered += torch.load(io.BytesIO(buffer.tobytes()), weights_only=True)
    return gathered


def _to_builtin_containers(tree: Any) -> Any:
    """Replace the user's container classes, which would need a pickle, with dicts and lists."""
    if isinstance(tree, Mapping):
        return {key: _to_builtin_containers(value) for key, value in tree.items()}
    if isinstance(tree, list | tuple):
        return [_to_builtin_containers(value) for value in tree]
    return tree


def _validate_metric_dict(returned: Any, function_name: str) -> dict[str, float]:
    """Return the metric function's result as names and floats, or raise ConfigError."""
    try:
        if not isinstance(returned, Mapping):
            raise TypeError
        metrics = {str(name): float(value) for name, value in returned.items()}
    except (TypeError, ValueError):
        raise ConfigError(
            f'evaluate.metrics = "{function_name}" returned {type(returned).__name__}; it must '
            'return a dictionary of names and numbers, such as {"f1": 0.8}'
        ) from None
    if reserved := [name for name in metrics if name in ("loss", "accuracy")]:
        raise ConfigError(
            f'evaluate.metrics = "{function_name}": hpctrain measures {reserved[0]} itself; '
            "return your metric under another name"
        )
    return metrics
