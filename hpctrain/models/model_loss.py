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

from hpctrain.data.loading.named_items import IGNORED_LABEL
from hpctrain.data.loading.nested_batch import NestedBatch
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError
from hpctrain.models.hugging_face import find_hf_models, unwrap_peft

_UNSHIFTED = ("cpmant", "prophetnet", "xlm", "xlnet")
"""The further types of decoders that do not shift their labels."""
Arguments = Mapping[str, Tensor]
"""A batch's tensors, each (B, ...), by the names of the model's arguments."""


def uses_model_loss(module: nn.Module, spec: Spec) -> bool:
    """Return True if the loss is the one that the model's `forward` returns."""
    return spec.by_name and not hasattr(module, "per_sample_loss")


def compute_model_loss(
    module: nn.Module, batch: NestedBatch, dtype: torch.dtype
) -> tuple[Tensor, Tensor]:
    """Run the model, and return its summed loss and correct targets, each spread evenly as (B,).

    The correct targets are NaN if the task has no accuracy. Nothing here waits for a GPU.

    Raises:
        ConfigError: The model returns no loss.
    """
    outputs = module(**batch.tree)
    loss = outputs.get("loss") if isinstance(outputs, Mapping) else None
    if loss is None:
        raise ConfigError(
            f"{type(unwrap_peft(module)).__name__} returned no loss for a batch of "
            f"{', '.join(batch.tree)}. Load a model with a head for the task, such as "
            "AutoModelForSequenceClassification, or give it a method per_sample_loss(batch)"
        )
    model = _find_model(module)
    total = loss.to(dtype).mean()
    count = count_targets(module, batch)
    if isinstance(count, Tensor):
        # The mean over no targets is NaN, although its gradient is zero.
        total = total.where(count > 0, 0)
    if _find_ctc_reduction(model) != "sum":
        total = total * count
    correct = _count_correct(model, batch.tree, outputs.get("logits"))
    correct = torch.full_like(total, torch.nan) if correct is None else correct.to(dtype)
    n_samples = len(batch)
    return (total / n_samples).expand(n_samples), (correct / n_samples).expand(n_samples)


def add_router_loss(
    module: nn.Module, returned: Any, scores: tuple[Tensor, Tensor], valid: Tensor | None = None
) -> tuple[Tensor, Tensor]:
    """Add a mixture of experts' load-balancing loss to the losses and accuracies (B,) of pairs.

    `returned` is the model's output. If the losses are sums, `valid` (B, T) marks their tokens.
    """
    router_loss = getattr(returned, "aux_loss", None)
    if router_loss is None or not (weight := find_router_weight(_find_model(module))):
        return scores
    loss_B, correct_B = scores
    counts_B = 1 if valid is None else valid.flatten(1).sum(1)
    return loss_B + weight * router_loss * counts_B, correct_B


def adds_router_loss(module: nn.Module, spec: Spec) -> bool:
    """Return True if the built-in loss for pairs gets a load-balancing loss from this model."""
    if spec.by_name or hasattr(module, "per_sample_loss"):
        return False
    model = _find_model(module)
    return bool(_read_setting(model, "output_router_logits") and find_router_weight(model))


def find_router_weight(model: Any) -> float | None:
    """Return the factor of a model's load-balancing loss; None if its config names none."""
    config = None if model is None else model.config.get_text_config()
    return getattr(config, "router_aux_loss_coef", getattr(config, "aux_loss_coef", None))


def compute_logits_and_labels(module: nn.Module, batch: Arguments) -> list[Any]:
    """Return a batch's logits and its unshifted labels, as the Trainer gives them to metrics.

    For question answering, each is a pair for the start and the end of the answer.
    """
    outputs = module(**batch)
    if "start_positions" in batch:
        logits = outputs["start_logits"], outputs["end_logits"]
        return [logits, (batch["start_positions"], batch["end_positions"])]
    return [outputs["logits"], batch["labels"]]


def count_targets(module: nn.Module, batch: NestedBatch) -> Tensor | int:
    """Return the number of targets over which the model averages its loss."""
    arguments = batch.tree
    if "start_positions" in arguments and "input_ids" in arguments:
        # Question answering skips an answer that lies beyond the text.
        positions = torch.stack([arguments["start_positions"], arguments["end_positions"]])
        is_inside: Tensor = positions < arguments["input_ids"].shape[1]
        return is_inside.sum() / 2
    model = _find_model(module)
    labels = _find_class_labels(model, arguments)
    return len(batch) if labels is None else (labels != _find_ignored_label(model)).sum()


def is_decoder(model: Any) -> bool:
    """Return True for a Hugging Face model that predicts the next token of its own input."""
    return bool(model.can_generate() and not model.config.is_encoder_decoder)


def shifts_labels(model: Any) -> bool:
    """Return True if a model compares its logits at one position with the label at the next.

    The Trainer reads this from `loss_type`, which GPT-2 and other models do not set.
    """
    # The decoder of BART and its relatives expects shifted labels even when it is used alone.
    is_exception = hasattr(model.config, "decoder_layers") or model.config.model_type in _UNSHIFTED
    return is_decoder(model) and not is_exception


def _find_model(module: nn.Module) -> Any:
    """Return the first Hugging Face model in a module, without peft's wrapper, or None."""
    return next(map(unwrap_peft, find_hf_models(module)), None)


def _read_setting(model: Any, name: str) -> Any:
    return None if model is None else getattr(model.config, name, None)


def _find_ignored_label(model: Any) -> int:
    ignored = _read_setting(model, "semantic_loss_ignore_index")
    return IGNORED_LABEL if ignored is None else int(ignored)


def _find_ctc_reduction(model: Any) -> Any:
    """Return how a speech recognizer reduces the losses of its samples; None for other models."""
    is_ctc = type(model).__name__.endswith("ForCTC")
    return _read_setting(model, "ctc_loss_reduction") if is_ctc else None


def _find_class_labels(model: Any, arguments: Arguments) -> Tensor | None:
    """Return the classes or tokens that the model's first logits predict, if it has such labels."""
    labels = arguments.get("labels")
    if not isinstance(labels, Tensor) or labels.is_floating_point() or _find_ctc_reduction(model):
        return None
    # A user's module may classify whole texts with a language model inside it.
    is_shifted = labels.ndim == 2 and model is not None and shifts_labels(model)
    return labels[:, 1:] if is_shifted else labels


def _count_correct(model: Any, arguments: Arguments, logits: Any) -> Tensor | None:
    """Return the number of labels that have the largest logit, or None if they are no classes."""
    labels = _find_class_labels(model, arguments)
    if labels is None or not isinstance(logits, Tensor):
        return None
    predicted = logits.detach().argmax(-1)
    if predicted.ndim == 1 and predicted.numel() == labels.numel():  # labels may be (B, 1)
        return (predicted == labels.flatten()).sum()
    if predicted.shape != arguments["labels"].shape:
        return None
    return (predicted[:, : labels.shape[1]] == labels).sum()
