"""MPI initialization: the all-reduce algorithm, library details and shared-memory checks."""

from __future__ import annotations

import itertools
import os
import subprocess
import sys

import numpy as np
import pytest

from hpctrain.errors import BackendError
from hpctrain.transport import mpi
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.mpi import shared_window as mpi_window
from hpctrain.transport.openmpi_tuning import RING_FROM_BYTES


def ring_sum(parts: list[np.ndarray]) -> np.ndarray:
    """The sum as a ring computes it: block b begins at rank b and goes round."""
    size = len(parts)
    blocks = [np.array_split(part, size) for part in parts]
    sums = []
    for block in range(size):
        order = [blocks[(block + step) % size][block] for step in range(size)]
        sums.append(list(itertools.accumulate(order, np.add))[-1])
    return np.concatenate(sums)


def gaussian(rank: int, length: int) -> np.ndarray:
    return np.random.default_rng(rank).standard_normal(length).astype(np.float32)


@pytest.mark.ranks(3, 4)
def test_big_all_reduces_run_a_ring_and_small_ones_do_not(comm: Communicator) -> None:
    """By the order of additions, which the bits of a float32 sum show from 3 ranks on."""
    if not mpi.get_mpi_info()["allreduce"].startswith("ring"):
        pytest.skip(
            f"the all-reduce is not hpctrain's choice here: {mpi.get_mpi_info()['allreduce']}"
        )
    at = RING_FROM_BYTES // 4
    for length, is_ring in ((1000, False), (at - 1, False), (at, True), (3 * at + 5, True)):
        local = gaussian(comm.rank, length)
        comm.allreduce(local)
        expected = ring_sum([gaussian(rank, length) for rank in range(comm.size)])
        assert np.array_equal(local, expected) == is_ring


@pytest.mark.ranks(1, 2)
def test_mpi_info_describes_the_library(comm: Communicator) -> None:
    facts = mpi.get_mpi_info()
    assert facts["mpi_thread_level"] == "multiple"
    assert facts["allreduce"] == comm.algorithm
    assert mpi.start() is mpi.start()
    assert not [name for name in os.environ if name.endswith("dynamic_rules_filename")]


@pytest.mark.ranks(2)
def test_too_little_shared_memory_is_an_error_on_all_ranks(comm: Communicator) -> None:
    with pytest.raises(BackendError, match="iB free"):
        comm.node().window(1 << 50 if comm.rank == 0 else 0)
    window = comm.node().window(16)
    window.close()
    assert mpi_window.shared_memory_dirs()


@pytest.mark.ranks(2)
@pytest.mark.cold
@pytest.mark.parametrize("close_fds", [True, False])
def test_a_subprocess_of_an_mpich_rank_learns_how_to_run_alone(comm, close_fds: bool) -> None:
    if "PMI_FD" not in os.environ:
        pytest.skip("this launcher passes no connection in PMI_FD")
    command = [sys.executable, "-c", "from hpctrain.transport import mpi; print(mpi.start().size)"]
    options = {"capture_output": True, "text": True, "close_fds": close_fds}
    refused = subprocess.run(command, check=False, **options)
    assert "subprocess of an MPI rank" in refused.stderr
    remedy = refused.stderr.split("`")[-2].split()
    assert subprocess.run([*remedy, *command], check=True, **options).stdout == "1\n"
