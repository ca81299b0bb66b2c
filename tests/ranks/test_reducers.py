"""The MPI, Horovod and torch.distributed gradient reducers under a real MPI."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from contract import reducers

from hpctrain.errors import BackendError
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.dense_reducer import make_dense_reducer
from hpctrain.transport.horovod_reducer import (
    HorovodReducer,
    add_process_sets,
    get_horovod_build_info,
    make_horovod_reducer,
)
from hpctrain.transport.mpi import MPI
from hpctrain.transport.mpi_reducer import MpiReducer
from hpctrain.transport.nccl_reducer import (
    FOREIGN_GROUP,
    NcclReducer,
    default_group_creator,
    init_torch_distributed,
)
from tests.support.needs import needs_horovod

make_gloo = partial(NcclReducer, backend="gloo", timeout_s=60.0)
MAKES = [
    pytest.param(MpiReducer, id="mpi"),
    pytest.param(make_horovod_reducer, id="horovod", marks=needs_horovod),
    pytest.param(make_gloo, id="gloo"),
]
all_sizes = pytest.mark.ranks(1, 2, 3, 4)


@all_sizes
@pytest.mark.parametrize("make", MAKES)
@pytest.mark.parametrize(
    "check",
    [
        reducers.sums_are_those_of_all_ranks,
        reducers.native_bytes_follow_the_ring,
        reducers.buckets_out_of_order_or_of_odd_shape_are_refused,
    ],
    ids=lambda check: check.__name__,
)
def test_each_reducer_passes_the_contract_check(
    check: Callable[..., None], make: reducers.Make, comm: Communicator
) -> None:
    check(comm, make)


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("make", MAKES[:2])
def test_a_handle_tells_when_its_bucket_holds_the_sum(
    make: reducers.Make, comm: Communicator
) -> None:
    reducers.a_handle_tells_when_its_bucket_holds_the_sum(comm, make)


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("make", [MpiReducer, make_gloo], ids=["mpi", "gloo"])
def test_reduce_scatter_leaves_each_rank_its_shard(make: reducers.Make, comm: Communicator) -> None:
    reducers.reduce_scatter_leaves_each_rank_its_shard(comm, make)


@pytest.mark.ranks(2, limit_s=30)
def test_starting_an_allreduce_does_not_block_on_a_busy_rank(
    comm: Communicator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """NCCL's first all-reduce blocks until all ranks call it. Here one has no samples."""
    barrier_comm, met, all_reduce = comm.duplicate(), set(), torch.distributed.all_reduce

    def connects(*args: Any, group: Any = None, **kwargs: Any) -> Any:
        if group not in met:
            met.add(group)
            barrier_comm.barrier()  # as ncclCommInitRank
        return all_reduce(*args, group=group, **kwargs)

    monkeypatch.setattr(torch.distributed, "all_reduce", connects)
    first, second = (make_gloo(comm, names=["a"]) for _ in range(2))
    for reducer in (first, second):
        bucket = torch.ones(3)
        if comm.rank == 0:
            reducer.start_bucket_reduce(0, bucket)
        comm.barrier()  # which parameters did no loss reach?
        if comm.rank == 1:
            reducer.start_bucket_reduce(0, bucket)
        reducer.wait_for_all_buckets()
        assert bucket.tolist() == [2.0] * 3
    first.close()
    second.close()


@pytest.mark.ranks(2, 3)
def test_reducers_of_several_models_use_separate_process_groups(comm: Communicator) -> None:
    reducers = [make_gloo(comm, names=["a"]) for _ in range(3)]
    assert default_group_creator(comm) not in ("", FOREIGN_GROUP)
    buckets = [torch.full((2,), 10.0**place) for place in range(3)]
    order = [0, 1, 2] if comm.rank else [2, 0, 1]  # as gradients happen to be ready
    for place in order:
        reducers[place].start_bucket_reduce(0, buckets[place])
    for reducer in reducers:
        reducer.wait_for_all_buckets()
    assert [bucket[0] / comm.size for bucket in buckets] == [1, 10, 100]
    for reducer in reducers:
        reducer.close()
    assert default_group_creator(comm) == ""
    store = init_torch_distributed("gloo", comm, 60.0)
    with pytest.raises(BackendError, match="torch.distributed runs already"):
        make_gloo(comm, names=["a"])
    comm.barrier()
    torch.distributed.destroy_process_group()
    del store


