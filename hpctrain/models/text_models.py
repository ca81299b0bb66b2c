"""Fits a pretrained model to the job of a text table, and refuses one that cannot do it."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import nn

from hpctrain.data.spec import DataSets
from hpctrain.data.text_table.chat import ChatRenderer
from hpctrain.data.text_table.samples import TextSamples, TokenRows
from hpctrain.data.text_table.text_format import describe_wrong_class
from hpctrain.errors import ConfigError, DataError
from hpctrain.models.hugging_face import find_hf_models, is_hf_model, unwrap_peft
from hpctrain.models.pretrained import may_be_causal_language_model

_LARGE_TARGETS = 10.0
"""A new head starts near 0, and would not reach targets above this size within a fine-tuning."""
_ALIKE = 0.1
"""Rows of an output layer are alike below this fraction of a usual row's distance from the mean."""
_CHUNK_ROWS = 4096
_DECODING_RULES = (
    "min_length", "min_new_tokens", "length_penalty", "exponential_decay_length_penalty",
    "repetition_penalty", "encoder_repetition_penalty", "no_repeat_ngram_size",
    "encoder_no_repeat_ngram_size", "num_beams", "early_stopping",
)  # fmt: skip
"""The settings of `generate` that favor answers by their length or their repetitions."""


def fit_model_to_text_table(module: nn.Module, data: DataSets, *, is_started: bool = False) -> None:
    """Check the model of a new run against a text table, and scale a new regression head. Local.

    `is_started` is True if `model.start` has been loaded, whose head is not new.

    Raises:
        ConfigError: The model lacks a token, or cannot learn the answers as they were encoded.
        DataError: The texts hold end tokens that a classifier cannot take.
    """
    samples = data.train
    if not isinstance(samples, TextSamples):
        return
    _check_embeddings(module, samples, data.test)
    if not is_hf_model(module) or hasattr(module, "per_sample_loss"):
        return
    model = unwrap_peft(module)
    head = model.get_output_embeddings() if samples.form.answer_tokens else None
    is_frozen = head is not None and not any(p.requires_grad for p in head.parameters())
    if is_frozen and (stuck := find_untrained_tokens(head, samples.form.answer_tokens)):
        name = data.tokenizer.decode(stuck[0]) if data.tokenizer else f"number {stuck[0]:,}"
        raise ConfigError(
            f"the answers hold the token {name}, which the model cannot learn to write: its row in "
            "the output layer is untrained and frozen. Train that layer, as with "
            'modules_to_save = ["lm_head"] in the settings of peft'
        )
    drop_decoding_rules(model)
    job = samples.form.job
    if job == "classification":
        if model.config.is_encoder_decoder:
            _check_end_tokens(model, samples.rows, data.test)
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


def _check_embeddings(module: nn.Module, train: TextSamples, test: Any) -> None:
    """Raise a `ConfigError` if the batches hold a token for which the model has no embedding."""
    largest = max(train.form.pad_token_id, train.rows.tokens_T.max(), test.rows.tokens_T.max())
    sizes = []
    for model in find_hf_models(module):
        with suppress(NotImplementedError, AttributeError):  # Its inputs may be no tokens.
            sizes.append(len(model.get_input_embeddings().weight))
    if sizes and largest >= max(sizes):
        raise ConfigError(
            f"the tokenizer gives the token {largest:,}, but the model has only {max(sizes):,}; "
            "name the model's own tokenizer in data.tokenizer. If you have added tokens, call the "
            "model's resize_token_embeddings in a model function, or before you save the model"
        )


def _check_end_tokens(model: Any, train: TokenRows, test: Any) -> None:
    """Raise a `DataError` for rows on which an encoder-decoder classifier would fail in a batch."""
    rows = TokenRows.join([train, test.rows])
    is_end_T = np.isin(rows.tokens_T, model.config.eos_token_id)
    counts_N = replace(rows, marks_T=is_end_T).count_marks()
    if n_odd := (counts_N > counts_N.min()).sum():
        raise DataError(
            f"{n_odd:,} row(s) hold a text such as </s>, which the tokenizer takes for its end "
            f"token, but {type(model).__name__} needs equally many in all rows; remove that text"
        )


@torch.no_grad()
def find_untrained_tokens(head: Any, tokens: Sequence[int]) -> list[int]:
    """Return the tokens whose row in an output layer is like another row, or like the mean row.

    Pretraining leaves unused tokens so, and `resize_token_embeddings` new ones. No change to the
    layers below can make such a token the likeliest.
    """
    if not isinstance(head, nn.Linear) or not head.weight.is_floating_point():
        return []
    known_K = torch.tensor([token for token in tokens if token < len(head.weight)], dtype=torch.int)
    rows_KD = head.weight[known_K].float()
    chunks = head.weight.split(_CHUNK_ROWS)  # A float32 copy of all rows may take gigabytes.
    mean_D = torch.stack([chunk.float().sum(0) for chunk in chunks]).sum(0) / len(head.weight)
    radius = _ALIKE * torch.cat([(chunk - mean_D).norm(dim=1) for chunk in chunks]).median()
    n_alike_K = torch.zeros_like(known_K)
    for chunk in (*chunks, mean_D[None]):
        n_alike_K += (torch.cdist(rows_KD, chunk.float()) < radius).sum(1)
    return list(known_K[n_alike_K > 1].tolist())  # Each row is like itself.


def drop_decoding_rules(model: Any) -> None:
    """Let `generate` write the answers as they are learned, not as suited the pretrained model."""
    if settings := getattr(model, "generation_config", None):
        vars(settings).update(dict.fromkeys(_DECODING_RULES))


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
