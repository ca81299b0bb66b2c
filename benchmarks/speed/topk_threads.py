"""Time one rank's top-k selection and update with one thread and with several, beside a copy.

    python -m benchmarks.speed.topk_threads [--threads 2] [--out FILE.json]

The matrices have the shapes of distilgpt2's, and the gradients are random. Two nodes are simulated
in one process and take turns, so half of a step is the work of one rank. The thread counts
alternate, and each figure is a median.
"""

from __future__ import annotations

import statistics
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn

from benchmarks.speed.harness import describe_setup, make_parser, write_results
from hpctrain.config.loader import load_config_from_dict
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.params.flat import FlatModel
from hpctrain.trainer.build_optimizer import build_optimizer
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import run_threads

SHAPES = [(50257, 768), (1024, 768), *[(768, 2304), (768, 768), (768, 3072), (3072, 768)] * 6]
OPTIMIZERS = {
    "adamw": {"kind": "adamw", "weight_decay": 0.01},
    "sgd": {"kind": "sgd", "momentum": 0.9, "nesterov": True, "weight_decay": 5e-4},
}
NODES = 2
WARMUP_ROUNDS = 2
LR = 1e-4
UNUSED_TABLES = {
    "data": {"kind": "digits"},
    "model": {"kind": "mlp"},
    "lr": {"base": LR},
    "train": {"steps": 1},
}


def time_rank(comm: Communicator, name: str, threads: int, rounds: int) -> dict[str, Any]:
    """Return the seconds of a step and of a copy of the weights, by the number of threads."""
    tree = {"optimizer": OPTIMIZERS[name] | {"clip_norm": 2.0}, "exchange": {"kind": "topk"}}
    run = load_config_from_dict(tree | UNUSED_TABLES).run
    flat = FlatModel(nn.ParameterList([torch.ones(shape) for shape in SHAPES]))
    exchange = run.exchange.build(ExchangeContext(flat, comm, lambda *_: None, run.optimiser))
    optimizer = build_optimizer(run, flat, exchange)
    torch.manual_seed(comm.rank)
    for parameter in flat.parameters:
        parameter.grad = torch.randn_like(parameter)
    copy_P = flat.params_P.clone()

    def step() -> None:
        exchange.arm(LR)
        exchange.apply(keep=exchange.finish())
        optimizer.step(LR)

    def time_per_rank(work: Callable[[], object]) -> float:
        comm.barrier()
        began = time.perf_counter()
        work()
        spans = comm.allgather_json([began, time.perf_counter()])
        starts, ends = zip(*spans, strict=True)
        return float(max(ends) - min(starts)) / NODES

    works = {"step": step, "copy": partial(copy_P.copy_, flat.params_P)}
    seconds = defaultdict(list)
    for count in (1, threads) * (WARMUP_ROUNDS + rounds):
        torch.set_num_threads(count)
        for label, work in works.items():
            seconds[label, count].append(time_per_rank(work))
    exchange.close()

    results = {}
    for label in works:
        one, several = (statistics.median(seconds[label, n][WARMUP_ROUNDS:]) for n in (1, threads))
        results[label] = {"one_thread_s": one, "several_s": several, "ratio": several / one}
    return results


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=9)
    args = parser.parse_args()
    results = describe_setup() | {"threads": args.threads}
    for name in OPTIMIZERS:
        program = partial(time_rank, name=name, threads=args.threads, rounds=args.rounds)
        results[name] = run_threads(NODES, program, node_of=range(NODES), only_waits=True)[0]
        print(name, results[name], flush=True)
    write_results(args.out, results)


if __name__ == "__main__":
    main()
