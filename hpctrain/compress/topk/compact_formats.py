"""The compact formats of a sparse message, in torch operations for any device.

They take 10.25 bits for an element at a density of 5%. Both use only integer arithmetic, so all
processors decode identical bits. `compact_numba.py` has the same formats as kernels for CPUs.

Indices, "elias_fano" (Elias 1974, Fano 1971): the low bits of each ascending index are stored in
planes of 4 bits. For its other bits, element i sets the bit (index >> low bits) + i of a bitmap.
The size depends only on the capacity and on the length of the vector.

Values, "log4": a sign and one of eight magnitudes. The upper 15 bits of a float32's magnitude are
its "code", which rises by 128 with each doubling. The header has the least and the largest code of
a message. Eight levels of equal width end at the largest, and each stands for its middle. The width
is limited, so that a value is never sent more than 1.75 times too large. If the codes lie further
apart, level 0 takes all that remain, and stands for a magnitude just above the least. Error
feedback thus always shrinks a residual, whatever outliers or tiny values a message has.

Shapes: M messages, C elements of capacity, B bytes of a section.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn.functional import pad

CODE_MASK = 0x7FFF
MAX_LEVEL_WIDTH = 192
"""One and a half doublings. Eight such levels span a factor of 4,096."""
TOP_LEVEL = 7
SIGN_BIT = 8
MIN_NORMAL_BITS = 0x00800000
"""Smaller magnitudes decode as zero, because processors differ in how they treat subnormals."""


def encode_indices(
    indices_MC: Tensor, valid_MC: Tensor, bitmap_MB: Tensor, planes_MB: Tensor
) -> None:
    """Write ascending int64 indices into the two uint8 sections of the format "elias_fano"."""
    n_messages, capacity = indices_MC.shape
    planes = planes_MB.split((capacity + 1) // 2, dim=1) if planes_MB.numel() else ()
    rest_MC = indices_MC * valid_MC
    for plane_MB in planes:
        plane_MB.copy_(_pack_nibbles(rest_MC & 15))
        rest_MC = rest_MC >> 4
    n_bits = 8 * bitmap_MB.shape[1]
    places_MC = rest_MC + torch.arange(capacity, device=indices_MC.device)
    # Padding writes a zero to the last bit, which only a full message can need.
    places_MC = places_MC.where(valid_MC, n_bits - 1)
    bits = bitmap_MB.new_zeros((n_messages, n_bits))
    bits.scatter_(1, places_MC, valid_MC.to(torch.uint8))
    bitmap_MB.copy_(pack_bits(bits))


def decode_indices(bitmap_MB: Tensor, planes_MB: Tensor, columns_MC: Tensor) -> Tensor:
    """Return the int64 indices, which are arbitrary in the padding. `columns_MC` counts from 0."""
    capacity = columns_MC.shape[1]
    planes = planes_MB.split((capacity + 1) // 2, dim=1) if planes_MB.numel() else ()
    ones_so_far = unpack_bits(bitmap_MB).cumsum(1)
    indices_MC = torch.searchsorted(ones_so_far, columns_MC + 1).sub_(columns_MC)
    for plane_MB in reversed(planes):
        indices_MC = (indices_MC << 4) | _unpack_nibbles(plane_MB, capacity)
    return indices_MC


def encode_values(values_MC: Tensor, valid_MC: Tensor, section_MB: Tensor) -> Tensor:
    """Write float32 values in the format "log4", and return the (M, 1) int32 for the header."""
    codes_MC = (values_MC.view(torch.int32) >> 16) & CODE_MASK
    largest_M1 = codes_MC.amax(1, keepdim=True)
    least_M1 = codes_MC.where(valid_MC, largest_M1).amin(1, keepdim=True)
    below_top_MC = (largest_M1 - codes_MC) // _level_width(least_M1, largest_M1)
    levels_MC = (TOP_LEVEL - below_top_MC).clamp_(min=0)
    nibbles_MC = levels_MC.add_(values_MC < 0.0, alpha=SIGN_BIT).mul_(valid_MC)
    section_MB.copy_(_pack_nibbles(nibbles_MC))
    return least_M1 | (largest_M1 << 16)


def decode_values(section_MB: Tensor, ranges_M1: Tensor, capacity: int) -> Tensor:
    """Return the (M, C) float32 values, given the result of `encode_values`."""
    least_M1 = ranges_M1 & CODE_MASK
    largest_M1 = ranges_M1 >> 16
    half_width_M1 = _level_width(least_M1, largest_M1) << 15  # in the units of a float32's bits
    half_widths_below_8 = torch.arange(15, 0, -2, dtype=torch.int32, device=section_MB.device)
    bits_M8 = ((largest_M1 + 1) << 16) - half_widths_below_8 * half_width_M1
    bits_M8[:, :1] = (least_M1 << 16) + half_width_M1
    magnitudes_M8 = bits_M8.mul_(bits_M8 >= MIN_NORMAL_BITS).view(torch.float32)
    table = torch.cat([magnitudes_M8, -magnitudes_M8], dim=1)
    return table.gather(1, _unpack_nibbles(section_MB, capacity).long())


def pack_bits(bits_MC: Tensor) -> Tensor:
    """Return the (M, B) bytes that hold a matrix of zeros and ones, the lowest bit first."""
    padded = pad(bits_MC, (0, -bits_MC.shape[1] % 8)).view(len(bits_MC), -1, 8)
    return (padded * _bit_values(bits_MC.device)).sum(2)


def unpack_bits(section_MB: Tensor) -> Tensor:
    """Return the (M, 8 B) bits of a uint8 matrix as booleans."""
    return (section_MB[:, :, None] & _bit_values(section_MB.device)).flatten(1) != 0


def _level_width(least_M1: Tensor, largest_M1: Tensor) -> Tensor:
    return (((largest_M1 - least_M1) >> 3) + 1).clamp_(max=MAX_LEVEL_WIDTH)


def _pack_nibbles(nibbles_MC: Tensor) -> Tensor:
    """Put two numbers below 16 into each byte, the first into its low bits."""
    padded = pad(nibbles_MC, (0, nibbles_MC.shape[1] % 2))
    return padded[:, 0::2].add(padded[:, 1::2], alpha=16)


def _unpack_nibbles(section_MB: Tensor, capacity: int) -> Tensor:
    return torch.stack([section_MB & 15, section_MB >> 4], dim=2).flatten(1)[:, :capacity]


def _bit_values(device: torch.device) -> Tensor:
    """Return 1, 2, 4, ..., 128 as uint8."""
    return 1 << torch.arange(8, dtype=torch.uint8, device=device)
