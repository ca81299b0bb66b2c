"""Adds up the pieces of a flat vector that several ranks hold or have saved, block by block."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpctrain.state import FlatVectorLayout, StridedRange

BLOCK_ELEMENTS = 1 << 22
"""The elements that are summed at once, which bounds the temporary memory."""

PieceReader = Callable[[slice], Tensor]
"""Returns a slice of the tensor that holds a layout's ranges, on the host."""


class PieceSum:
    """The weighted sum of pieces of one flat vector. Only requested slices are read.

    Args:
        pieces: For each piece its ranges, a function that reads it, and its weight.
    """

    def __init__(self, pieces: Sequence[tuple[Sequence[StridedRange], PieceReader, int]]) -> None:
        self._terms = [
            (span, offset, read, weight)
            for spans, read, weight in pieces
            for span, offset in _with_offsets(spans)
        ]
        self._starts = np.array([span.start for span, *_ in self._terms], np.int64)
        self._stops = np.array([span.stop for span, *_ in self._terms], np.int64)

    def compute(self, block: slice, dtype: torch.dtype = torch.float64) -> Tensor:
        """Return a slice of the sum, added in the order of the pieces."""
        total = torch.zeros(block.stop - block.start, dtype=dtype, device="cpu")
        overlaps_block = (self._starts < block.stop) & (self._stops > block.start)
        for index in np.flatnonzero(overlaps_block):
            span, offset, read, weight = self._terms[index]
            first = span.count_below(block.start)
            last = span.count_below(block.stop)
            if first < last:
                values = read(slice(offset + first, offset + last)).to(dtype)
                total[_positions(span, block)] += values if weight == 1 else values * weight
        return total


def split_into_blocks(start: int, stop: int) -> list[slice]:
    """Divide a range into slices of at most `BLOCK_ELEMENTS`."""
    return [slice(at, min(at + BLOCK_ELEMENTS, stop)) for at in range(start, stop, BLOCK_ELEMENTS)]


def count_elements(spans: Sequence[StridedRange]) -> int:
    """Return the length of the tensor that holds these ranges."""
    return sum(span.count_below(span.stop) for span in spans)


def copy_block_to_piece(
    piece: Tensor, spans: Sequence[StridedRange], block: slice, values: Tensor
) -> None:
    """Copy the `values` of a slice of the vector into the tensor that holds `spans`."""
    for span, offset in _with_offsets(spans):
        first = span.count_below(block.start)
        last = span.count_below(block.stop)
        if first < last:
            piece[offset + first : offset + last] = values[_positions(span, block)]


def parse_flat_vector_layout(entry: dict[str, Any]) -> FlatVectorLayout | None:
    """Return which ranges of a flat vector a checkpointed tensor holds, from its metadata.

    Returns None unless the tensor's placement is "pieces".
    """
    if entry.get("placement") != "pieces":
        return None
    layout = entry["pieces"]
    spans = tuple(StridedRange(**span) for span in layout["spans"])
    return FlatVectorLayout(layout["party"], layout["parties"], spans, layout["spare"])


def _with_offsets(spans: Sequence[StridedRange]) -> Iterator[tuple[StridedRange, int]]:
    """Yield each range with its offset in the tensor that concatenates all the ranges."""
    offset = 0
    for span in spans:
        yield span, offset
        offset += span.count_below(span.stop)


def _positions(span: StridedRange, block: slice) -> slice | Tensor:
    """Return the indices of a range that lie in a block, counted from the block's start."""
    if span.block == span.stride:  # the range has no gaps
        return slice(max(span.start - block.start, 0), span.stop - block.start)
    # The range consists of runs of `span.block` elements, which begin `span.stride` apart.
    nth = torch.arange(span.count_below(block.start), span.count_below(block.stop), device="cpu")
    offsets: Tensor = nth // span.block * span.stride + nth % span.block
    return offsets.add_(span.start - block.start)
