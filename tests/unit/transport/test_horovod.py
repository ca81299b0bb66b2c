"""Horovod's restarts, process sets and on-demand mode, each tested in a separate process."""

from __future__ import annotations

import pytest
import torch

from hpctrain.transport.horovod_reducer import choose_long_cycle_s
from tests.support.needs import needs_horovod


@pytest.mark.parametrize(
    ("megabytes", "device", "cycle_s"),
    [(10, "cpu", 0.0), (50, "cpu", 0.01), (5000, "cpu", 0.02), (5000, "cuda", 0.0)],
)
def test_only_large_gradients_on_cpus_get_a_long_cycle(megabytes, device, cycle_s):
    assert choose_long_cycle_s(megabytes * 10**6, torch.device(device)) == cycle_s


TWICE = """
import os, torch
from hpctrain.transport import mpi
from hpctrain.transport.horovod_reducer import HorovodReducer

for value in (1.0, 2.0):
    reducer = HorovodReducer(mpi.start(), names=["a"], gradient_bytes=10**8)
    assert os.environ["HOROVOD_CYCLE_TIME"] == "0.2"
    bucket = torch.full((3,), value)
    reducer.start_bucket_reduce(0, bucket)
    reducer.wait_for_all_buckets()
    reducer.close()
    print(bucket.sum().item())
"""


@pytest.mark.slow
@needs_horovod
def test_a_custom_horovod_cycle_time_does_not_crash_a_second_exchange(run_ranks):
    done = run_ranks(1, "-c", TWICE, env={"HOROVOD_CYCLE_TIME": "0.2"})
    assert (done.returncode, done.stdout.split()) == (0, ["3.0", "6.0"]), done.stderr


PARTS = """
import os, torch, hpctrain
from hpctrain.exchange import Dense, Topk
from hpctrain.transport import mpi
from hpctrain.transport.horovod_reducer import HorovodReducer, add_process_sets
from hpctrain.transport.horovod_reducer import make_horovod_reducer
from hpctrain.transport.topology import Topology

world = mpi.start()
world.topology = Topology.from_node_labels([0, 0, 1])  # Horovod can restart on several nodes


def mean_gradient(exchange, comm, unused=0):
    model = torch.nn.Linear(1, 1, bias=False)
    if unused:
        model.unused = torch.nn.Parameter(torch.zeros(unused))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    sync = hpctrain.attach(model, optimizer, exchange, comm=comm)
    model(torch.tensor([1.0 + 2 * comm.rank])).mean().backward()
    optimizer.step()
    import horovod.torch as hvd

    result = model.weight.grad.item(), hvd.size() if hvd.is_initialized() else 0
    sync.join()
    return result


part = world.split(world.rank // 2)
if part.size == 2:  # without the third rank
    assert mean_gradient(Dense(dense_backend="horovod"), part) == (2.0, 2)
topk = Topk(gives="gradient", dense_backend="horovod")
assert mean_gradient(topk, world) == (3.0, (2, 2, 0)[world.rank])
node = HorovodReducer(part, names=["a"]) if part.size == 2 else None
everyone = make_horovod_reducer(world, names=["a"])
assert "(Horovod runs on fewer ranks)" in everyone.algorithm
everyone.close()
if node:
    assert "started on 2 ranks" in node.algorithm
    node.close()
for labels, totals in (((0, 0, 1), (1, 1, 2)), ((0, 1, 1), (0, 3, 3)), ((0, 0, 0), (3, 3, 3))):
    add_process_sets(world, labels, 60.0)
    inside, bucket = world.split_by(labels), torch.tensor([float(world.rank)])
    if inside.size > 1:
        reducer = HorovodReducer(inside, names=["a"])
        reducer.start_bucket_reduce(0, bucket)
        reducer.wait_for_all_buckets()
        reducer.close()
    assert bucket.item() == totals[world.rank]
    world.barrier()

# A large model gets a long cycle. Horovod then cannot restart, so other ranks sum through MPI.
assert "HOROVOD_CYCLE_TIME" not in os.environ
dense = Dense(dense_backend="horovod")
if part.size == 2:
    assert mean_gradient(dense, part, unused=10**7) == (2.0, 2)
    assert os.environ["HOROVOD_CYCLE_TIME"] == "8"
    assert mean_gradient(dense, part) == (2.0, 2)
others = world.split_by((0, 1, 1))
if others.size == 2:
    assert mean_gradient(dense, others) == (2.0, (2, 0)[others.rank])
print("done")
"""


