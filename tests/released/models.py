"""The custom models that the configurations of stored runs name. Their results must not change."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn import functional as F

PIXELS = 64
CLASSES = 10


class NoisyTerms(nn.Module):
    """Classifies digits with a loss that has two terms, and that is random in validation too."""

    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Linear(PIXELS, CLASSES)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.head(inputs.flatten(1))

    def per_sample_loss(self, inputs: Tensor, targets: Tensor) -> dict[str, Tensor]:
        logits = self(inputs + 0.1 * torch.randn_like(inputs))
        fit = F.cross_entropy(logits, targets, reduction="none")
        size = logits.square().mean(1)
        return {"loss": fit + 0.01 * size, "fit": fit, "size": size}


class PenalizedTable(nn.Module):
    """Classifies digits with an embedding in which a penalty gives every row a gradient."""

    LEVELS = 6

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(PIXELS * self.LEVELS, 2)
        self.head = nn.Linear(2, CLASSES)

    def forward(self, inputs: Tensor) -> Tensor:
        levels = (2 * inputs.flatten(1)).long().clamp(0, self.LEVELS - 1)
        rows = levels + self.LEVELS * torch.arange(PIXELS)
        return self.head(self.table(rows).mean(1))

    def per_sample_loss(self, inputs: Tensor, targets: Tensor) -> Tensor:
        fit = F.cross_entropy(self(inputs), targets, reduction="none")
        return fit + 1e-4 * self.table.weight.square().sum()
