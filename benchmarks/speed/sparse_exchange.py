"""Compares the time of one sparse and one dense exchange, from accumulation to the update.

It runs on a virtual cluster (needs root; tests/cluster). Each system is a separate job, and the
jobs alternate in rounds. For each system it reports the median over rounds of each job's median
step time on the slowest rank, and the bytes on a node's link.

    python -m benchmarks.speed.sparse_exchange [--rate 1gbit] [--rounds 5] [--n 1e7] [--out FILE]
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import time
from pathlib import Path
from typing import Any

from benchmarks.speed.harness import (
    build_exchange,
    describe_setup,
    make_parser,
    parse_result,
    python_module,
    write_results,
)

MODULE = "benchmarks.speed.sparse_exchange"
REPEATS = 9
WARMUP_STEPS = 2
LAYER = (500, 500)

DENSE: dict[str, dict[str, Any]] = {
    "dense, horovod": {"kind": "dense", "dense_backend": "horovod"},
    "dense, mpi": {"kind": "dense", "dense_backend": "mpi"},
}


def topk_config(algorithm: str) -> dict[str, Any]:
    return {"kind": "topk", "algorithm": algorithm, "density": 0.01}


SYSTEMS: dict[str, dict[str, Any]] = DENSE | {
    "gather": topk_config("gather"),
    "owner": topk_config("owner"),
    "exclusive": topk_config("exclusive"),
}
LABELS = {
    "dense, horovod": "Ring all-reduce through Horovod",
    "dense, mpi": "Ring all-reduce through MPI",
    "gather": 'Top-k, `"gather"`',
    "owner": 'Top-k, `"owner"` (default)',
    "exclusive": 'Top-k, `"exclusive"`',
}


def rank_main(system: str, n: int) -> None:
    """Time one system's exchange on this rank; rank 0 prints the seconds and link bytes."""
    import torch
    from torch import nn

    from hpctrain.optimizer import Sgd
    from hpctrain.transport import mpi

    torch.set_num_threads(1)
    comm = mpi.start()
    layers = max(1, n // (LAYER[0] * LAYER[1]))
    shape = LAYER if n >= LAYER[0] * LAYER[1] else (1, n)
    module = nn.ParameterList([nn.Parameter(torch.zeros(shape)) for _ in range(layers)])
    flat, exchange, optimizer = build_exchange(SYSTEMS[system], module, comm, Sgd())
    generator = torch.Generator().manual_seed(comm.rank)
    pool = torch.randn(flat.n_params + 999, generator=generator)
    pool *= torch.randn(flat.n_params + 999, generator=generator).exp()
    seconds, crossed = [], []
    for step in range(WARMUP_STEPS + REPEATS):
        flat.grads_P.copy_(pool[step * 97 : step * 97 + flat.n_params])
        comm.barrier()
        before = read_link_bytes()
        start = time.perf_counter()
        exchange.arm(0.1)
        exchange.finish()
        exchange.apply(keep=True)
        optimizer.step(0.1)
        seconds.append(time.perf_counter() - start)
        comm.barrier()
        crossed.append(read_link_bytes() - before)
    results = comm.allgather_json([seconds[WARMUP_STEPS:], crossed[WARMUP_STEPS:]])
    if comm.rank == 0:
        times, sent = zip(*results, strict=True)
        result = {
            "seconds": statistics.median(max(step) for step in zip(*times, strict=True)),
            "link_bytes": statistics.median(max(step) for step in zip(*sent, strict=True)),
            "formula": exchange.metrics_to_log().get("bytes_formula"),
            "n": flat.n_params,
        }
        print("RESULT " + json.dumps(result), flush=True)
    exchange.close()
    comm.barrier()


def read_link_bytes() -> int:
    """Return the bytes sent so far on this node's link; 0 outside a virtual node."""
    for line in Path("/proc/net/dev").read_text().splitlines():
        name, _, numbers = line.partition(":")
        if name.strip() == "eth0":
            return int(numbers.split()[8])
    return 0


def measure_systems(args: argparse.Namespace) -> dict[str, Any]:
    from tests.cluster.cluster import Cluster

    systems = [name for name in SYSTEMS if not args.only or name in args.only]
    results: dict[str, list[dict[str, Any]]] = {system: [] for system in systems}
    layout = {"ranks": args.nodes * args.per_node, "per_node": args.per_node}
    with Cluster.up(args.nodes, args.rate) as cluster:
        links = [str(link) for link in cluster.links]
        for round_index in range(args.rounds):
            for system in systems[:: 1 if round_index % 2 == 0 else -1]:
                command = python_module(MODULE, "--rank", system, "--n", args.n)
                output = cluster.run(command, **layout, extra={"PYTHONPATH": "."})
                results[system].append(result := parse_result(output))
                print(f"round {round_index + 1}: {system}: {result}", file=sys.stderr, flush=True)
    return {
        "nodes": args.nodes, "per_node": args.per_node, "rate": args.rate, "rounds": args.rounds,
        "repeats": REPEATS, "n": args.n, "links": links, **describe_setup(),
        "systems": {name: SYSTEMS[name] for name in systems},
        "runs": results,
        "median_s": {
            name: statistics.median(run["seconds"] for run in runs)
            for name, runs in results.items()
        },
        "link_bytes": {
            name: statistics.median(run["link_bytes"] for run in runs)
            for name, runs in results.items()
        },
        "formula_bytes": {name: runs[0]["formula"] for name, runs in results.items()},
    }  # fmt: skip


def format_table(record: dict[str, Any]) -> str:
    """Return the table of docs/benchmarks/slow-networks.md."""
    rows = ["| Exchange | Time | Sent per node |", "|---|---|---|"]
    for name, seconds in record["median_s"].items():
        megabytes = record["link_bytes"][name] / 1e6
        rows.append(f"| {LABELS[name]} | {1e3 * seconds:.0f} ms | {megabytes:.2f} MB |")
    return "\n".join(rows)


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--per-node", type=int, default=1)
    parser.add_argument("--rate", default="1gbit")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--n", type=lambda text: int(float(text)), default=10_000_000)
    parser.add_argument("--only", nargs="+")
    parser.add_argument("--rank", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rank:
        rank_main(args.rank, args.n)
        return
    record = measure_systems(args)
    write_results(args.out, record)
    print(format_table(record))


if __name__ == "__main__":
    main()
