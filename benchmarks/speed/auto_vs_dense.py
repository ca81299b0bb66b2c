"""Compares the step time of `exchange = "auto"` with the dense exchange, in interleaved blocks.

Two ranks run on one host, and on two nodes of a virtual cluster (needs root) at two link rates.
Every rank holds one model per exchange and fills its gradient from a pool. A step is arm, finish,
apply and the update; blocks have 50 steps, and the order of the exchanges is reversed after each.
It reports the paired geometric mean of the block times of auto relative to the faster of Horovod
and MPI, and its upper 95 % bound (Student's t).

    python -m benchmarks.speed.auto_vs_dense [--blocks 20] [--out FILE.json]
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks.figures import BLUE, RED, create_panels, format_rate, read_results
from benchmarks.machine import describe_machine
from benchmarks.speed.harness import build_exchange, make_parser, parse_result, write_results

if TYPE_CHECKING:
    from matplotlib.figure import Figure

SIZES = (100_000, 1_000_000, 10_000_000)
RATES = (None, "1gbit", "100mbit")
LAYER = 250_000
EXCHANGES: dict[str, dict[str, Any]] = {
    "auto": {"kind": "auto"},
    "dense, horovod": {"kind": "dense", "dense_backend": "horovod"},
    "dense, mpi": {"kind": "dense", "dense_backend": "mpi"},
}
STUDENT_95 = {19: 1.729, 29: 1.699, 39: 1.685}
"""One-sided quantiles of Student's t by degrees of freedom."""


