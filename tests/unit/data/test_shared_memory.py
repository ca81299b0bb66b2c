"""Tests loading one copy of a dataset per node into shared memory."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hpctrain.data import Digits
from hpctrain.data.shared_memory import (
    ArrayLoadPlan,
    available_memory_bytes,
    load_into_shared_memory,
)
from hpctrain.errors import ConfigError, DataError
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import run_threads
from tests.support.data_files import load_on

SHAPES = {"a": ((3, 5), np.uint8), "b": ((7,), np.float32), "none": ((0, 4), np.int64)}


def write(arrays: dict[str, np.ndarray]) -> dict[str, Any]:
    for number, array in enumerate(arrays.values()):
        array[:] = np.arange(array.size).reshape(array.shape) + number
    return {"later": 2.5}


@pytest.mark.parametrize("size", [1, 2, 4])
def test_one_rank_loads_the_arrays_and_all_ranks_see_them(size):
    surveyed = []

    def load(comm: Communicator):
        def survey() -> ArrayLoadPlan:
            surveyed.append(comm.rank)
            return ArrayLoadPlan(SHAPES, write, {"early": "x"})

        return load_into_shared_memory(comm.node(), survey)

    for shared in run_threads(size, load):
        assert shared.metadata == {"early": "x", "later": 2.5}
        for number, (name, (shape, dtype)) in enumerate(SHAPES.items()):
            expected = np.arange(np.prod(shape)).reshape(shape).astype(dtype) + dtype(number)
            np.testing.assert_array_equal(shared.arrays[name], expected)
            assert shared.arrays[name].dtype == dtype
            assert shared.arrays[name].flags.aligned
    assert surveyed == [0]


def test_memory_is_shared_within_a_node_but_not_between_nodes():
    def load(comm: Communicator):
        return load_into_shared_memory(comm.node(), lambda: ArrayLoadPlan(SHAPES, write)).arrays[
            "b"
        ]

    first, second, other = run_threads(3, load, node_of=[0, 0, 1])
    assert np.shares_memory(first, second)
    assert not np.shares_memory(first, other)


def test_data_are_read_only():
    for data in load_on(2, Digits()):
        with pytest.raises(ValueError, match="read-only"):
            data.train.inputs[0] = 1


@pytest.mark.parametrize("phase", ["survey", "fill"])
@pytest.mark.parametrize("error", [DataError("bad byte 7"), ConfigError("bad key")])
def test_an_error_on_the_loading_rank_is_raised_on_all_ranks(phase, error):
    def fail(*_: Any) -> Any:
        raise error

    def load(comm: Communicator) -> str:
        survey = fail if phase == "survey" else lambda: ArrayLoadPlan(SHAPES, fail)
        with pytest.raises(type(error)) as caught:
            load_into_shared_memory(comm.node(), survey)
        comm.barrier()  # nobody is left waiting in the load
        return str(caught.value)

    assert run_threads(3, load) == [str(error)] * 3


def test_an_unexpected_exception_on_the_loading_rank_reaches_the_others():
    def load(comm: Communicator) -> str:
        with pytest.raises(ZeroDivisionError) as caught:
            load_into_shared_memory(
                comm.node(), lambda: ArrayLoadPlan(SHAPES, lambda arrays: 1 // 0)
            )
        comm.barrier()
        return str(caught.value)

    messages = run_threads(2, load)
    assert messages[1] == messages[0]


@pytest.mark.parametrize(
    ("row", "job", "names"),
    [
        ("0::/slurm/job_7/step_0", "", ("memory.max", "memory.current", "file", "shmem")),
        (
            "4:memory:/slurm/job_7/step_0",
            "memory",
            ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_cache", "total_shmem"),
        ),
    ],
)
def test_available_memory_respects_the_cgroup_limit(row: str, job: str, names: Any, tmp_path: Path):
    """Otherwise the kernel would kill the ranks before a clear error is raised."""
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/meminfo").write_text("MemTotal: 9000 kB\nMemAvailable: 8000 kB\n")
    assert available_memory_bytes(tmp_path) == 8000 * 1024
    (tmp_path / "proc/self/cgroup").write_text(f"9:pids:/\n{row}\n")
    maximum, used, cached, shared = names
    for place, limit in (("slurm/job_7/step_0", "max"), ("slurm/job_7", "1000000")):
        folder = tmp_path / "sys/fs/cgroup" / job / place
        folder.mkdir(parents=True, exist_ok=True)
        (folder / maximum).write_text(f"{limit}\n")
        (folder / used).write_text("700000\n")
        (folder / "memory.stat").write_text(f"anon 1\n{cached} 300000\n{shared} 100000\n")
    assert available_memory_bytes(tmp_path) == 500_000
