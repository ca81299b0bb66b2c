"""Custom dataset and model for fine-tuning distilgpt2 (82M parameters) on novels.

Needs `pip install transformers`, which fetches the weights from huggingface.co. The text is that of
`gpt-adamw`: the first million training characters and the first 100,000 validation characters, in
GPT-2's tokens. Dropout is off, so that two runs differ only by their gradient exchange.
"""

from __future__ import annotations

import lzma
import os
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

if TYPE_CHECKING:
    from hpctrain.data.spec import Spec

NAME = "distilbert/distilgpt2"


@cache
def data(context: int) -> tuple[TensorDataset, TensorDataset]:
    """Return the training and validation sets: windows of `context` tokens and their targets."""
    return _windows("train", 1_000_000, context), _windows("valid", 100_000, context)


def _windows(split: str, characters: int, context: int) -> TensorDataset:
    from transformers import AutoTokenizer

    path = Path(os.environ["HPCTRAIN_DATA"], f"text/novels-{split}.txt.xz")
    with lzma.open(path, "rt", encoding="utf-8") as text:
        tokens = AutoTokenizer.from_pretrained(NAME)(text.read(characters))["input_ids"]
    count = (len(tokens) - 1) // context
    tokens_N = torch.tensor(tokens[: count * context + 1])
    return TensorDataset(tokens_N[:-1].view(count, context), tokens_N[1:].view(count, context))


class Logits(nn.Module):
    """Wraps distilgpt2 to map (B, T) tokens to (B, T, 50257) logits."""

    def __init__(self) -> None:
        super().__init__()
        from transformers import AutoModelForCausalLM

        off = {"attn_pdrop": 0.0, "embd_pdrop": 0.0, "resid_pdrop": 0.0}
        self.inner = AutoModelForCausalLM.from_pretrained(NAME, **off)

    def forward(self, tokens_BT: Tensor) -> Tensor:
        logits_BTV: Tensor = self.inner(tokens_BT, use_cache=False).logits
        return logits_BTV


def model(spec: Spec) -> Logits:
    """Return distilgpt2 with its pretrained weights."""
    return Logits()
