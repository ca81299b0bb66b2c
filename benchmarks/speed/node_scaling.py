"""Measures a node's bytes and processor time per step for each method, on 4 to 256 nodes.

Each node has one rank. Only the method runs: gradients and parameter changes are random, and there
is no model computation. A method with a period is timed for one round, and divided by its period.

    threads    All ranks run as threads, one at a time, with 262,144 parameters. The bytes are those
               that the ranks count, and the script fails if they are 2 % off the formula. The time
               is the mean CPU time of a thread, without that of switching between threads. So small
               a model mainly shows the cost of handling one message for each other node.
    one rank   One rank runs with 4,194,304 parameters, which fill one default bucket of top-k.
               It receives copies of its own messages. That shows the cost of
               the arithmetic, and rather too little of it, because the copies suit the caches.

Neither time includes MPI or TCP. On the break-even link, the bytes that a method saves against
dense sums take as long as its one rank computes. The script prints the table of
docs/benchmarks/slow-networks.md.

    python -m benchmarks.speed.node_scaling [--nodes 4 16 64 256] [--write-page] [--out FILE.json]

It needs about 5 GB of memory. A run on the default nodes is stored in benchmarks/results/.
"""

from __future__ import annotations

import gc
import math
import re
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn

from benchmarks.machine import describe_machine
from benchmarks.speed.exchange_overhead import RESULTS, ROOT, sparse_rounds_rule
from benchmarks.speed.harness import build_exchange, make_parser, write_results
from hpctrain.models.flat import FlatModel
from hpctrain.optimiser import Sgd
from hpctrain.sync import Average, Qsparse, SlowMo
from hpctrain.sync.parameter_payload import FlatParameterPacker
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.rule import RuleContext, TrainingStepInfo
from hpctrain.sync.sync_schedule import ElapsedStepsAndTime
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import run_threads
from hpctrain.transport.threads.communicator import _SimulatedRequest
from hpctrain.transport.threads.rank_thread_scheduler import RankThreadScheduler, _PerRankRngStates
from tests.fake_communicator import FakeCommunicator

NODES = [4, 16, 64, 256]
SMALL, LARGE = 1 << 18, 1 << 22
DENSITY, TOLERANCE = 0.01, 0.02
EXCHANGES: dict[str, dict[str, Any]] = {
    "dense": {"kind": "dense", "dense_backend": "mpi"},
    "4-bit gradients": {"kind": "dense", "dense_backend": "mpi", "wire_dtype": "int4"},
    "top-k 1 %": {"kind": "topk", "density": DENSITY},
}
SPARSE = sparse_rounds_rule()
RULES: dict[str, Qsparse | Average] = {
    "sparse rounds": SPARSE,
    "4-bit SlowMo rounds": Average(every=32, wire_dtype="int4", outer=SlowMo(momentum=0.6)),
}
METHODS = [*EXCHANGES, *RULES]
LABELS = {
    "dense": "Dense all-reduce",
    "4-bit gradients": "4-bit gradients",
    "top-k 1 %": "Top-k, 1%",
    "sparse rounds": "SparseLoCo",
    "4-bit SlowMo rounds": "4-bit SlowMo",
}
"""The page's row label for each method's name in the results."""
PAGE = ROOT / "docs/benchmarks/slow-networks.md"
_SHIFT, _SPARE = 4099, 1 << 21
"""Each rank and step reads its random numbers from one pool, at offsets `_SHIFT` apart."""
_switching = threading.local()


def period(method: str) -> int:
    """Return the number of steps from one exchange or round of a method to the next."""
    return RULES[method].period(0.0) if method in RULES else 1


