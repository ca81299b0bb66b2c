"""The wait after MPI_Init ends early only if every rank is known to have left it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from torch import distributed as dist

from hpctrain.transport import init_barrier


@pytest.mark.parametrize(
    ("group_size", "peer_arrives", "expected_s"),
    [(2, True, 0.02), (2, False, 0.5), (1, True, 0.5), (None, True, 0.5)],
)
def test_a_rank_waits_a_bounded_time_for_its_peers_to_initialize_mpi(
    group_size, peer_arrives, expected_s, monkeypatch
):
    store, pauses = dist.HashStore(), []

    def sleep(seconds):
        pauses.append(seconds)
        store.add(init_barrier._COUNTER_KEY, int(peer_arrives))

    clock = SimpleNamespace(sleep=sleep, monotonic=lambda: round(sum(pauses), 6))
    monkeypatch.setattr(init_barrier, "time", clock)
    monkeypatch.setattr(dist, "is_initialized", lambda: group_size is not None)
    monkeypatch.setattr(dist, "get_world_size", lambda: group_size)
    monkeypatch.setattr("hpctrain.torch_compat.default_store", lambda: store)
    init_barrier.wait_until_mpi_is_initialized(2)
    assert clock.monotonic() == expected_s
