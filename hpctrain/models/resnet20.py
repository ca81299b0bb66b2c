"""ResNet-20 for small images.

    x -> conv3x3(16) -> 3 stages of 3 blocks (16, 32, 64 channels) -> mean over pixels -> linear
    block: y = relu(x' + norm(conv(relu(norm(conv(x))))));  the first block of stages 2 and 3 halves
    height and width, and x' = x subsampled and padded with zero channels (option A)

269,722 parameters for 3x32x32 inputs and 10 classes (the paper's 0.27 M).

Source: K. He, X. Zhang, S. Ren, J. Sun, "Deep Residual Learning for Image Recognition", 2015,
arXiv 1512.03385, section 4.2 with n = 3. Deliberate difference: `norm` is by default group
normalization (Y. Wu, K. He, 2018, arXiv 1803.08494) with 8 groups, because batch normalization
makes each rank's gradient depend on which samples it shares a forward pass with, so that results
change with the number of ranks and the micro-batch.

Layout: activations are kept channels-last; on one CPU core that is the faster layout with batch
normalization (630 against 540 images/s) and an equal one with group normalization.
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING

import torch.nn.functional as F
from torch import Tensor, nn

from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError
from hpctrain.params.memory_format import ChannelsLast

if TYPE_CHECKING:
    from hpctrain.models.config import Resnet20

_NORM_GROUPS = 8


def make_resnet20(config: Resnet20, spec: Spec) -> nn.Module:
    """Build ResNet-20, which maps (B, channels, height, width) to (B, n_outputs).

    Raises:
        ConfigError: The images are smaller than 8x8 pixels.
    """
    channels, height, width = spec.input_shape
    if min(height, width) < 8:
        raise ConfigError(
            f'model.kind = "resnet20" needs images of at least 8x8 pixels; these have '
            f'{height}x{width}. Take model.kind = "cnn" or "mlp".'
        )
    return _ResNet(channels, spec.n_outputs, config.norm)


def _make_norm_layer(kind: str, channels: int) -> nn.Module:
    return nn.BatchNorm2d(channels) if kind == "batch" else nn.GroupNorm(_NORM_GROUPS, channels)


class _BasicBlock(nn.Module):
    """Residual block of two 3x3 convolutions with a parameter-free shortcut (option A)."""

    def __init__(self, channels_in: int, channels_out: int, norm: str) -> None:
        super().__init__()
        self.stride = 1 if channels_in == channels_out else 2
        self.pad = (channels_out - channels_in) // 2
        self.conv1 = nn.Conv2d(channels_in, channels_out, 3, self.stride, padding=1, bias=False)
        self.norm1 = _make_norm_layer(norm, channels_out)
        self.conv2 = nn.Conv2d(channels_out, channels_out, 3, padding=1, bias=False)
        self.norm2 = _make_norm_layer(norm, channels_out)

    def forward(self, x: Tensor) -> Tensor:
        y = self.norm2(self.conv2(F.relu(self.norm1(self.conv1(x)), inplace=True)))
        if self.stride == 2:
            # The shortcut takes every second pixel, and gets zero channels on both sides.
            x = F.pad(x[:, :, ::2, ::2], (0, 0, 0, 0, self.pad, self.pad))
        return F.relu(y + x, inplace=True)


class _ResNet(nn.Module):
    """ResNet-20: a stem convolution, nine residual blocks, average pooling and a linear head."""

    def __init__(self, channels: int, n_outputs: int, norm: str) -> None:
        super().__init__()
        self.layout = ChannelsLast()
        self.conv = nn.Conv2d(channels, 16, 3, padding=1, bias=False)
        self.norm = _make_norm_layer(norm, 16)
        # The channels after the stem, and after each block.
        widths = [16, 16, 16, 16, 32, 32, 32, 64, 64, 64]
        self.blocks = nn.Sequential(*(_BasicBlock(*pair, norm) for pair in pairwise(widths)))
        self.head = nn.Linear(64, n_outputs)
        for module in self.modules():
            if isinstance(module, nn.Conv2d):
                nn.init.kaiming_normal_(module.weight, mode="fan_out", nonlinearity="relu")

    def forward(self, images: Tensor) -> Tensor:
        x = F.relu(self.norm(self.conv(self.layout(images))), inplace=True)
        out: Tensor = self.head(self.blocks(x).mean((2, 3)))
        return out