def formula_bytes(method: str, nodes: int, n: int) -> float:
    """Return the bytes that a node sends per step, for n parameters in one bucket."""

    def sparse_message(length: float, entries: float) -> float:
        """Return the bytes of a header, and of block counts, indices and values, each padded."""
        sections = 4 * math.ceil(length / 65536), 2 * entries, 2 * entries
        return 32 + sum(8 * math.ceil(nbytes / 8) for nbytes in sections)

    part = n / nodes
    if method == "dense":
        per_peer = 2 * 4 * part
    elif method == "top-k 1 %":
        k = DENSITY * part
        per_peer = sparse_message(part, k + 4 * math.sqrt(k)) + sparse_message(part, k)
    elif method == "sparse rounds":
        per_peer = sparse_message(n, SPARSE.density * n)
    else:
        per_peer = 2 * 130 * math.ceil(part / 256)
    if method == "4-bit SlowMo rounds":
        per_peer += 32  # three statistics of the round, and their length
    return (nodes - 1) * per_peer / period(method)


def own_thread_time() -> float:
    """Return this thread's CPU seconds, without those spent on switching between ranks."""
    return time.thread_time() - getattr(_switching, "seconds", 0.0)


@contextmanager
def timed_switches() -> Iterator[None]:
    """Count the CPU time of switching between simulated ranks, for `own_thread_time`.

    To keep the switches few and cheap, a poll of a request waits for it, which is safe with one
    bucket, and the ranks share their random generators, which they do not use.
    """
    switch = RankThreadScheduler._switch_to_next_rank

    def timed(scheduler: RankThreadScheduler, rank: int) -> None:
        before = own_thread_time()
        switch(scheduler, rank)
        _switching.seconds = time.thread_time() - before

    def wait_for(request: _SimulatedRequest) -> bool:
        request.wait()
        return True

    with (
        mock.patch.object(RankThreadScheduler, "_switch_to_next_rank", timed),
        mock.patch.object(_SimulatedRequest, "test", wait_for),
        mock.patch.multiple(_PerRankRngStates, save=lambda _: None, restore=lambda _: None),
    ):
        yield


