"""The trial for the channels-last format sees only small images, and still finds a `view`."""

from __future__ import annotations

import pytest
from torch import nn

from hpctrain.params.memory_format import is_channels_last, prefer_channels_last


def try_format(shape, finish):
    """Return whether a network was converted, and the sizes of the images that it was given."""
    sizes = set()

    class Net(nn.Sequential):
        def forward(self, images):
            sizes.add(tuple(images.shape[2:]))
            return finish(super().forward(images))

    net = Net(nn.Conv2d(3, 2, 3, padding=1), nn.BatchNorm2d(2))
    prefer_channels_last(net, shape)
    return is_channels_last(net[0].weight), sizes


@pytest.mark.parametrize(
    ("size", "tried"),
    [((32, 32), (32, 32)), ((224, 224), (128, 128)), ((64, 100_000), (64, 128))],
)
def test_a_network_for_any_size_is_tried_on_a_crop(size, tried):
    assert try_format((3, *size), lambda features: features) == (True, {tried})


def test_a_view_is_found_on_a_crop():
    assert try_format((3, 4096, 4096), lambda x: x.view(2, -1)) == (False, {(128, 128)})


@pytest.mark.parametrize(("side", "is_converted"), [(224, True), (1024, False)])
def test_a_network_for_one_size_gets_whole_images_only_if_they_are_small(side, is_converted):
    converted, sizes = try_format((3, side, side), lambda x: x.reshape(2, 2 * side * side))
    assert converted == is_converted
    assert ((side, side) in sizes) == is_converted
