"""Measure 4-bit gradients and rounds behind a weak uplink, with and without multi-leader groups.

    python -m benchmarks.speed.uplink      (needs root)

Two switches connect eight virtual nodes, with links of 100 Mbit/s and an uplink of 10 Mbit/s. The
model has 32 matrices of 181 x 181 and computes nothing. The bytes are those that the uplink carried
in one direction, including TCP's, as the mean of five exchanges.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import torch
from torch import nn

from benchmarks.convergence.virtual_cluster import start_cluster
from benchmarks.speed.harness import python_module
from hpctrain.custom_loop.replicas.synchronizer import ReplicaSynchronizer, make_scope_resolver
from hpctrain.exchange import Dense
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.params.flat import FlatModel
from hpctrain.sync import OrthoLoCo
from hpctrain.sync.config import expand_preset
from hpctrain.sync.replica_layout import ReplicaLayout
from hpctrain.transport.communicator import Communicator

NODES, REPEATS = 8, 5


def make_exchange(comm: Communicator, method: str, groups: str) -> Callable[[], None]:
    """Return a function that exchanges random gradients, or runs a round after random changes."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(181, 181, bias=False) for _ in range(32)))
    flat, scopes = FlatModel(model), make_scope_resolver(comm, groups)
    noise_P = torch.randn(flat.n_params, generator=torch.Generator().manual_seed(comm.rank))
    if method == "gradients":
        context = ExchangeContext(flat, comm, lambda: None, group=scopes("group")[comm.rank])
        exchange = Dense(wire_dtype="int4").build(context)

        def sum_gradients() -> None:
            exchange.arm()
            flat.grads_P.copy_(noise_P)
            exchange.apply(keep=exchange.finish())

        return sum_gradients
    optimizer = torch.optim.SGD(flat.parameters, lr=0.1)
    layout = ReplicaLayout.from_replica_indices(comm, range(comm.size))
    rules = [expand_preset(OrthoLoCo(every=1))]
    sync = ReplicaSynchronizer(rules, model, optimizer, flat, comm, layout, scopes)

    def run_round() -> None:
        sync.before_update(0.0, 1)
        sync.before_step(optimizer)
        flat.params_P.add_(noise_P, alpha=0.001)
        sync.after_step(optimizer)
        sync.after_update()

    return run_round


def uplink_bytes(head_pid: int) -> int:
    """Return the bytes that the first switch has sent to the other."""
    lines = Path(f"/proc/{head_pid}/net/dev").read_text().splitlines()
    (line,) = (line for line in lines if line.strip().startswith("leaf1-up:"))
    return int(line.partition(":")[2].split()[8])


def run_rank() -> None:
    """Print a line on rank 0 before and after each case, while the network is idle."""
    from hpctrain.transport import mpi

    def announce(text: str) -> None:
        comm.barrier()
        if comm.rank == 0:
            print(f"case {text}", flush=True)
        time.sleep(0.3)
        comm.barrier()

    comm = mpi.start()
    for method in ("gradients", "rounds"):
        for groups in ("node", "nodes:4"):
            exchange = make_exchange(comm, method, groups)
            exchange()
            announce("begins")
            for _ in range(REPEATS):
                exchange()
                comm.barrier()
            announce(f"{method}, groups = {groups}")


def main() -> None:
    with start_cluster(NODES, rate="100mbit", switches=2, uplink="10mbit") as (cluster, _):
        command = cluster.mpirun(python_module(__spec__.name, "rank"), NODES)
        with cluster.start(command, stdout=subprocess.PIPE) as job:
            before = 0
            for line in job.stdout or ():
                sent = uplink_bytes(cluster.pid)
                if line.startswith("case ") and "begins" not in line:
                    print(f"{line[5:].strip()}, {(sent - before) / REPEATS / 1e6:.2f} MB")
                before = sent
    sys.exit(job.returncode)


if __name__ == "__main__":
    run_rank() if sys.argv[1:] else main()
