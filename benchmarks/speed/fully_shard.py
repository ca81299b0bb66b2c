"""Checks FSDP (`fully_shard`) within nodes, combined with hpctrain's exchange between nodes.

It compares dense training with a single process on all samples, and the bytes that the first node
sent with the formula. Start it with equally many ranks on each of two or more nodes:

    python -m tests.cluster up --nodes 2
    python -m tests.cluster run -n 4 --per-node 2 -- python -m benchmarks.speed.fully_shard
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

import hpctrain
from benchmarks.speed.harness import make_parser, write_results
from hpctrain.exchange import Dense, ExchangeConfig, Topk
from hpctrain.transport import mpi

WIDTH, LAYERS, SAMPLES, STEPS = 512, 4, 8, 20
DENSITY = 0.01


def build_model(dtype: torch.dtype) -> nn.Sequential:
    torch.manual_seed(0)
    layers = [nn.Linear(WIDTH, WIDTH, bias=False, dtype=dtype) for _ in range(LAYERS)]
    return nn.Sequential(*(part for layer in layers for part in (layer, nn.Tanh())))


def build_sharded_model(dtype: torch.dtype, mesh: Any) -> nn.Sequential:
    from torch.distributed.fsdp import fully_shard

    model = build_model(dtype)
    for layer in model:
        if isinstance(layer, nn.Linear):
            fully_shard(layer, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def train(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    rows: slice,
    dtype: torch.dtype,
    after_first: Callable[[], None] = lambda: None,
) -> None:
    generator = torch.Generator().manual_seed(1)
    for step in range(STEPS + 1):
        inputs = torch.randn(SAMPLES, WIDTH, generator=generator, dtype=torch.float64).to(dtype)[
            rows
        ]
        optimizer.zero_grad()
        (model(inputs) - inputs.flip(1)).square().mean().backward()
        optimizer.step()
        if step == 0:
            after_first()


def node_bytes_sent() -> int:
    """Return the bytes that this node's network interfaces have sent so far."""
    lines = Path("/proc/self/net/dev").read_text().splitlines()[2:]
    rows = [line.split(":") for line in lines]
    return sum(int(rest.split()[8]) for name, rest in rows if name.strip() != "lo")


def train_and_count_bytes(
    exchange: ExchangeConfig, dtype: torch.dtype, mesh: Any
) -> tuple[nn.Module, float]:
    """Train a sharded model; return it and the bytes that this node sent per step. Collective."""
    comm = mpi.start()
    model = build_sharded_model(dtype, mesh)
    baseline: list[int] = []

    def count() -> None:
        comm.barrier()
        baseline.append(node_bytes_sent())

    per_rank = SAMPLES // comm.size
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    with hpctrain.attach(model, optimizer, exchange):
        train(
            model, optimizer, slice(per_rank * comm.rank, per_rank * (comm.rank + 1)), dtype, count
        )
        comm.barrier()
        return model, (node_bytes_sent() - baseline[0]) / STEPS


def main() -> None:
    out = make_parser(__doc__).parse_args().out
    comm = mpi.start()
    nodes = comm.topology.n_nodes
    mesh = hpctrain.node_mesh()
    result: dict[str, object] = {"ranks": comm.size, "nodes": nodes}
    parameters = LAYERS * WIDTH**2
    model, sent = train_and_count_bytes(Dense(), torch.float64, mesh)
    single = build_model(torch.float64)
    optimizer = torch.optim.SGD(single.parameters(), lr=0.5)
    train(single, optimizer, slice(0, SAMPLES), torch.float64)
    pairs = zip(model.parameters(), single.parameters(), strict=True)
    result["difference"] = max(_max_difference(sharded, reference) for sharded, reference in pairs)
    result["dense"] = {"bytes": sent, "formula": 2 * (nodes - 1) / nodes * 8 * parameters}
    sparse = Topk(gives="gradient", density=DENSITY, algorithm="gather")
    _, sent = train_and_count_bytes(sparse, torch.float32, mesh)
    entry = sparse.coding.bytes_per_element()
    result["topk"] = {"bytes": sent, "formula": (nodes - 1) * entry * DENSITY * parameters}
    if comm.rank == 0:
        print(json.dumps(result, indent=1))
        write_results(out, result)


def _max_difference(sharded: Tensor, reference: Tensor) -> float:
    full = sharded.detach().full_tensor()  # type: ignore[attr-defined] # of a DTensor
    return float((full - reference.detach()).abs().max())


if __name__ == "__main__":
    main()
