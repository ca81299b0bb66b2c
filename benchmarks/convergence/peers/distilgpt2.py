"""Fine-tuning distilgpt2 (82M parameters) on novels, as a configuration's own data and model.

Needs `pip install transformers`, which fetches the weights from huggingface.co. The text is that of
`gpt-adamw`: the first million characters of what it trains on, the first 100,000 of what it holds
out, in GPT-2's tokens. Without dropout, so that two runs differ by their exchange alone.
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
    """Windows of so many tokens, each with the tokens that follow; to train on and held out."""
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
    """The model alone: (B, T) tokens to (B, T, 50257)."""

    def __init__(self) -> None:
        super().__init__()
        from transformers import AutoModelForCausalLM

        off = {"attn_pdrop": 0.0, "embd_pdrop": 0.0, "resid_pdrop": 0.0}
        self.inner = AutoModelForCausalLM.from_pretrained(NAME, **off)

    def forward(self, tokens_BT: Tensor) -> Tensor:
        logits_BTV: Tensor = self.inner(tokens_BT, use_cache=False).logits
        return logits_BTV


def model(spec: Spec) -> Logits:
    """The pretrained weights."""
    return Logits()
