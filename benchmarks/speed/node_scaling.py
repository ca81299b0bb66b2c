"""Checks the formulas for the bytes that a node sends with each method, on 4 to 256 nodes.

Each node has one rank, and all ranks run as threads with 262,144 parameters. Only the method runs:
gradients and parameter changes are random. The script fails if the bytes that the ranks count are
2 % off the formula. It prints the table of docs/benchmarks/slow-networks.md, which gives the
formulas' values for 4,194,304 parameters in one bucket.

    python -m benchmarks.speed.node_scaling [--nodes 4 16 64 256] [--out FILE.json]

It needs about 5 GB of memory.
"""

from __future__ import annotations

import gc
import math
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn

from benchmarks.figures import ROOT
from benchmarks.machine import describe_machine
from benchmarks.speed.harness import make_parser, set_up_exchange, write_results
from hpctrain.builders.sync import build_rule
from hpctrain.config.loader import load_config
from hpctrain.exchange.topk.node_defaults import MAX_RANK, choose_density
from hpctrain.optimizer import Sgd
from hpctrain.params.flat import FlatModel
from hpctrain.sync import Average, Qsparse, SlowMo
from hpctrain.sync.parameter_payload import FlatParameterPacker
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.rule import RuleContext, TrainingStepInfo
from hpctrain.sync.sync_schedule import ElapsedStepsAndTime
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import run_threads
from hpctrain.transport.threads.communicator import _SimulatedRequest
from hpctrain.transport.threads.rank_thread_scheduler import _PerRankRngStates

NODES = [4, 16, 64, 256]
SMALL, LARGE = 1 << 18, 1 << 22
DENSITY, TOLERANCE = 0.01, 0.02
EXCHANGES: dict[str, dict[str, Any]] = {
    "dense": {"kind": "dense", "dense_backend": "mpi"},
    "4-bit gradients": {"kind": "dense", "dense_backend": "mpi", "wire_dtype": "int4"},
    "top-k 1 %": {"kind": "topk", "density": DENSITY},
    "top-k for Adam": {"kind": "topk", "gives": "gradient", "dense_steps": 0},
}
(SPARSE,) = load_config(ROOT / "configs/research/gpt-sparse.toml").run.sync
RULES: dict[str, Qsparse | Average] = {
    "sparse rounds": SPARSE,
    "4-bit SlowMo rounds": Average(every=32, wire_dtype="int4", outer=SlowMo(momentum=0.6)),
}
METHODS = [*EXCHANGES, *RULES]
LABELS = {
    "dense": "Dense all-reduce",
    "4-bit gradients": "4-bit gradients",
    "top-k 1 %": "Top-k, 1%",
    "top-k for Adam": "Top-k with AdamW, after its start",
    "sparse rounds": "SparseLoCo",
    "4-bit SlowMo rounds": "4-bit SlowMo",
}
"""The page's row label for each method's name in the results."""
_LAYER, _WIDTH = 1 << 20, 1024
"""A layer fills one default bucket of the dense exchange."""
_SHIFT, _SPARE = 4099, 1 << 21
"""Each rank reads its random numbers from one pool, at offsets `_SHIFT` apart."""


def period(method: str) -> int:
    """Return the number of steps from one exchange or round of a method to the next."""
    return RULES[method].period(0.0) if method in RULES else 1


def formula_bytes(method: str, nodes: int, n: int) -> float:
    """Return the bytes that a node sends per step, for n parameters in one bucket."""

    def sparse_message(length: float, entries: float) -> float:
        """Return the bytes of a header, and of block counts, indices and values, each padded."""
        sections = 4 * math.ceil(length / 65536), 2 * entries, 2 * entries
        return 32 + sum(8 * math.ceil(nbytes / 8) for nbytes in sections)

    def compact_message(length: float, entries: float) -> float:
        """Return the bytes of a header, and of a bitmap, 4-bit indices and values, each padded."""
        sections = (entries + length / 16) / 8, entries / 2, entries / 2
        return 32 + sum(8 * math.ceil(nbytes / 8) for nbytes in sections)

    part = n / nodes
    if method == "dense":
        per_peer = 2 * 4 * part
    elif method == "top-k 1 %":
        k = DENSITY * part
        per_peer = sparse_message(part, k + 4 * math.sqrt(k)) + sparse_message(part, k)
    elif method == "top-k for Adam":
        k = choose_density(nodes, MAX_RANK) * part
        per_peer = compact_message(part, k + 4 * math.sqrt(k)) + compact_message(part, k)
        layer = min(n, _LAYER)
        factors = n // layer * MAX_RANK * (layer // _WIDTH + _WIDTH)
        per_peer += 2 * 2 * math.ceil(factors / nodes)
    elif method == "sparse rounds":
        per_peer = sparse_message(n, SPARSE.density * n)
    else:
        per_peer = 2 * 130 * math.ceil(part / 256)
    if method == "4-bit SlowMo rounds":
        per_peer += 32  # three statistics of the round, and their length
    return (nodes - 1) * per_peer / period(method)