@all_sizes
@pytest.mark.parametrize("wire_dtype", ["float16", "bfloat16"])
@pytest.mark.parametrize("make", MAKES)
def test_half_precision_sums_stay_within_their_rounding_bounds(
    wire_dtype: str, make: reducers.Make, comm: Communicator
) -> None:
    as_bytes = make is MpiReducer or (make is make_horovod_reducer and wire_dtype == "bfloat16")
    roundings = 2 if as_bytes else comm.size + 1
    reducers.half_precision_rounds_within_bounds(comm, make, wire_dtype, roundings=roundings)
    if as_bytes:
        reducers.bytes_in_half_precision_are_counted(comm, make, wire_dtype)


@all_sizes
def test_closing_with_buckets_in_flight_does_not_hang(comm: Communicator) -> None:
    reducers.closing_with_buckets_in_flight_does_not_hang(comm, MpiReducer)


@all_sizes
def test_big_buckets_overlap_and_agree(comm: Communicator) -> None:
    """Above the size from which Open MPI is told to run a ring."""
    reducer = MpiReducer(comm, names=["a", "b", "c"])
    buckets = [
        torch.randn(700_000, generator=torch.Generator().manual_seed(10 * index + comm.rank))
        for index in range(3)
    ]
    expected = [bucket.clone() for bucket in buckets]
    reducers.reduce_step(reducer, buckets)
    for bucket, total in zip(buckets, expected, strict=True):
        comm.allreduce(total.numpy())
        assert torch.equal(bucket, total)
    reducers.assert_same_bits(comm, buckets)
    reducer.close()


@pytest.mark.ranks(2, 3)
def test_main_thread_and_reducer_communicate_at_the_same_time(comm: Communicator) -> None:
    reducer = MpiReducer(comm, names=["a"])
    other = comm.split(0, comm.rank)
    assert other is not None
    for step in range(20):
        bucket = torch.full((50_000,), float(comm.rank + step))
        reducer.start_bucket_reduce(0, bucket)
        vote = np.array([step + comm.rank])
        handle = other.iallreduce(vote)
        reducer.wait_for_all_buckets()
        handle.wait()
        assert bucket[0] == sum(range(comm.size)) + step * comm.size
        assert vote[0] == sum(range(comm.size)) + step * comm.size
    reducer.close()


@pytest.mark.ranks(2)
def test_an_error_in_the_thread_surfaces_in_finish(comm: Communicator) -> None:
    reducer = MpiReducer(comm, names=["a"])
    reducer.start_bucket_reduce(0, torch.ones(3, dtype=torch.bfloat16))
    with pytest.raises(TypeError, match="wire_dtype"):
        reducer.wait_for_all_buckets()
    reducer.close()


@needs_horovod
@pytest.mark.ranks(2, 3)
def test_horovod_refuses_ranks_without_a_process_set(comm: Communicator) -> None:
    running = HorovodReducer(comm, names=["a"])
    part = comm.split(comm.rank)
    assert part is not None
    with pytest.raises(BackendError, match=r'no process set .*dense_backend = "mpi"'):
        HorovodReducer(part, names=["a"])
    running.close()


