"""The block-cyclic partition covers a vector, and converts indices in both directions."""

from __future__ import annotations

import numpy as np
import pytest

from hpctrain.exchange.topk.partial_sums import BlockCyclicPartition


def places_by_part(cyclic, indices):
    order, counts = cyclic.order_by_part(indices)
    return np.split(order, counts.cumsum()[:-1])


@pytest.mark.parametrize("parts", [1, 2, 3, 7])
@pytest.mark.parametrize("n", [0, 1, 5, 100, 12_345, 3 * 2**17 + 5])
def test_parts_cover_the_vector_and_indices_round_trip(n: int, parts: int) -> None:
    cyclic = BlockCyclicPartition(n, parts)
    everything = np.arange(n, dtype=np.uint32)

    for part, places in enumerate(places_by_part(cyclic, everything)):
        assert np.array_equal(places, np.flatnonzero(everything // cyclic.block % parts == part))
        inside = cyclic.to_local_indices(everything[places])
        assert np.array_equal(inside, np.arange(cyclic.part_length(part)))
        assert np.array_equal(cyclic.local_to_global_indices(part, inside), places)


@pytest.mark.parametrize("k", [0, 1, 50, 5_000])
def test_a_selection_is_split_in_ascending_order(k: int) -> None:
    cyclic = BlockCyclicPartition(12_345, 4)
    indices = np.sort(np.random.default_rng(0).choice(12_345, k, replace=False)).astype(np.uint32)

    groups = places_by_part(cyclic, indices)

    assert len(groups) == 4
    for part, places in enumerate(groups):
        assert np.array_equal(places, np.flatnonzero(indices // cyclic.block % 4 == part))
