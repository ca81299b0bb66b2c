"""`NcclReducer` among ranks that are threads, over a stand-in for NCCL and a simulated GPU."""

from __future__ import annotations

import os
import tempfile
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path

import pytest
import torch

from hpctrain.state import shard_bounds
from hpctrain.transport import nccl_network, nccl_reducer
from hpctrain.transport.nccl_reducer import NcclReducer
from hpctrain.transport.threads import run_threads
from tests.support import fake_gpu_nccl
from tests.support.fake_gpu import one_gpu
from tests.support.fake_gpu_nccl import with_nccl
from tests.support.nfs import delete_like_nfs


@pytest.fixture
def gpu(monkeypatch):
    with one_gpu(monkeypatch) as fake:
        with_nccl(monkeypatch)
        yield fake


def one_sum(reducer, comm, elsewhere=lambda: None):
    """Rank 1 starts it later than rank 0, and does something else before."""
    bucket = torch.ones(3, device="cuda")
    if comm.rank == 0:
        reducer.start_bucket_reduce(0, bucket)
    elsewhere()
    if comm.rank:
        reducer.start_bucket_reduce(0, bucket)
    reducer.wait_for_all_buckets()
    return bucket.tolist()


@pytest.mark.parametrize(
    ("network", "node_of", "debug", "suffix"),
    [
        ("Socket", [0, 1], "", ", between nodes over TCP"),
        ("AWS Libfabric", [0, 1], "", ", between nodes over AWS Libfabric"),
        ("Socket", [0, 0], "", ""),
        ("Socket", [0, 1], "WARN", ""),  # the log is somebody else's
    ],
)
def test_the_network_that_nccl_uses_between_nodes_is_reported(
    gpu, monkeypatch, network, node_of, debug, suffix
):
    connect = fake_gpu_nccl.Group.connect

    def logged(group):
        if group.comm.rank == 0 and os.environ.get("NCCL_DEBUG") == "INFO":
            line = f"n0:7:7 [0] NCCL INFO Using network {network}\n"
            Path(os.environ["NCCL_DEBUG_FILE"]).write_text(line)
        connect(group)

    def rank_program(comm):
        reducer = NcclReducer(comm, names=["a"])
        reducer.close()
        return reducer.algorithm

    monkeypatch.setattr(fake_gpu_nccl.Group, "connect", logged)
    monkeypatch.setattr(nccl_network, "_network", "")
    for name in [name for name in os.environ if name.startswith("NCCL_DEBUG")]:
        monkeypatch.delenv(name)
    if debug:
        monkeypatch.setenv("NCCL_DEBUG", debug)
    before = dict(os.environ)
    first, _ = run_threads(2, rank_program, node_of=node_of)
    assert first == f"chosen by nccl (torch.distributed){suffix}"
    assert os.environ == before


def test_the_network_is_detected_while_nccl_keeps_its_log_open_on_nfs(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(nccl_network, "_network", "")
    for name in [name for name in os.environ if name.startswith("NCCL_DEBUG")]:
        monkeypatch.delenv(name)
    delete_like_nfs(monkeypatch)
    with ExitStack() as open_files, nccl_network.detect_network_from_nccl_log():
        log = open_files.enter_context(open(os.environ["NCCL_DEBUG_FILE"], "w"))
        print("n0:7:7 [0] NCCL INFO Using network IB", file=log, flush=True)
    assert nccl_network.get_nccl_network_name() == "IB"


def test_starting_an_allreduce_does_not_block_on_a_busy_rank(gpu):
    """A rank without samples, for example, is busy finding the unused parameters over MPI."""

    def rank_program(comm):
        other = comm.duplicate()
        reducers = [NcclReducer(comm, names=["a"]) for _ in range(2)]
        for reducer in reducers:
            reducer.warm_up_connections([torch.ones(3, device="cuda")])
        return [one_sum(reducer, comm, other.barrier) for reducer in reducers]

    assert run_threads(2, rank_program, only_waits=True) == [[[2.0] * 3] * 2] * 2


def test_a_bucket_still_in_flight_on_the_gpu_is_reported(gpu, monkeypatch):
    """`wait_for_all_buckets` returns at once, and the host waits elsewhere."""

    def rank_program(comm):
        reducer = NcclReducer(comm, names=["a"])
        one_sum(reducer, comm)
        indices.append(reducer.awaited_bucket_index)
        with monkeypatch.context() as patch:
            patch.setattr(fake_gpu_nccl.Work, "is_completed", lambda _: False)
            indices.append(reducer.awaited_bucket_index)

    indices = []
    run_threads(1, rank_program)
    assert indices == [-1, 0]


def test_collectives_complete_before_their_group_is_closed(gpu, monkeypatch):
    """torch 2.4 and 2.5 would abort them."""
    waited = []
    monkeypatch.setattr(nccl_reducer, "_release_process_group", lambda _: waited.append(gpu.waits))

    def rank_program(comm):
        reducer = NcclReducer(comm, names=["a"])
        one_sum(reducer, comm)
        waited.append(gpu.waits)
        reducer.close()

    run_threads(1, rank_program)
    assert waited[1] == waited[0] + 1


def test_uneven_shards_are_gathered_in_one_collective(gpu, monkeypatch):
    def rank_program(comm):
        start, stop = shard_bounds(10, comm.rank, comm.size)
        vector = torch.zeros(10, device="cuda")
        vector[start:stop] = torch.arange(start, stop, device="cuda") + 0.5
        NcclReducer(comm, names=["a"], scatter=True).all_gather([vector])
        return vector.tolist()

    messages, gather = [], nccl_reducer._all_gather
    monkeypatch.setattr(
        nccl_reducer, "_all_gather", lambda *a, **k: messages.append(1) or gather(*a, **k)
    )
    assert run_threads(3, rank_program) == [[place + 0.5 for place in range(10)]] * 3
    assert len(messages) == 3


def test_int4_allreduce_uses_a_side_stream_with_any_backend_name(gpu, monkeypatch):
    def rank_program(comm):
        reducer = NcclReducer(comm, names=["a"])
        comm.barrier()
        monkeypatch.setattr(nccl_reducer.dist, "get_backend", lambda _: "cpu:gloo,cuda:nccl")
        outside = torch.cuda.current_stream()
        with reducer.make_two_level_collectives([[0], [1]]).use_comm_stream():
            assert torch.cuda.current_stream() != outside
        reducer.close()

    run_threads(2, rank_program)


def test_the_process_groups_of_int4_allreduce_get_the_reducers_timeout(gpu, monkeypatch):
    timeouts, new_group = [], nccl_reducer.dist.new_group

    def recorded(ranks=None, timeout=None):
        timeouts.append(timeout)
        return new_group(ranks)

    def rank_program(comm):
        reducer = NcclReducer(comm, names=["a"], timeout_s=7200.0)
        reducer.make_two_level_collectives([[0], [1]])
        reducer.close()

    monkeypatch.setattr(nccl_reducer.dist, "new_group", recorded)
    run_threads(2, rank_program)
    assert timeouts == [timedelta(hours=2)] * 6
