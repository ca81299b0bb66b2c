"""Horovod restarts and process sets, each tested in a separate process."""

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
everyone = HorovodReducer(world, names=["a"])
assert "by mpi4py: Horovod runs on fewer ranks" in everyone.algorithm
everyone.close()
if node:
    assert "in a Horovod of 2 ranks" in node.algorithm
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
