"""Divides buffers that exceed MPI's counts, which are 32-bit integers before MPI 4."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise

import numpy as np

MAX_COUNT = 2**31 - 1
"""The most elements in one call of MPI, and the largest offset."""


def split_into_segments(vector_N: np.ndarray) -> list[np.ndarray]:
    """Return views of a vector that each fit into one call of MPI.

    Only the last one is shorter than `MAX_COUNT`, and it may be empty. A receiver therefore notices
    a message of another size than its buffer.
    """
    if len(vector_N) < MAX_COUNT:
        return [vector_N]
    return [vector_N[at : at + MAX_COUNT] for at in range(0, len(vector_N) + 1, MAX_COUNT)]


def iter_segments_with_counts(
    vector_N: np.ndarray, counts: Sequence[int]
) -> Iterator[tuple[np.ndarray, list[int], list[int]]]:
    """Yield each segment of a vector, with the length and offset of every rank's part in it.

    Args:
        vector_N: The parts of all ranks, in rank order.
        counts: The length of each part.
    """
    edges = [0, *accumulate(counts)]
    for number, segment in enumerate(split_into_segments(vector_N)):
        offset = number * MAX_COUNT
        clipped_edges = [min(max(edge - offset, 0), len(segment)) for edge in edges]
        lengths = [stop - start for start, stop in pairwise(clipped_edges)]
        yield segment, lengths, clipped_edges[:-1]
