"""A small U-Net (Ronneberger et al., 2015) for fields and label maps of any height and width.

It has no normalization layers, which would remove the mean and the amplitude of a field.
"""

from __future__ import annotations

import math

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from hpctrain.data.spec import Spec
from hpctrain.params.memory_format import ChannelsLast


class UnetModule(nn.Module):
    """Maps fields to the shape of the targets, or to (B, classes, H, W) for label maps."""

    def __init__(self, channels: list[int], spec: Spec) -> None:
        super().__init__()
        class_axis = (spec.n_outputs,) if spec.many_labels else ()
        # The shape of one pixel's outputs: all axes before height and width.
        self.pixel_shape = class_axis + spec.target_shape[:-2]
        self.layout = ChannelsLast()
        self.encoder = nn.ModuleList()
        self.decoder = nn.ModuleList()
        channels_in = math.prod(spec.input_shape[:-2])  # 1 for a plain field (H, W)
        for channels_out in channels:
            self.encoder.append(_make_block(channels_in, channels_out))
            channels_in = channels_out
        for channels_out in reversed(channels[:-1]):
            self.decoder.append(_make_block(channels_in + channels_out, channels_out))
            channels_in = channels_out
        self.head = nn.Conv2d(channels_in, math.prod(self.pixel_shape), 1)

    def forward(self, fields: Tensor) -> Tensor:
        features = self.layout(fields.unsqueeze(1) if fields.ndim == 3 else fields)
        skips = []
        for level, block in enumerate(self.encoder):
            if level > 0:
                skips.append(features)
                features = F.max_pool2d(features, 2, ceil_mode=True)
            features = block(features)
        for block in self.decoder:
            skip = skips.pop()
            features = F.interpolate(features, size=skip.shape[-2:])
            features = block(torch.cat([features, skip], dim=1))
        outputs: Tensor = self.head(features)
        return outputs.reshape(-1, *self.pixel_shape, *fields.shape[-2:])


def _make_block(channels_in: int, channels_out: int) -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(channels_in, channels_out, 3, padding=1),
        nn.ReLU(inplace=True),
        nn.Conv2d(channels_out, channels_out, 3, padding=1),
        nn.ReLU(inplace=True),
    )
