"""A small convolutional network for small images (8x8 digits to 32x32 photographs).

per entry of `channels`:  conv 3x3 -> relu -> max-pool 2x2
then:                     flatten -> linear(hidden) -> relu -> dropout -> linear(n_outputs)
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING

from torch import nn

from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError
from hpctrain.params.memory_format import ChannelsLast

if TYPE_CHECKING:
    from hpctrain.models.config import Cnn


def make_cnn(config: Cnn, spec: Spec) -> nn.Module:
    """Build the small CNN, which maps (B, channels, height, width) to (B, n_outputs).

    Raises:
        ConfigError: The images are too small for the number of pooling layers.
    """
    channels_in, height, width = spec.input_shape
    if min(height, width) < 2 ** len(config.channels):
        raise ConfigError(
            f"model.channels has {len(config.channels)} entries, and each halves the image, but "
            f"the images have only {height}x{width} pixels. Remove entries from the list."
        )
    layers: OrderedDict[str, nn.Module] = OrderedDict(layout=ChannelsLast())
    for block, channels_out in enumerate(config.channels, start=1):
        layers[f"conv{block}"] = nn.Conv2d(channels_in, channels_out, 3, padding=1)
        layers[f"relu{block}"] = nn.ReLU(inplace=True)
        layers[f"pool{block}"] = nn.MaxPool2d(2)
        channels_in = channels_out
        height = height // 2
        width = width // 2
    layers["flatten"] = nn.Flatten()
    layers["dense"] = nn.Linear(channels_in * height * width, config.hidden)
    layers["relu"] = nn.ReLU(inplace=True)
    if config.dropout > 0.0:
        layers["dropout"] = nn.Dropout(config.dropout)
    layers["head"] = nn.Linear(config.hidden, spec.n_outputs)
    return nn.Sequential(layers)
