"""Fits a pretrained model to the job of a text table, and refuses one that cannot do it."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from hpctrain.data.spec import DataSets
from hpctrain.data.text_table.chat import ChatRenderer
from hpctrain.data.text_table.samples import TextSamples
from hpctrain.data.text_table.text_format import describe_wrong_class
from hpctrain.errors import ConfigError
from hpctrain.models.hugging_face import is_hf_model, unwrap_peft
from hpctrain.models.pretrained import may_be_causal_language_model

_LARGE_TARGETS = 10.0
"""A new head starts near 0, and would not reach targets above this size within a fine-tuning."""


def fit_model_to_text_table(module: nn.Module, data: DataSets, *, is_started: bool = False) -> None:
    """Check the model of a new run against a text table, and scale a new regression head. Local.

    `is_started` is True if `model.start` has been loaded, whose head is not new.

    Raises:
        ConfigError: The model cannot write answers in the way for which the rows were encoded.
    """
    samples = data.train
    if not isinstance(samples, TextSamples) or not is_hf_model(module):
        return
    if hasattr(module, "per_sample_loss"):
        return
    model = unwrap_peft(module)
    job = samples.form.job
    if job == "classification":
        was_classifier = any("Classification" in name for name in model.config.architectures or ())
        has_new_head = not was_classifier or len(samples.form.model_classes) != data.spec.n_outputs
        if data.spec.task == "regression" and has_new_head and not is_started:
            _scale_head(model, torch.tensor(samples.targets_N))
    elif model.config.is_encoder_decoder:
        if job == "chat" or not model.can_generate():
            raise ConfigError(describe_wrong_class(type(model).__name__, "text_to_text"))
    elif job == "text_to_text":
        raise ConfigError(describe_wrong_class(type(model).__name__, job))
    elif not may_be_causal_language_model(model, data.spec.n_outputs, upcasts=model is module):
        raise ConfigError(
            f"{describe_wrong_class(type(model).__name__, job)}, and name a causal language model "
            "such as GPT-2. An encoder such as BERT sees the answer that it is to predict"
        )
    elif data.tokenizer:  # Rank 0 has it, and saves the model's settings for generation.
        add_stop_tokens(model, data.tokenizer)


def add_stop_tokens(model: Any, tokenizer: Any) -> None:
    """Let a decoder's `generate` stop at the token with which the chat template ends an answer.

    A model that was not tuned for chats stops only at the end of a document.
    """
    ending = ChatRenderer(tokenizer).ending or tokenizer.eos_token or ""
    ids = tokenizer.encode(ending, add_special_tokens=False)
    known = model.generation_config.eos_token_id
    known = [known] if isinstance(known, int) else list(known or ())
    if ids and ids[-1] not in known and tokenizer.decode(ids[-1:]) in tokenizer.get_added_vocab():
        model.generation_config.eos_token_id = [*known, ids[-1]]


@torch.no_grad()
def _scale_head(model: Any, targets_ND: torch.Tensor) -> None:
    """Give a new head's outputs the mean and the spread of large targets.

    The targets are not standardized instead, so that the exported model predicts in their unit.
    """
    is_large_D = targets_ND.square().mean(0).sqrt() > _LARGE_TARGETS
    for layer in model.modules():
        is_head = isinstance(layer, nn.Linear) and layer.out_features == len(is_large_D)
        if not is_head or not layer.weight.requires_grad or layer in model.base_model.modules():
            continue
        if layer.bias is None:
            scales_D = targets_ND.square().mean(0).sqrt()
        else:
            scales_D = targets_ND.std(0, correction=0)
            layer.bias += targets_ND.mean(0).where(is_large_D, 0).to(layer.bias)
        layer.weight *= scales_D.where(is_large_D, 1).to(layer.weight)[:, None]
