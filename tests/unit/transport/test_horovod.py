"""Horovod restarts and process sets, each tested in a separate process."""

from __future__ import annotations

import pytest

from tests.support.needs import needs_horovod

TWICE = """
import torch
from hpctrain.transport import mpi
from hpctrain.transport.horovod_reducer import HorovodReducer

for value in (1.0, 2.0):
    reducer = HorovodReducer(mpi.start(), names=["a"])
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
import torch, hpctrain
from hpctrain.exchange import Dense, Topk
from hpctrain.transport import mpi
from hpctrain.transport.horovod_reducer import HorovodReducer, add_process_sets
from hpctrain.transport.topology import Topology

world = mpi.start()
world.topology = Topology.from_node_labels([0, 0, 1])  # Horovod can restart on several nodes


def mean_gradient(exchange, comm):
    model = torch.nn.Linear(1, 1, bias=False)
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
print("done")
"""


@pytest.mark.slow
@needs_horovod
def test_horovod_works_on_changing_subsets_of_the_ranks(run_ranks):
    done = run_ranks(3, "-c", PARTS)
    assert (done.returncode, done.stdout.count("done")) == (0, 3), done.stderr