@contextmanager
def cheap_switches() -> Iterator[None]:
    """Keep the switches between simulated ranks few and cheap.

    A poll of a request waits for it, which is safe with one bucket, and the ranks share their
    random generators, which they do not use.
    """

    def wait_for(request: _SimulatedRequest) -> bool:
        request.wait()
        return True

    with (
        mock.patch.object(_SimulatedRequest, "test", wait_for),
        mock.patch.multiple(_PerRankRngStates, save=lambda _: None, restore=lambda _: None),
    ):
        yield


def build_method(method: str, n: int, comm: Communicator) -> tuple[Tensor, Callable[[], None]]:
    """Return the method's input vector, and a function for one exchange or round. Collective."""
    layer = min(n, _LAYER)
    module = nn.ParameterList(torch.zeros(layer // _WIDTH, _WIDTH) for _ in range(n // layer))
    if method in EXCHANGES:
        flat, exchange, _ = set_up_exchange(EXCHANGES[method], module, comm, Sgd(momentum=0.9))
        if method == "top-k for Adam":
            exchange.enable_adam_rule(range(len(module)))

        def run_exchange() -> None:
            exchange.arm(0.1)
            exchange.finish()
            exchange.apply(keep=True)

        return flat.grads_P, run_exchange
    packer = FlatParameterPacker(FlatModel(module), {}, comm.split_by(range(comm.size)))
    members = ReplicaGroup(comm, range(comm.size), [0] * comm.size, n)
    rule = build_rule(RULES[method], RuleContext(members, packer, lambda: 1.0))
    at = TrainingStepInfo(ElapsedStepsAndTime(1, 0.0), 0.1, 0.0, 1)

    def run_round() -> None:
        rule.observe(at)
        rule.run_sync_round(at, packer.pack())

    return packer.pack(), run_round


def count_bytes(method: str, pool: Tensor, comm: Communicator) -> float:
    """Return the bytes per step that this rank sends in one exchange or round. Collective."""
    vector, run = build_method(method, SMALL, comm)
    start = _SHIFT * comm.rank % _SPARE
    vector.add_(pool[start : start + SMALL], alpha=1e-3)
    if method == "top-k for Adam":
        run()  # a job's first step also looks for rare inputs
    before = comm.ledger.bytes_sent_inter
    run()
    return (comm.ledger.bytes_sent_inter - before) / period(method)


def measure(method: str, nodes: int, pool: Tensor) -> dict[str, float]:
    """Return the counted and the predicted bytes of one method on one number of nodes."""
    on_rank = partial(count_bytes, method, pool)
    with cheap_switches():
        counted = run_threads(nodes, on_rank, node_of=range(nodes), only_waits=True)
    gc.collect()  # the buffers of 256 ranks take gigabytes
    return {
        "counted_bytes": statistics.mean(counted),
        "formula_bytes": formula_bytes(method, nodes, SMALL),
        "formula_bytes_large": formula_bytes(method, nodes, LARGE),
    }


def format_table(results: dict[str, dict[int, dict[str, float]]], nodes: list[int]) -> str:
    """Return the Markdown table of the page."""
    lines = ["| Bytes per parameter and step |" + "".join(f" {count} nodes |" for count in nodes)]
    lines.append("|---" * (len(nodes) + 1) + "|")
    for method, rows in results.items():
        cells = (f" {rows[count]['formula_bytes_large'] / LARGE:.2g} |" for count in nodes)
        lines.append(f"| {LABELS[method]} |" + "".join(cells))
    return "\n".join(lines) + "\n"


def main() -> None:
    """Measure all methods, check their bytes, and print and store the results."""
    parser = make_parser(__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=NODES)
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    machine = describe_machine()
    pool = torch.randn(SMALL + _SPARE) * torch.randn(SMALL + _SPARE).exp()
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
    write_results(args.out, {"machine": machine, "parameters": [SMALL, LARGE], "methods": results})
    if wrong:
        raise SystemExit(f"the counted bytes differ from the formula: {', '.join(wrong)}")


if __name__ == "__main__":
    main()
