"""Measure one exchange behind a weak uplink, with and without multi-leader groups. Needs root.

    python -m benchmarks.speed.uplink int4 rounds --rate 100mbit --uplink 10mbit --width 181
    python -m benchmarks.speed.uplink topk --rate 1gbit --uplink 27mbit --width 884

Two switches connect eight virtual nodes. The model has 32 square matrices and computes nothing. The
bytes are those that the uplink carried in one direction, including TCP's, as the mean of five
exchanges. The time is their median.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import torch
from torch import nn

from benchmarks.convergence.virtual_cluster import start_cluster
from benchmarks.speed.harness import python_module
from hpctrain.builders.exchange import build_exchange
from hpctrain.custom_loop.replicas.synchronizer import ReplicaSynchronizer
from hpctrain.exchange import Dense, Topk
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.params.flat import FlatModel
from hpctrain.sync import OrthoLoCo
from hpctrain.sync.config import expand_preset
from hpctrain.sync.replica_layout import ReplicaLayout
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.network_hierarchy import RankGroupResolver

NODES, REPEATS = 8, 5


def make_exchange(comm: Communicator, method: str, groups: str, width: int) -> Callable[[], None]:
    """Return a function that exchanges random gradients, or runs a round after random changes."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(32)))
    flat, scopes = FlatModel(model), RankGroupResolver(comm, groups)
    noise_P = torch.randn(flat.n_params, generator=torch.Generator().manual_seed(comm.rank))
    if method != "rounds":
        group = scopes("group")[comm.rank]
        context = ExchangeContext(flat, comm, lambda: None, group=group, scopes=scopes)
        config = Topk(gives="gradient") if method == "topk" else Dense(wire_dtype="int4")
        exchange = build_exchange(config, context)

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


def run_rank(methods: list[str], width: int) -> None:
    """Print a line on rank 0 before and after each case, while the network is idle."""
    from hpctrain.transport import mpi

    def announce(text: str) -> None:
        comm.barrier()
        if comm.rank == 0:
            print(f"case {text}", flush=True)
        time.sleep(0.3)
        comm.barrier()

    comm = mpi.start()
    for method in methods:
        for groups in ("node", "nodes:4"):
            exchange = make_exchange(comm, method, groups, width)
            for _ in range(2):  # both buffers of a residual get their pages
                exchange()
            announce("begins")
            seconds = []
            for _ in range(REPEATS):
                began = time.perf_counter()
                exchange()
                comm.barrier()
                seconds.append(time.perf_counter() - began)
            announce(f"{method}, groups = {groups}, {statistics.median(seconds):.2f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("methods", nargs="+", choices=["topk", "int4", "rounds"])
    parser.add_argument("--rate", required=True, help="of each node's link, or none")
    parser.add_argument("--uplink", required=True, help="between the switches, or none")
    parser.add_argument("--width", type=int, required=True, help="of each matrix")
    parser.add_argument("--as-rank", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.as_rank:
        run_rank(args.methods, args.width)
        return

    links = {"rate": args.rate, "uplink": args.uplink}
    with start_cluster(NODES, switches=2, measure=False, **links) as (cluster, _):
        command = cluster.mpirun(python_module(__spec__.name, *sys.argv[1:], "--as-rank"), NODES)
        with cluster.start(command, stdout=subprocess.PIPE) as job:
            before = 0
            for line in job.stdout or ():
                sent = uplink_bytes(cluster.pid)
                if line.startswith("case ") and "begins" not in line:
                    print(f"{line[5:].strip()}, {(sent - before) / REPEATS / 1e6:.2f} MB")
                before = sent
    sys.exit(job.returncode)


if __name__ == "__main__":
    main()