def rank_main(n: int, blocks: int, steps: int) -> None:
    """Time all exchanges on this rank; rank 0 prints the seconds of every block."""
    import torch
    from torch import nn

    from hpctrain.optimiser import Sgd
    from hpctrain.transport import mpi

    torch.set_num_threads(1)
    comm = mpi.start()
    sgd = Sgd(momentum=0.9)
    runs = {}
    for name, section in EXCHANGES.items():
        layers = max(1, n // LAYER)
        module = nn.ParameterList(
            [nn.Parameter(torch.zeros(100, n // layers // 100)) for _ in range(layers)]
        )
        runs[name] = build_exchange(section, module, comm, sgd)
    pool = torch.randn(n + 97 * 16, generator=torch.Generator().manual_seed(comm.rank))

    def block(name: str) -> float:
        flat, exchange, optimizer = runs[name]
        comm.barrier()
        began = time.perf_counter()
        for step in range(steps):
            start = 97 * (step % 16)
            flat.grads_P.copy_(pool[start : start + n])
            exchange.arm(0.01)
            exchange.finish()
            exchange.apply(keep=True)
            optimizer.step(0.01)
        comm.barrier()
        return time.perf_counter() - began

    for name in runs:
        block(name)
    timings: dict[str, list[float]] = {name: [] for name in runs}
    for index in range(blocks):
        for name in list(runs)[:: 1 if index % 2 == 0 else -1]:
            timings[name].append(block(name))
    tally = runs["auto"][1].metrics_to_log()
    if comm.rank == 0:
        print("RESULT " + json.dumps({"seconds": timings, "tally": tally}), flush=True)
    for _, exchange, _ in runs.values():
        exchange.close()
    comm.barrier()


def compare_with_dense(timings: dict[str, list[float]]) -> dict[str, Any]:
    """Return the mean paired ratio of auto to the faster dense backend, and its 95 % bound."""
    dense = min(
        (name for name in timings if name != "auto"), key=lambda x: statistics.median(timings[x])
    )
    logs = [math.log(a / b) for a, b in zip(timings["auto"], timings[dense], strict=True)]
    std_error = statistics.stdev(logs) / math.sqrt(len(logs))
    mean = statistics.fmean(logs)
    quantile = STUDENT_95.get(len(logs) - 1, 1.73)
    return {
        "against": dense,
        "ratio": math.exp(mean),
        "upper_95": math.exp(mean + quantile * std_error),
    }


def measure_all_sizes(args: argparse.Namespace) -> list[dict[str, Any]]:
    from tests.cluster.cluster import Cluster

    results = []
    for rate in args.rates:
        for n in args.sizes:
            # A dense step of 40 MB takes 3 s at 100 Mbit/s: fewer of them there.
            steps = 50 if rate != "100mbit" or n < 10_000_000 else args.long_steps
            argv = ["-m", "benchmarks.speed.auto_vs_dense", "--rank", str(n)]
            argv += ["--blocks", str(args.blocks), "--steps", str(steps)]
            if rate is None:
                output = subprocess.run(
                    ["tools/launch", "2", "--", sys.executable, *argv],
                    check=True, capture_output=True, text=True,
                ).stdout  # fmt: skip
            else:
                with Cluster.up(2, rate) as cluster:
                    output = cluster.run(
                        [sys.executable, *argv], ranks=2, per_node=1,
                        extra={"PYTHONPATH": "."}, timeout_s=7200,
                    )  # fmt: skip
            result = parse_result(output)
            entry = {"rate": rate or "one host", "n": n, "blocks": args.blocks, "steps": steps}
            results.append(entry | compare_with_dense(result["seconds"]) | result)
            print(format_row(results[-1]), flush=True)
    return results


def format_row(entry: dict[str, Any]) -> str:
    step_ms = {
        name: 1e3 * statistics.median(seconds) / entry["steps"]
        for name, seconds in entry["seconds"].items()
    }
    retry = entry["tally"].get("retry_share")
    return (
        f"| {entry['rate']} | {entry['n']:,} | "
        + " | ".join(f"{step_ms[name]:.2f} ms" for name in EXCHANGES)
        + f" | {entry['ratio']:.3f} | {entry['upper_95']:.3f} | "
        + (f"{retry:.2%} |" if retry is not None else "none |")
    )


def draw(results: Path) -> Figure:
    """Plot the step time of `auto` relative to the faster dense exchange, with its upper bound."""
    paths = sorted(results.glob("never_slower_*.json"))
    cells = [cell for path in paths for cell in read_results(path)["results"]]
    cells.sort(key=lambda cell: (["one host", "1gbit", "100mbit"].index(cell["rate"]), cell["n"]))
    title = 'exchange.kind = "auto" compared with the faster dense backend: SGD, 2 ranks'
    figure, (panel,) = create_panels(1, 1, (7, 0.3 * len(cells) + 1.4), title)
    panel.set_xscale("log")
    panel.set_xlim(0.01, 1.5)
    for place, cell in enumerate(cells[::-1]):
        panel.plot([cell["ratio"], cell["upper_95"]], [place] * 2, color=BLUE)
        panel.plot(cell["ratio"], place, "o", color=BLUE, markersize=4)
    names = [f"{format_rate(cell['rate'])}, {cell['n']:,} parameters" for cell in cells[::-1]]
    panel.set_yticks(range(len(cells)), names)
    panel.axvline(1, color=RED, linewidth=1)
    panel.xaxis.set_major_formatter("{x:g}")
    panel.set_xlabel(
        "step time relative to dense all-reduce (log scale; red line: equal)\n"
        "A line to the right of a dot ends at the upper 95% confidence bound."
    )
    return figure


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--blocks", type=int, default=20)
    parser.add_argument("--steps", type=int, default=50)
    parser.add_argument("--long-steps", type=int, default=5)
    parser.add_argument("--sizes", nargs="+", type=int, default=SIZES)
    parser.add_argument(
        "--rates", nargs="+", type=lambda x: None if x == "host" else x, default=RATES
    )
    parser.add_argument("--rank", type=int, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rank:
        rank_main(args.rank, args.blocks, args.steps)
        return
    results = measure_all_sizes(args)
    record = {"machine": describe_machine(), "exchanges": EXCHANGES, "results": results}
    write_results(args.out, record)


if __name__ == "__main__":
    main()
