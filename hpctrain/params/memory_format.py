"""Channels-last memory format for the images, weights and optimizer state of convolutions.

On one CPU core convolutions, and above all max-pooling and batch normalization, are faster there:
the CNN trains 1.4-1.7 times as many images per second as with channels first.
"""

from __future__ import annotations

import copy
import logging

import torch
from torch import Tensor, nn

_log = logging.getLogger(__name__)
_TRIAL_SIDE = 128
_MAX_TRIAL_PIXELS = 300 * 300
"""The trial runs on the host, so it crops images. Up to this size, a model may need them whole."""


class ChannelsLast(nn.Module):
    """Converts images (B, C, H, W) to the channels-last memory format, keeping shape and values."""

    def forward(self, images: Tensor) -> Tensor:
        """Convert a batch of images to channels-last memory format, copying only if needed.

        Afterwards (B, H·W·C) is contiguous.
        """
        b, c, h, w = images.shape
        # Not `contiguous(memory_format=channels_last)`: with one channel that returns its argument,
        # whose strides convolutions read as channels first, and under vmap it does not exist.
        return images.permute(0, 2, 3, 1).flatten(1).view(b, h, w, c).permute(0, 3, 1, 2)


def prefer_channels_last(module: nn.Module, image_shape: tuple[int, ...]) -> None:
    """Store the trained convolutions of a network with batch normalization channels-last. Local.

    Tensor cores compute in that format, so cuDNN would otherwise transpose every layer's images.
    A model that cannot take the format, as with `view` after a convolution, stays as it is.
    """
    if len(image_shape) != 3 or not any(isinstance(m, nn.BatchNorm2d) for m in module.modules()):
        return
    channels, height, width = image_shape
    shapes = [(channels, min(height, _TRIAL_SIDE), min(width, _TRIAL_SIDE))]
    if max(height, width) > _TRIAL_SIDE and height * width <= _MAX_TRIAL_PIXELS:
        shapes.append((channels, height, width))
    for shape in shapes:
        try:
            trial = _convert_convolutions(copy.deepcopy(module).cpu().float())
            trial.eval()(torch.zeros(2, *shape))  # its graph is freed before the next pass
            outputs = trial.train()(torch.zeros(2, *shape))
            getattr(outputs, "logits", outputs).sum().backward()
        except Exception as error:  # a user's model may raise anything
            _log.info("channels-last fails for images of the shape %s: %r", shape, error)
        else:
            _convert_convolutions(module)
            return


def _convert_convolutions(module: nn.Module) -> nn.Module:
    """Convert only trained weights, since a checkpoint records the format of no others."""
    for weight in module.parameters():
        if weight.requires_grad and weight.ndim == 4 and weight.is_floating_point():
            weight.data = weight.data.to(memory_format=torch.channels_last)
    return module


def is_channels_last(weight: Tensor) -> bool:
    """Return True if a weight has `channels_last` or `channels_last_3d` strides.

    Strides that are also the default ones do not count.
    """
    if weight.dim() not in (4, 5) or not weight.movedim(1, -1).is_contiguous():
        return False
    # `is_contiguous` cannot decide this: a 1 x 1 kernel is contiguous in both formats, but
    # convolutions choose the format by its strides.
    return weight.stride() != torch.empty(weight.shape, device="meta").stride()


def view_flat_as_weight(entries_N: Tensor, shape: torch.Size, *, channels_last: bool) -> Tensor:
    """View a flat tensor as a weight of the given shape, contiguous or channels-last."""
    if channels_last:
        return entries_N.view(shape[0], *shape[2:], shape[1]).movedim(-1, 1)
    return entries_N.view(shape)


def view_weight_as_matrix(weight: Tensor) -> Tensor:
    """View a weight as a matrix (outputs, everything else), with columns in memory order."""
    return (weight.movedim(1, -1) if is_channels_last(weight) else weight).view(len(weight), -1)


def match_optimizer_state_strides(optimizer: torch.optim.Optimizer) -> None:
    """Give every optimizer state tensor the strides of its parameter.

    Files and messages store tensors contiguously, and `load_state_dict` leaves them so. Fused
    kernels pair elements by their position in memory: on a CPU they would silently use the moments
    of other elements, and on a GPU they raise an error.
    """
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            state = optimizer.state.get(parameter, {})
            if not isinstance(state, dict):
                continue
            for key, value in state.items():
                if type(value) is not type(parameter.data) or value.is_sparse:
                    continue
                if value.shape == parameter.shape and value.stride() != parameter.stride():
                    restrided = torch.empty_like(parameter, dtype=value.dtype, device=value.device)
                    state[key] = restrided.copy_(value)