@needs_horovod
@pytest.mark.ranks(2)
def test_horovod_keeps_and_reports_the_users_fusion_setting(
    comm: Communicator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOROVOD_FUSION_THRESHOLD", "1048576")
    reducer = HorovodReducer(comm, names=["a"])
    assert "HOROVOD_FUSION_THRESHOLD=1048576" in reducer.algorithm
    reducers.reduce_step(reducer, [torch.ones(10)])
    reducer.close()


@pytest.mark.ranks(1, 2)
def test_a_missing_horovod_names_the_remedies(
    comm: Communicator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "horovod", None)
    monkeypatch.setitem(sys.modules, "horovod.torch", None)
    with pytest.raises(BackendError, match="hpctrain horovod") as caught:
        HorovodReducer(comm, names=["a"])
    assert 'exchange.dense_backend = "mpi"' in str(caught.value)
    reducer = make_horovod_reducer(comm, names=["a"], wire_dtype="bfloat16")
    assert reducer.algorithm.endswith("(Horovod has no bfloat16)")
    bucket = torch.ones(5)
    reducers.reduce_step(reducer, [bucket])
    assert bucket.tolist() == [float(comm.size)] * 5
    reducer.close()


@pytest.mark.ranks(2)
def test_auto_selects_horovod_if_installed_and_mpi_otherwise(
    comm: Communicator, monkeypatch: pytest.MonkeyPatch
) -> None:
    part = comm.split(0, -comm.rank)
    assert part is not None
    installed = importlib.util.find_spec("horovod") is not None

    def names() -> list[str]:
        created = [
            make_dense_reducer("auto", "native", ["a"], comm, torch.device("cpu"), 60.0),
            make_dense_reducer("auto", "bfloat16", ["a"], comm, torch.device("cpu"), 60.0),
            # Horovod knows the ranks in the launcher's order only.
            make_dense_reducer("auto", "native", ["a"], part, torch.device("cpu"), 60.0),
        ]
        for reducer in created:
            assert reducer is not None
            reducers.reduce_step(reducer, [torch.ones(5)])
            reducer.close()
        return [reducer.name for reducer in created if reducer is not None]

    assert names() == ["horovod" if installed else "mpi", "mpi", "mpi"]
    if comm.rank == 1:  # the others must follow
        monkeypatch.setitem(sys.modules, "horovod", None)
    assert names() == ["mpi", "mpi", "mpi"]


@needs_horovod
@pytest.mark.ranks(2)
def test_horovod_without_cuda_refuses_gradients_on_a_gpu(comm: Communicator) -> None:
    if get_horovod_build_info()["cuda"]:
        pytest.skip("this Horovod was built with CUDA")
    with pytest.raises(BackendError, match="without CUDA"):
        HorovodReducer(comm, names=["a"], device=torch.device("cuda", 0))


@needs_horovod
@pytest.mark.ranks(2)
def test_horovod_waits_for_the_scripts_nccl_group(comm: Communicator, monkeypatch) -> None:
    reducer = HorovodReducer(comm, names=["a"])
    reducer._on_gpu = True
    submitted = []
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.distributed, "get_backend_config", lambda: "cuda:nccl")
    monkeypatch.setattr(
        torch.cuda, "synchronize", lambda _: submitted.append(len(reducer._started))
    )
    bucket = torch.ones(3)
    reducer.start_bucket_reduce(0, bucket)
    reducer.wait_for_all_buckets()
    reducer.close()
    assert submitted == [0]
    assert bucket.tolist() == [2.0] * 3


@pytest.mark.ranks(3)
def test_horovod_is_refused_without_mpi_thread_multiple(comm: Communicator, monkeypatch) -> None:
    monkeypatch.setattr(comm, "any_thread", False)
    with pytest.raises(BackendError, match=r'MPI_THREAD_MULTIPLE.*dense_backend = "mpi"'):
        HorovodReducer(comm, names=["a"])
    with pytest.raises(BackendError, match="MPI_THREAD_MULTIPLE"):
        add_process_sets(comm, (0, 0, 1), 60.0)


@needs_horovod
@pytest.mark.ranks(2)
def test_a_horovod_for_another_mpi_is_refused_and_auto_takes_mpi(
    comm: Communicator, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = "MPICH" if "Open MPI" in MPI.Get_library_version() else "Open MPI"
    monkeypatch.setattr(MPI, "Get_library_version", lambda: other)
    with pytest.raises(BackendError, match=r"built for another MPI.*hpctrain horovod"):
        HorovodReducer(comm, names=["a"])
    reducer = make_dense_reducer("auto", "native", ["a"], comm, torch.device("cpu"), 60.0)
    reducer.close()
    assert reducer.name == "mpi"
    assert "Horovod was built for another MPI" in reducer.algorithm