@pytest.mark.slow
@needs_horovod
def test_horovod_works_on_changing_subsets_of_the_ranks(run_ranks):
    done = run_ranks(3, "-c", PARTS, env={"HOROVOD_DYNAMIC_PROCESS_SETS": "0"})
    assert (done.returncode, done.stdout.count("done")) == (0, 3), done.stderr


ON_DEMAND = """
import os, time, torch
import horovod.torch as hvd
from hpctrain.transport import horovod_on_demand, horovod_reducer, mpi
from hpctrain.transport.topology import Topology

world = mpi.start()
world.topology = Topology.from_node_labels([0, 0, 1])  # a polling Horovod can restart there


def start(mode):
    reducer = horovod_reducer.HorovodReducer(world, names=["a", "b"])
    assert reducer.algorithm.endswith(mode), reducer.algorithm
    return reducer


def check_sums(reducer, late_rank):
    buckets = [torch.full((3,), world.rank + 10.0 * index) for index in range(2)]
    for index, bucket in enumerate(buckets):
        time.sleep(0.02 * (world.rank == late_rank))
        reducer.start_bucket_reduce(index, bucket)
    reducer.wait_for_all_buckets()
    assert [bucket[0].item() for bucket in buckets] == [3.0, 33.0]


def check_and_close(mode):
    reducer = start(mode)
    check_sums(reducer, late_rank=0)
    reducer.close()


check_and_close("polling")  # as in a script
horovod_on_demand.allow_on_demand()
reducer = start("on demand")
for late_rank in range(3):
    check_sums(reducer, late_rank)

# No cycle runs while no rank has a tensor, nor while only some have one.
wait_for_cycle = horovod_reducer._HorovodState.on_demand._wait_for_cycle
n_cycles = wait_for_cycle(0, 0)
if world.rank == 0:
    request = hvd.allreduce_async(torch.ones(1), name="early", op=hvd.Sum)
time.sleep(0.2)
assert wait_for_cycle(0, 0) <= n_cycles + 1  # the last sum's cycle may have been ending
world.barrier()
if world.rank != 0:
    request = hvd.allreduce_async(torch.ones(1), name="early", op=hvd.Sum)
assert hvd.synchronize(request).item() == 3
assert not [name for name in os.environ if "DEMAND" in name or "CYCLE" in name]

# One rank's shutdown fails the others' sums, instead of leaving them waiting.
if world.rank != 1:
    try:
        hvd.allreduce(torch.ones(1), name="without rank 1")
    except Exception:
        print("failed")
reducer.close()

# A Horovod that somebody else starts has idle cycles again, which join needs.
world.barrier()
hvd.init()
if world.rank != 2:
    assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == 2
hvd.join()
hvd.shutdown()

patched = horovod_reducer.OnDemandMode
if world.rank == 2:
    horovod_reducer.OnDemandMode = lambda path: None.missing  # a build without the patch
for _ in range(2):
    check_and_close("polling")
horovod_reducer.OnDemandMode = patched
check_and_close("on demand")
if world.rank == 1:
    os.environ["HOROVOD_CYCLE_TIME"] = "1"
check_sums(start("polling"), late_rank=1)
print("done")
"""


@pytest.mark.slow
@needs_horovod
def test_horovod_runs_on_demand_only_if_all_ranks_can(run_ranks):
    done = run_ranks(3, "-c", ON_DEMAND, env={"HOROVOD_DYNAMIC_PROCESS_SETS": "0"})
    assert (done.returncode, done.stdout.count("done")) == (0, 3), done.stderr
    assert done.stdout.count("failed") == 2
    assert done.stderr.count("Run `hpctrain horovod` again") == 1
