"""A model that torch's `fully_shard` spreads over the ranks of a node, trained on several nodes.

Dense sums between the nodes beside one process with all samples, and the bytes that left the first
node, beside the formula. Start it with the same number of ranks on each of two nodes or more:

    python -m tests.cluster up --nodes 2
    python -m tests.cluster run -n 4 --per-node 2 -- python -m benchmarks.speed.fully_shard
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

import hpctrain
from hpctrain.exchange import Dense, ExchangeConfig, Topk
from hpctrain.transport import mpi

WIDTH, LAYERS, SAMPLES, STEPS = 512, 4, 8, 20
DENSITY = 0.01


def build(dtype: torch.dtype) -> nn.Sequential:
    torch.manual_seed(0)
    layers = [nn.Linear(WIDTH, WIDTH, bias=False, dtype=dtype) for _ in range(LAYERS)]
    return nn.Sequential(*(part for layer in layers for part in (layer, nn.Tanh())))


def spread(dtype: torch.dtype, mesh: Any) -> nn.Sequential:
    from torch.distributed.fsdp import fully_shard

    model = build(dtype)
    for layer in model:
        if isinstance(layer, nn.Linear):
            fully_shard(layer, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def train(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    mine: slice,
    dtype: torch.dtype,
    after_first: Callable[[], None] = lambda: None,
) -> None:
    random = torch.Generator().manual_seed(1)
    for step in range(STEPS + 1):
        inputs = torch.randn(SAMPLES, WIDTH, generator=random, dtype=torch.float64).to(dtype)[mine]
        optimizer.zero_grad()
        (model(inputs) - inputs.flip(1)).square().mean().backward()
        optimizer.step()
        if step == 0:
            after_first()


def left_the_node() -> int:
    """Bytes that its network interfaces have sent."""
    lines = Path("/proc/self/net/dev").read_text().splitlines()[2:]
    rows = [line.split(":") for line in lines]
    return sum(int(rest.split()[8]) for name, rest in rows if name.strip() != "lo")


def measured(exchange: ExchangeConfig, dtype: torch.dtype, mesh: Any) -> tuple[nn.Module, float]:
    """Collective. A trained model, and the bytes a step that left this node."""
    comm = mpi.start()
    model = spread(dtype, mesh)
    begun: list[int] = []

    def count() -> None:
        comm.barrier()
        begun.append(left_the_node())

    own = SAMPLES // comm.size
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    with hpctrain.attach(model, optimizer, exchange):
        train(model, optimizer, slice(own * comm.rank, own * (comm.rank + 1)), dtype, count)
        comm.barrier()
        return model, (left_the_node() - begun[0]) / STEPS


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--out", type=Path)
    out: Path | None = parser.parse_args().out
    comm = mpi.start()
    nodes = comm.topology.n_nodes
    mesh = hpctrain.node_mesh()
    found: dict[str, object] = {"ranks": comm.size, "nodes": nodes}
    parameters = LAYERS * WIDTH**2
    model, sent = measured(Dense(), torch.float64, mesh)
    alone = build(torch.float64)
    optimizer = torch.optim.SGD(alone.parameters(), lr=0.5)
    train(alone, optimizer, slice(0, SAMPLES), torch.float64)
    pairs = zip(model.parameters(), alone.parameters(), strict=True)
    found["difference"] = max(_apart(mine, theirs) for mine, theirs in pairs)
    found["dense"] = {"bytes": sent, "formula": 2 * (nodes - 1) / nodes * 8 * parameters}
    sparse = Topk(gives="gradient", density=DENSITY, algorithm="gather")
    _, sent = measured(sparse, torch.float32, mesh)
    entry = sparse.coding.entry_bytes()
    found["topk"] = {"bytes": sent, "formula": (nodes - 1) * entry * DENSITY * parameters}
    if comm.rank == 0:
        print(json.dumps(found, indent=1))
        if out is not None:
            out.write_text(json.dumps(found, indent=1) + "\n")


def _apart(mine: Tensor, theirs: Tensor) -> float:
    whole = mine.detach().full_tensor()  # type: ignore[attr-defined] # of a DTensor
    return float((whole - theirs.detach()).abs().max())


if __name__ == "__main__":
    main()
