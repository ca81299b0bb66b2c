"""A model whose gradients have rank 1, so that top-k's low-rank part can deliver them whole."""

from __future__ import annotations

import torch
from torch import nn

EXCHANGE = {"density": 0.02, "low_rank": 2, "dense_below": 1000}
ROWS, COLUMNS = 241, 144


class Layers(nn.Module):
    """A linear layer and a channels-last convolution that get the same input."""

    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(COLUMNS, ROWS)
        self.conv = nn.Conv2d(COLUMNS // 4, ROWS, 2).to(memory_format=torch.channels_last)
        for parameter in self.parameters():
            nn.init.constant_(parameter, 0.01)

    def forward(self, x, skips_linear):
        x = x.to(self.conv.weight.dtype)
        y = self.conv(x.view(1, -1, 2, 2)).flatten()
        return y if skips_linear else y + self.linear(x)


def draw_sample(rank, step):
    """Return the input, which is always the same, and the gradient of the output.

    The first gradient is tiny. It fits the bases, but leaves next to nothing in the residual.
    """
    x = torch.randn(COLUMNS, generator=torch.Generator().manual_seed(0))
    dy = torch.randn(ROWS, generator=torch.Generator().manual_seed(1 + 100 * step + rank))
    return x, dy * (1.0 if step else 1e-4)


def compute_loss(model, rank, step, *, skips_linear=False):
    x, dy = draw_sample(rank, step)
    return model(x, skips_linear) @ dy.to(next(model.parameters()).dtype)


def assert_whole(model, ranks, step):
    """Assert that the gradients are the mean over these ranks, up to rounding."""
    samples = [draw_sample(rank, step) for rank in ranks]
    expected = torch.stack([torch.outer(dy, x) for x, dy in samples]).mean(0)
    for layer in (model.linear, model.conv):
        grad = layer.weight.grad
        whole = grad.full_tensor() if hasattr(grad, "full_tensor") else grad
        assert (whole.flatten(1) - expected).norm() < 0.02 * expected.norm()
