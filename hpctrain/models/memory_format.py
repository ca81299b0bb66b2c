"""The memory layout of images and weights in convolutional models: channels last.

On one CPU core convolutions, and above all max-pooling and batch normalisation, are faster there:
the CNN trains 1.4-1.7 times as many images per second as with channels first.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn


class ChannelsLast(nn.Module):
    """(B, C, H, W) in any layout -> the same values and shape, channels last in memory."""

    def forward(self, images: Tensor) -> Tensor:
        """Local. Copies where the layout differs; (B, H·W·C) is then contiguous."""
        b, c, h, w = images.shape
        # Not `contiguous(memory_format=channels_last)`: with one channel that returns its argument,
        # whose strides convolutions read as channels first, and under vmap it does not exist.
        return images.permute(0, 2, 3, 1).flatten(1).view(b, h, w, c).permute(0, 3, 1, 2)


def is_channels_last(weight: Tensor) -> bool:
    """Whether it lies as `channels_last` or `channels_last_3d` put it, unlike by default. Local."""
    if weight.dim() not in (4, 5) or not weight.movedim(1, -1).is_contiguous():
        return False
    # Not `is_contiguous`: a kernel of 1 x 1 is both, and convolutions go by its strides.
    return weight.stride() != torch.empty(weight.shape, device="meta").stride()


def shaped(entries_N: Tensor, shape: torch.Size, *, channels_last: bool) -> Tensor:
    """A view of contiguous entries as a weight of that shape. Local."""
    if channels_last:
        return entries_N.view(shape[0], *shape[2:], shape[1]).movedim(-1, 1)
    return entries_N.view(shape)


def as_matrix(weight: Tensor) -> Tensor:
    """A view of what `shaped` gives as (outputs, all else), columns as in memory. Local."""
    return (weight.movedim(1, -1) if is_channels_last(weight) else weight).view(len(weight), -1)


def lay_like_parameters(optimizer: torch.optim.Optimizer) -> None:
    """Give what an optimizer remembers of each parameter the strides of that parameter. Local.

    Files and messages hold tensors in the order of their shape, and `load_state_dict` leaves them
    so. Fused kernels pair entries by their place in memory: on a CPU they would update by other
    entries' moments without a word, on a GPU they refuse.
    """
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            memory = optimizer.state.get(parameter, {})
            for key, value in memory.items() if isinstance(memory, dict) else ():
                dense = type(value) is type(parameter.data) and not value.is_sparse
                if (
                    dense
                    and value.shape == parameter.shape
                    and value.stride() != parameter.stride()
                ):
                    like = torch.empty_like(parameter, dtype=value.dtype, device=value.device)
                    memory[key] = like.copy_(value)