def build_method(method: str, n: int, comm: Communicator) -> tuple[Tensor, Callable[[], None]]:
    """Return the method's input vector, and a function for one exchange or round. Collective."""
    layer = min(n, 1 << 20)  # one default bucket of the dense exchange
    module = nn.ParameterList(torch.zeros(layer // 1024, 1024) for _ in range(n // layer))
    if method in EXCHANGES:
        flat, exchange, _ = build_exchange(EXCHANGES[method], module, comm, Sgd(momentum=0.9))

        def run_exchange() -> None:
            exchange.arm(0.1)
            exchange.finish()
            exchange.apply(keep=True)

        return flat.grads_P, run_exchange
    packer = FlatParameterPacker(FlatModel(module), {}, comm.split_by(range(comm.size)))
    members = ReplicaGroup(comm, range(comm.size), [0] * comm.size, n)
    rule = RULES[method].build(RuleContext(members, packer, lambda: 1.0))
    at = TrainingStepInfo(ElapsedStepsAndTime(1, 0.0), 0.1, 0.0, 1)

    def run_round() -> None:
        rule.observe(at)
        rule.run_sync_round(at, packer.pack())

    return packer.pack(), run_round


def time_rank(
    method: str, n: int, pool: Tensor, warmup: int, repeats: int, comm: Communicator
) -> tuple[float, float]:
    """Return this rank's median CPU seconds and bytes per step. Collective."""
    vector, run = build_method(method, n, comm)
    seconds, sent = [], []
    for repeat in range(warmup + repeats):
        if method in EXCHANGES:
            vector.zero_()
        start = _SHIFT * (repeat * comm.size + comm.rank) % _SPARE
        vector.add_(pool[start : start + n], alpha=1e-3)
        began_s, began_bytes = own_thread_time(), comm.ledger.bytes_sent_inter
        run()
        seconds.append((own_thread_time() - began_s) / period(method))
        sent.append((comm.ledger.bytes_sent_inter - began_bytes) / period(method))
    return statistics.median(seconds[warmup:]), statistics.median(sent[warmup:])


def measure(method: str, nodes: int, pool: Tensor) -> dict[str, float]:
    """Measure one method on one number of nodes, with threads and with one rank."""
    # From 64 threads on, the mean over the ranks replaces repetitions, whose cost is quadratic.
    warmup, repeats = (2, 3) if nodes < 64 else (int(nodes < 256), 1)
    on_rank = partial(time_rank, method, SMALL, pool, warmup, repeats)
    # A collection of the objects of all ranks would be charged to whichever rank is running.
    gc.disable()
    with timed_switches():
        ranks = run_threads(nodes, on_rank, node_of=range(nodes), only_waits=True)
    gc.enable()
    gc.collect()
    alone = FakeCommunicator.for_simulated_cluster(nodes, 1)
    alone.any_thread = False  # the work must stay on the timed thread
    seconds, counted = map(statistics.mean, zip(*ranks, strict=True))
    alone_s, _ = time_rank(method, LARGE, pool, 1, 3, alone)
    saved_bytes = formula_bytes("dense", nodes, LARGE) - formula_bytes(method, nodes, LARGE)
    return {
        "counted_bytes": counted,
        "formula_bytes": formula_bytes(method, nodes, SMALL),
        "formula_bytes_large": formula_bytes(method, nodes, LARGE),
        "threads_ms": round(1e3 * seconds, 4),
        "one_rank_ms": round(1e3 * alone_s, 4),
        "break_even_gbit": round(8e-9 * saved_bytes / alone_s, 3),
    }


def format_table(results: dict[str, dict[int, dict[str, float]]], nodes: list[int]) -> str:
    """Return the Markdown table of the page."""
    parts: dict[str, Callable[[dict[str, float]], float]] = {
        "Bytes sent per parameter, 4.2 million parameters": lambda r: (
            r["formula_bytes_large"] / LARGE
        ),
        "CPU time in ms, 4.2 million parameters": lambda r: r["one_rank_ms"],
        "CPU time in ms, 0.26 million parameters": lambda r: r["threads_ms"],
        "Break-even link rate in Gbit/s": lambda r: r["break_even_gbit"],
    }
    lines = ["| Cost per node and step |" + "".join(f" {count} nodes |" for count in nodes)]
    lines.append("|---" * (len(nodes) + 1) + "|")
    for title, value in parts.items():
        lines.append(f"| **{title}** |" + " |" * len(nodes))
        for method, rows in results.items():
            if method == "dense" and title.startswith("Break-even"):
                continue
            cells = (f" {float(f'{value(rows[count]):.2g}'):g} |" for count in nodes)
            lines.append(f"| {LABELS[method]} |" + "".join(cells))
    return "\n".join(lines) + "\n"


def main() -> None:
    """Measure all methods, check their bytes, and print and store the results."""
    parser = make_parser(__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=NODES)
    parser.add_argument(
        "--write-page", action="store_true", help="update docs/benchmarks/slow-networks.md"
    )
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    machine = describe_machine()
    pool = torch.randn(LARGE + _SPARE) * torch.randn(LARGE + _SPARE).exp()
    results: dict[str, dict[int, dict[str, float]]] = {method: {} for method in METHODS}
    wrong = []
    for method in METHODS:
        for nodes in args.nodes:
            row = results[method][nodes] = measure(method, nodes, pool)
            ratio = row["counted_bytes"] / row["formula_bytes"]
            progress = f"{time.process_time():4.0f} s  {method}, {nodes} nodes"
            print(f"{progress}: counted bytes / formula = {ratio:.3f}", flush=True)
            if abs(ratio - 1) > TOLERANCE:
                wrong.append(f"{method} on {nodes} nodes")
    table = format_table(results, args.nodes)
    print("\n" + table)
    out = args.out or (RESULTS / "node_scaling.json" if args.nodes == NODES else None)
    write_results(out, {"machine": machine, "parameters": [SMALL, LARGE], "methods": results})
    if wrong:
        raise SystemExit(f"the counted bytes differ from the formula: {', '.join(wrong)}")
    if args.write_page:
        PAGE.write_text(re.sub(r"\| Cost per node and step \|(.+\n)+", table, PAGE.read_text()))


if __name__ == "__main__":
    main()
