"""The block-cyclic partition covers a vector, and converts indices in both directions."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from hpctrain.compress.topk.partition import BlockCyclicPartition
from hpctrain.compress.topk.select import SparseEntries

pytestmark = pytest.mark.parametrize("kernel", ["numpy", "numba"])


def split(cyclic, indices, kernel):
    """Return each part's indices and positions, and check that joining them restores all."""
    entries = SparseEntries(indices, indices.astype(np.float32))
    ordered, by_part = cyclic.split(entries, kernel)
    assert np.array_equal(by_part.values_K, ordered)
    joined, values = cyclic.join(by_part, kernel)
    assert np.array_equal(np.sort(joined), indices)
    assert np.array_equal(values, joined)
    cuts = by_part.edges[1:-1]
    return list(zip(np.split(ordered, cuts), np.split(by_part.positions_K, cuts), strict=True))


@pytest.mark.parametrize("parts", [1, 2, 3, 7])
@pytest.mark.parametrize("n", [0, 1, 5, 100, 12_345, 3 * 2**17 + 5])
def test_parts_cover_the_vector_and_indices_round_trip(n: int, parts: int, kernel: str) -> None:
    cyclic = BlockCyclicPartition(n, parts)
    everything = np.arange(n, dtype=np.uint32)

    for part, (indices, positions) in enumerate(split(cyclic, everything, kernel)):
        assert np.array_equal(indices, np.flatnonzero(everything // cyclic.block % parts == part))
        assert np.array_equal(positions, np.arange(cyclic.part_length(part)))
        assert np.array_equal(cyclic.to_positions(indices), positions)
        assert np.array_equal(cyclic.to_indices(part, positions), indices)
        if n:
            (row,) = cyclic.to_rows(torch.arange(n), [part])
            assert np.array_equal(row, np.pad(indices, (0, cyclic.longest - len(indices))))


@pytest.mark.parametrize("k", [0, 1, 50, 5_000])
def test_a_selection_is_split_in_ascending_order(k: int, kernel: str) -> None:
    cyclic = BlockCyclicPartition(12_345, 4)
    indices = np.sort(np.random.default_rng(0).choice(12_345, k, replace=False)).astype(np.uint32)

    groups = split(cyclic, indices, kernel)

    assert len(groups) == 4
    for part, (found, _) in enumerate(groups):
        assert np.array_equal(found, indices[indices // cyclic.block % 4 == part])
