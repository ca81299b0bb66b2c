"""One copy of a data set per node, and errors on all ranks, under a real MPI."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hpctrain.builders.data import load_datasets
from hpctrain.data import Digits, Idx, Synthetic, Text
from hpctrain.data.loading.sampler import GlobalBatchSampler
from hpctrain.data.spec import DataSets, Samples
from hpctrain.errors import DataError
from hpctrain.transport.communicator import Communicator
from tests.support.data_files import write_mnist

SET_BYTES = 96 << 20
ROW_BYTES = 8192
WARM_UP_BYTES = 4 << 20
RANK_BYTES = 8 << 20
"""What a rank may take for itself on the way."""


def read_all(samples: Samples) -> None:
    """Touch every page from this rank, in batches that are small relative to the data set."""
    for start in range(0, len(samples), 16):
        samples.batch(np.arange(start, min(start + 16, len(samples))), 0)


def pss_bytes() -> int:
    """Memory of this process, shared pages divided among those that map them.

    Without libraries: other programs that start or end meanwhile would change their share.
    """
    total, counts = 0, False
    with open("/proc/self/smaps") as file:  # line by line: a long text would count itself
        for line in file:
            name, *values = line.split()
            if not name.endswith(":"):
                counts = ".so" not in line
            elif name == "Pss:" and counts:
                total += int(values[0]) << 10
    assert total
    return total


def pss_of_all(comm: Communicator) -> int:
    """Return the proportional set size summed over all ranks. Collective."""
    comm.barrier()
    total = np.array([pss_bytes()])
    comm.barrier()
    comm.allreduce(total)
    return int(total[0])


def shared_window(n_bytes: int, folder: Path, comm: Communicator) -> Synthetic:
    return Synthetic(n_train=n_bytes // ROW_BYTES, n_test=1, features=ROW_BYTES // 4)


def memory_map(n_bytes: int, folder: Path, comm: Communicator) -> Text:
    path = folder / f"{n_bytes}.txt"
    if comm.rank == 0:
        piece = np.random.default_rng(0).integers(0, 256, 1 << 20, dtype=np.uint8).tobytes()
        with path.open("wb") as file:
            for _ in range(n_bytes >> 20):
                file.write(piece)
    comm.barrier()
    return Text(root=str(folder), train=path.name, context=ROW_BYTES, test_fraction=0.01)


@pytest.mark.ranks(4, limit_s=180)
@pytest.mark.parametrize("make", [shared_window, memory_map])
def test_all_ranks_together_hold_one_copy(
    comm: Communicator, rank_tmp_path: Path, make: Any
) -> None:
    shm = os.statvfs("/dev/shm")
    if shm.f_bavail * shm.f_frsize < 2 * SET_BYTES:
        pytest.skip("/dev/shm is too small for this test")
    warm_up = load_datasets(make(WARM_UP_BYTES, rank_tmp_path, comm), comm.node(), 0)
    read_all(warm_up.train)
    before = pss_of_all(comm)
    data: DataSets = load_datasets(make(SET_BYTES, rank_tmp_path, comm), comm.node(), 0)
    order = GlobalBatchSampler(len(data.train), 0, comm.rank, comm.size)
    order.next_batch_indices(64)
    read_all(data.train)
    grown = pss_of_all(comm) - before
    assert data.nbytes >= 0.97 * SET_BYTES
    assert grown >= 0.9 * data.nbytes, "every page should have been touched"
    assert grown <= data.nbytes + 4 * RANK_BYTES, "a second copy would be 96 MiB more"
    data.close()
    warm_up.close()


@pytest.mark.ranks(1, 2, 3, 4)
def test_every_rank_reads_what_the_first_one_wrote(comm: Communicator) -> None:
    for config in (Digits(), Synthetic(task="mlp")):
        data = load_datasets(config, comm.node(), 0)
        for part in (data.train, data.test):
            inputs, targets = part.batch(np.arange(len(part)), 0)
            local = inputs.numpy().tobytes() + targets.numpy().tobytes()
            assert len(set(comm.allgather_bytes(local))) == 1
        data.close()


@pytest.mark.ranks(1, 2, 4)
@pytest.mark.parametrize("damage", ["missing", "truncated", "label"])
def test_an_error_of_the_filling_rank_is_raised_on_all(
    comm: Communicator, rank_tmp_path: Path, damage: str
) -> None:
    if comm.rank == 0:
        write_mnist(rank_tmp_path)
        images = rank_tmp_path / "mnist" / "train-images-idx3-ubyte.gz"
        labels = rank_tmp_path / "mnist" / "t10k-labels-idx1-ubyte"
        if damage == "missing":
            images.unlink()
        elif damage == "truncated":
            images.write_bytes(images.read_bytes()[:-20])
        else:
            labels.write_bytes(labels.read_bytes()[:-1] + b"\xff")
    comm.barrier()
    with pytest.raises(DataError) as caught:
        load_datasets(Idx(root=str(rank_tmp_path)), comm.node(), 0)
    messages = comm.allgather_bytes(str(caught.value).encode())
    assert len(set(messages)) == 1
    expected = {"missing": "not found", "truncated": "truncated", "label": "label 255 of record 11"}
    assert expected[damage] in messages[0].decode()
