"""The sizes and the int64 tables that top-k's kernels share with their launchers.

This module does not import Triton. `lookup.py` gives the kernels the numbers of the columns.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache, partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from hpctrain.transport.pinned_memory import upload

TILE = 1024
"""Positions of a part whose candidates are stored together. It is the longest block of a part."""
TILES_PER_SCAN = 4
TILES_PER_GROUP = 32
"""The tiles that one program scans, and those whose candidates one program visits."""
BIN_BITS = 12
"""The bits of a threshold that one round of counting determines."""
SEARCH_WORDS = 64 + 3 * (1 << BIN_BITS) // 2
"""The int64 words in which a search keeps its state, and three int32 histograms."""
SAMPLES = 8192
BITMAP_SEGMENT = 2048
"""The bits of an Elias-Fano bitmap that one program decodes."""
RANGE = 8192
"""The positions to which one program adds messages."""
PANEL_ROWS = 256
PANEL_COLUMNS = 128
STRIP_ROWS = 32
"""A program visits a panel of a matrix in strips. A column has one word of marks for each strip."""
SUM_BLOCK = 256
"""The elements for which one program adds up the panels' partial sums."""


class Plan(NamedTuple):
    """Describes R rows, each of which is a part of a shard, and their messages.

    The number of each row's part follows these fields if the rows are packed.
    """

    n: int
    n_parts: int
    block_bits: int
    part_length: int
    is_packed: int
    """1 if the vector holds one padded row after the other, and 0 if it holds whole shards."""
    start: int
    n_matrices: int
    """The first shard's start in the flat vector, and the matrices with weights; 0 without."""
    weighs_values: int
    capacity: int
    n_bytes: int
    high_start: int
    low_start: int
    value_start: int
    """The first bytes of a message's sections."""
    n_planes: int
    """The planes of "elias_fano"; -1 for "block16"."""
    is_log4: int
    n_summands: int = 1
    """The messages that are added to each row."""
    shared_k: int = 0
    """The most elements that all rows together select; 0 if only the capacity limits them."""
    sample_hits: int = 0
    """The rank in the sample of the magnitude from which on elements are candidates."""
    index_bits: int = 0
    n_tiles: int = 0
    """The tiles of a row, rounded up to whole groups."""


class Panelled(NamedTuple):
    """One matrix in a pass. Offsets count elements, and are -1 for what the pass leaves out."""

    first_program: int
    height: int
    width: int
    source: int
    target: int
    """The addresses from which the pass reads, and to which it writes."""
    source_is_half: int
    target_is_half: int
    """1 for bfloat16, and 0 for float32."""
    rank: int = 0
    left: int = 0
    right: int = 0
    number: int = 0
    """The offsets of its bases and factors, and its number among all bases, or else in the pass."""
    row_partials: int = -1
    column_partials: int = -1
    lines: int = -1
    marks: int = -1
    """The offsets of its panels' sums, of its first row among all lines, and of its marks."""


class PartialSum(NamedTuple):
    """Says that `n_summands` consecutive vectors of `length` elements are to be added."""

    first_program: int
    source: int
    n_summands: int
    length: int
    target: int
    divisor: int = 1


class Tables:
    """Uploads tables to a GPU, and keeps the recent ones there."""

    def __init__(self, device: torch.device) -> None:
        self.find = lru_cache(maxsize=1024)(partial(upload_table, device))


def upload_table(device: torch.device, rows: Sequence[object] | bytes) -> Tensor:
    """Return integers, rows of them, or the bytes of an int64 array as a tensor on a GPU."""
    if isinstance(rows, bytes):
        return upload(np.frombuffer(rows, np.int64).copy(), device)
    return upload(np.array(rows, np.int64), device)
