"""Models and synthetic data for the GPU speed benchmark: GPT-2-sized tokens and ResNet-50."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from hpctrain.builders.models import build_module
from hpctrain.data.spec import Spec
from hpctrain.models.config import Gpt

VOCABULARY = 50_304
"""GPT-2's 50,257 tokens, filled up to a multiple of 64, as nanoGPT has them."""


def build_gpt(layers: int, width: int, context: int, vocabulary: int) -> nn.Module:
    """Build hpctrain's GPT, which maps (B, context) tokens to (B, context, vocabulary) logits."""
    config = Gpt(n_layer=layers, n_head=width // 64 or 1, d_model=width)
    return build_module(config, Spec("language", (context,), "int64", vocabulary))


@dataclass(frozen=True)
class GptSize:
    """The sizes of a GPT that is timed."""

    layers: int
    width: int
    context: int
    vocabulary: int
    batch: int
    timed_steps: int
    """So many steps are timed together."""

    def build(self) -> nn.Module:
        return build_gpt(self.layers, self.width, self.context, self.vocabulary)


GPTS = {
    "tiny": GptSize(1, 128, 16, 512, batch=2, timed_steps=2),
    "3m": GptSize(4, 256, 256, 1024, batch=16, timed_steps=50),
    "124m": GptSize(12, 768, 1024, VOCABULARY, batch=16, timed_steps=8),
    "1.3b": GptSize(24, 2048, 1024, VOCABULARY, batch=8, timed_steps=3),
}


def tokens(count: int, context: int, vocabulary: int) -> tuple[TensorDataset, TensorDataset]:
    """Return training and validation sets of random token sequences, for use as a `data.kind`."""
    random = torch.Generator().manual_seed(0)
    windows = torch.randint(vocabulary, (count, context + 1), generator=random)
    data = TensorDataset(windows[:, :-1].contiguous(), windows[:, 1:].contiguous())
    return data, TensorDataset(*data[:2])


def write_images(folder: Path, count: int, side: int) -> None:
    """Write random images and labels in the IDX format that data.kind = "idx" reads."""
    random = np.random.default_rng(0)
    for name, n in (("train", count), ("t10k", 2)):
        for kind, shape in (("images-idx3", (n, 3, side, side)), ("labels-idx1", (n,))):
            head = bytes([0, 0, 8, len(shape)]) + np.array(shape, ">i4").tobytes()
            values = random.integers(10, size=shape, dtype=np.uint8).tobytes()
            (folder / f"{name}-{kind}-ubyte").write_bytes(head + values)


class Bottleneck(nn.Module):
    """ResNet bottleneck block: (B, C, H, W) -> (B, 4 width, H / stride, W / stride)."""

    def __init__(self, channels: int, width: int, stride: int) -> None:
        super().__init__()
        self.inner = nn.Sequential(
            nn.Conv2d(channels, width, 1, bias=False), nn.BatchNorm2d(width), nn.ReLU(inplace=True),
            nn.Conv2d(width, width, 3, stride, 1, bias=False), nn.BatchNorm2d(width),
            nn.ReLU(inplace=True),
            nn.Conv2d(width, 4 * width, 1, bias=False), nn.BatchNorm2d(4 * width),
        )  # fmt: skip
        self.shortcut: nn.Module = nn.Identity()
        if stride > 1 or channels != 4 * width:
            self.shortcut = nn.Sequential(
                nn.Conv2d(channels, 4 * width, 1, stride, bias=False), nn.BatchNorm2d(4 * width)
            )

    def forward(self, images: Tensor) -> Tensor:
        return torch.relu(self.inner(images) + self.shortcut(images))


def resnet50(spec: Spec, layers: tuple[int, ...] = (3, 4, 6, 3), width: int = 64) -> nn.Module:
    """Build ResNet-50, (B, 3, H, W) -> (B, classes), for use as a `model.kind`.

    Follows K. He et al. 2015 (arXiv 1512.03385), with the stride in the 3 x 3 convolution.
    """
    blocks: list[nn.Module] = [
        nn.Conv2d(spec.input_shape[0], width, 7, 2, 3, bias=False), nn.BatchNorm2d(width),
        nn.ReLU(inplace=True), nn.MaxPool2d(3, 2, 1),
    ]  # fmt: skip
    channels = width
    for stage, count in enumerate(layers):
        for number in range(count):
            blocks.append(Bottleneck(channels, width << stage, 2 if stage and not number else 1))
            channels = 4 * width << stage
    head = [nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, spec.n_outputs)]
    return nn.Sequential(*blocks, *head)
