"""A fine-tuning task for `topk_adamw`: MiniLM learns from which part of the novels a text comes.

The pretrained all-MiniLM-L6-v2 has 22 million parameters, half of them in its embedding table. Its
new head starts at zero, so the loss starts at ln 16 = 2.773. It needs Transformers, and downloads
the model.
"""

from __future__ import annotations

import lzma
import os
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

REPOSITORY = "sentence-transformers/all-MiniLM-L6-v2"
PARTS = 16
CHARACTERS = 200_000
"""The length of the text that is taken from the start of each part."""
TOKENS = 32
HELD_OUT = 2000


def write_windows(folder: Path) -> None:
    """Store shuffled windows of tokens, each followed by the number of its part."""
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(REPOSITORY)
    path = Path(os.environ["HPCTRAIN_DATA"], "text/novels-train.txt.xz")
    text = lzma.decompress(path.read_bytes()).decode()
    rows = []
    for part in range(PARTS):
        start = part * len(text) // PARTS
        ids = tokenizer.encode(text[start : start + CHARACTERS], verbose=False)
        windows = np.array(ids[: len(ids) // TOKENS * TOKENS]).reshape(-1, TOKENS)
        rows.append(np.pad(windows, ((0, 0), (0, 1)), constant_values=part))
    np.save(folder / "windows.npy", np.random.default_rng(0).permutation(np.concatenate(rows)))


def samples(file: str) -> tuple[TensorDataset, TensorDataset]:
    """Return the training and the validation set of the result of `write_windows`."""
    rows = torch.from_numpy(np.load(file))
    test, train = rows[:HELD_OUT], rows[HELD_OUT:]
    return TensorDataset(train[:, :-1], train[:, -1]), TensorDataset(test[:, :-1], test[:, -1])


class Classifier(nn.Module):
    """MiniLM without dropout, with a linear head on the mean of its outputs."""

    def __init__(self, spec: object) -> None:
        from transformers import AutoModel

        super().__init__()
        no_dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
        self.encoder = AutoModel.from_pretrained(REPOSITORY, add_pooling_layer=False, **no_dropout)
        self.head = nn.Linear(self.encoder.config.hidden_size, PARTS)
        nn.init.zeros_(self.head.weight)
        nn.init.zeros_(self.head.bias)
        self.train()

    def forward(self, ids: Tensor) -> Tensor:
        return self.head(self.encoder(ids.long()).last_hidden_state.mean(1))
