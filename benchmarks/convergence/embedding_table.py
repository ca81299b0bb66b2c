"""Train a model with an embedding table by AdamW, densely and with variants of top-k.

    python -m benchmarks.convergence.embedding_table

The target is a sum of the effects of four categories, whose frequencies follow Zipf's law. Each
simulated node draws 32 samples in a step. Seed 1 chose the rule, and seeds 11 to 13 report it.
"""

from __future__ import annotations

import argparse
import json
from functools import partial
from itertools import product

import torch
from torch import nn

import hpctrain
from benchmarks.convergence.whole_runs import ROOT, store_result
from hpctrain.exchange import Topk
from hpctrain.transport.threads import run_threads

LOG = ROOT / "benchmarks/results/embedding_table.jsonl"
METHODS = {
    "dense": None,
    "topk": {},
    "one-percent": {"density": 0.01},
    "no-part": {"low_rank": 0},
    "plain": {"rule": "plain"},
}
STEPS = 200
CATEGORIES = 4
WIDTH = 32


def train_rank(comm, exchange, rows, seed):
    torch.manual_seed(seed)
    table = nn.Embedding(rows, WIDTH)
    head = [nn.Linear(CATEGORIES * WIDTH, 256), nn.ReLU(), nn.Linear(256, 1)]
    model = nn.Sequential(table, nn.Flatten(), *head)
    nn.init.normal_(table.weight, std=0.1)
    effects = torch.randn(rows)
    frequencies = 1 / torch.arange(1.0, rows + 1)
    generator = torch.Generator().manual_seed(1000 * (seed - 1) + comm.rank)

    def draw_loss(size):
        ids = torch.multinomial(frequencies, CATEGORIES * size, True, generator=generator)
        ids = ids.view(size, CATEGORIES)
        return nn.functional.mse_loss(model(ids)[:, 0], effects[ids].sum(1) / 2)

    optimizer = torch.optim.AdamW(model.parameters(), 3e-3, fused=True)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, STEPS)
    with hpctrain.attach(model, optimizer, exchange, comm):
        sent_before = comm.ledger.bytes_sent_inter
        for _ in range(STEPS):
            draw_loss(32).backward()
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
    return draw_loss(5000).item(), comm.ledger.bytes_sent_inter - sent_before


def train(method, nodes, seed, settings, rows=3000):
    """Return the final loss on new samples, and the traffic. `settings` are arguments of `Topk`."""
    exchange = None if method == "dense" else Topk(**METHODS[method] | settings)
    program = partial(train_rank, exchange=exchange, rows=rows, seed=seed)
    results = run_threads(nodes, program, node_of=range(nodes), only_waits=True)
    losses, sent = zip(*results, strict=True)
    return {"loss": losses[0], "mb_between_nodes": sum(sent) / 1e6}


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--method", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--nodes", nargs="+", type=int, default=[4, 8, 16])
    parser.add_argument("--seed", nargs="+", type=int, default=[11, 12, 13])
    parser.add_argument(
        "--settings", type=json.loads, default={}, help="arguments of Topk, as JSON"
    )
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for nodes, seed, method in product(args.nodes, args.seed, args.method):
        case = {"method": method, "nodes": nodes, "seed": seed, "settings": args.settings}
        store_result(LOG, case | train(**case))


if __name__ == "__main__":
    main()
