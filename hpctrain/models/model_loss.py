"""Passes a batch to a Hugging Face model by name, and weights the model's own loss by its targets.

The model returns a mean over the targets of one pass. Multiplied by their number it becomes a sum,
which the training step divides by the number of targets on all ranks. An auxiliary loss that the
model adds, such as a mixture of experts' load balancing, gets the same weight as its pass.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError
from hpctrain.models.hugging_face import find_hf_models, unwrap_peft

IGNORED_LABEL = -100
"""The label that the losses of Transformers skip."""
NamedBatch = Mapping[str, Tensor]
"""A batch's tensors, each (B, ...), by the names of the model's arguments."""


def uses_model_loss(module: nn.Module, spec: Spec) -> bool:
    """Return True if the loss is the one that the model's `forward` returns."""
    return spec.by_name and not hasattr(module, "per_sample_loss")


def compute_model_loss(
    module: nn.Module, batch: NamedBatch, dtype: torch.dtype
) -> tuple[Tensor, Tensor]:
    """Run the model, and return its summed loss and correct targets, each spread evenly as (B,).

    The correct targets are NaN if the task has no accuracy. Nothing here waits for a GPU.

    Raises:
        ConfigError: The model returns no loss.
    """
    outputs = module(**batch)
    loss = outputs.get("loss") if isinstance(outputs, Mapping) else None
    if loss is None:
        raise ConfigError(
            f"{type(unwrap_peft(module)).__name__} returned no loss for a batch of "
            f"{', '.join(batch)}. Load a model with a head for the task, such as "
            "AutoModelForSequenceClassification, or give it a method per_sample_loss(batch)"
        )
    count = count_targets(module, batch)
    # The mean over no targets is NaN, although its gradient is zero.
    total = loss.to(dtype).mean().where(count > 0, 0) * count
    correct = _count_correct(module, batch, outputs.get("logits"))
    correct = torch.full_like(total, torch.nan) if correct is None else correct.to(dtype)
    n_samples = len(next(iter(batch.values())))
    return (total / n_samples).expand(n_samples), (correct / n_samples).expand(n_samples)


def compute_logits_and_labels(module: nn.Module, batch: NamedBatch) -> list[Any]:
    """Return a batch's logits and its unshifted labels, as the Trainer gives them to metrics.

    For question answering, each is a pair for the start and the end of the answer.
    """
    outputs = module(**batch)
    if "start_positions" in batch:
        logits = outputs["start_logits"], outputs["end_logits"]
        return [logits, (batch["start_positions"], batch["end_positions"])]
    return [outputs["logits"], batch["labels"]]


def count_targets(module: nn.Module, batch: NamedBatch) -> Tensor:
    """Return the number of targets over which the model averages its loss, as a scalar."""
    labels = _find_class_labels(module, batch)
    if labels is not None:
        return (labels != IGNORED_LABEL).sum()
    first = next(iter(batch.values()))
    return first.new_full((), len(first), dtype=torch.int64)


def _find_class_labels(module: nn.Module, batch: NamedBatch) -> Tensor | None:
    """Return the classes or tokens that the model's first logits predict, if it has such labels."""
    labels = batch.get("labels")
    if labels is None or labels.is_floating_point():
        return None
    return labels[:, 1:] if _shifts_labels(module) else labels


def _shifts_labels(module: nn.Module) -> bool:
    """Return True for a decoder, whose logits at one position predict the label at the next."""
    models: list[Any] = [unwrap_peft(model) for model in find_hf_models(module)]
    return any(model.can_generate() and not model.config.is_encoder_decoder for model in models)


def _count_correct(module: nn.Module, batch: NamedBatch, logits: Any) -> Tensor | None:
    """Return the number of labels that have the largest logit, or None if they are no classes."""
    labels = _find_class_labels(module, batch)
    if labels is None or not isinstance(logits, Tensor):
        return None
    if logits.shape[:-1] != batch["labels"].shape:
        return None
    predicted = logits.detach().argmax(-1)
    if _shifts_labels(module):
        predicted = predicted[:, :-1]
    return (predicted == labels).sum()
