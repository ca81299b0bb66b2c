"""Train configs/gpt-many-nodes.toml as a DDP script with several methods, on 4 virtual nodes.

    python -m benchmarks.convergence.slow_links run dense ortholoco powersgd:4:10 diloco:8:0.7:0.5
    python -m benchmarks.convergence.slow_links run --rate 27mbit --until 1.85 ortholoco
    python -m benchmarks.convergence.slow_links table --until 1.85

The methods are `dense` (DDP), `alone` (100 steps without any exchange), `int4`, `ortholoco`,
`sparseloco`, `powersgd:RANK:WARMUP` (DDP's hook) and `diloco:PERIOD:OUTER_LR:MOMENTUM`; `+muon`
trains the hidden matrices with Muon. Each run is a line of results/slow_links.jsonl. Its seconds
and the bytes on rank 0's link leave out the validations. It needs root, and a quiet machine if a
rate is given.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
import tempfile
import time
from collections.abc import Iterable
from contextlib import ExitStack, nullcontext
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as powersgd
from torch.nn import functional

import hpctrain
from benchmarks.convergence.virtual_cluster import start_cluster
from benchmarks.speed.ddp_gpt import RESULTS, ROOT, GptTask, GptTraining, ddp_command, run_on_nodes
from hpctrain.exchange import Dense
from hpctrain.optimiser.muon import apply_muon_update
from hpctrain.sync import DiLoCo, Nesterov, OrthoLoCo, SparseLoCo
from tests.cluster.links import counters

CONFIG = ROOT / "configs/gpt-many-nodes.toml"
LOG = RESULTS / "slow_links.jsonl"
NODES, VALIDATE_EVERY, VALIDATE_FROM, STEPS_ALONE = 4, 40, 160, 100
OURS: dict[str, dict[str, Any]] = {
    "int4": {"exchange": Dense(wire_dtype="int4")},
    "ortholoco": {"sync": [OrthoLoCo()]},
    "sparseloco": {"sync": [SparseLoCo()]},
}


class Muon(torch.optim.AdamW):
    """AdamW, with hpctrain's Muon for the groups that say so. torch's needs a CPU with bfloat16."""

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        group = self.param_groups[0]
        for weight in group["params"]:
            buffer = self.state[weight].setdefault("muon", torch.zeros_like(weight))
            update = weight.grad.lerp(buffer.lerp_(weight.grad, 0.05), 0.95)
            size = group["lr"] * 0.2 * math.sqrt(max(weight.shape))
            beta = 1 - group["lr"] * group["weight_decay"]
            apply_muon_update(weight, update, beta=beta, alpha=-size)
            weight.grad = None
        super().step()


def build(task: GptTask, method: str) -> tuple[GptTraining, dict[str, Any]]:
    """Return a method's training objects, and its arguments for `track`. Collective."""
    name, *values = method.removesuffix("+muon").split(":")
    # With several buckets, Gloo mismatches the chained collectives of PowerSGD.
    ddp: dict[str, Any] = {"bucket_cap_mb": 1024} if name == "powersgd" else {}
    training = GptTraining(task, None if name == "alone" else ddp)
    if method.endswith("+muon"):
        decayed, plain = training.optimizer.param_groups
        tables = {m.weight for m in training.net.modules() if isinstance(m, torch.nn.Embedding)}
        parts = [[p for p in decayed["params"] if (p in tables) == is_table] for is_table in (0, 1)]
        groups = [*(decayed | {"params": part} for part in parts), plain]
        training.optimizer = Muon(groups)
        training.scheduler = torch.optim.lr_scheduler.LambdaLR(training.optimizer, task.lr_factor)
    if name == "powersgd":
        state = powersgd.PowerSGDState(None, *map(int, values))
        training.model.register_comm_hook(state, powersgd.powerSGD_hook)  # type: ignore[operator]
    if name == "diloco":
        outer = Nesterov(lr=float(values[1]), momentum=float(values[2]))
        return training, {"sync": [DiLoCo(every=int(values[0]), outer=outer)]}
    return training, OURS.get(name, {})


@torch.no_grad()
def validate(task: GptTask, net: torch.nn.Module) -> float:
    """Return the validation loss, of which each rank computes a share. Collective."""
    indices = np.arange(dist.get_rank(), len(task.data.test), dist.get_world_size())
    windows: Any = task.data.test.batch(indices, epoch=0)
    logits = torch.cat([net(part) for part in windows[0].split(25)])
    loss: Tensor = functional.cross_entropy(logits.flatten(0, 1), windows[1].flatten())
    dist.all_reduce(loss)
    return float(loss) / dist.get_world_size()


def read_meters() -> np.ndarray:
    """Return the time and the bytes that this node has sent, once all ranks are here."""
    dist.barrier()
    return np.array([time.monotonic(), counters(Path("/proc/net/dev").read_text())[0]])


def train(task: GptTask, method: str, until: float) -> dict[str, Any]:
    """Train until the end or a validation loss; return the curve of (step, seconds, loss)."""
    training, arguments = build(task, method)
    curve, used = [], np.zeros(2)
    last = STEPS_ALONE if method == "alone" else len(training.loader)
    with ExitStack() as stack:
        track = None
        if arguments:
            out = [tempfile.mkdtemp(dir=Path.cwd())]
            dist.broadcast_object_list(out)
            objects = training.objects | arguments | {"out": out[0]}
            track = stack.enter_context(
                hpctrain.track(training.model, training.optimizer, **objects)
            )
        began = read_meters()
        for step, batch in enumerate(training.loader, 1):
            training.step(*batch)
            if step == last or (step >= VALIDATE_FROM and step % VALIDATE_EVERY == 0):
                used += read_meters() - began
                with track.average() if track else nullcontext():
                    curve.append([step, round(used[0], 1), round(validate(task, training.net), 4)])
                if step == last or curve[-1][2] <= until:
                    break
                began = read_meters()
    n_params = sum(parameter.numel() for parameter in training.net.parameters())
    return {"method": method, "bytes": round(used[1] / n_params / step, 3), "curve": curve}


def reach(curve: list[list[float]], loss: float) -> tuple[float, float] | None:
    """Return the interpolated step and seconds at which a curve first reaches a loss."""
    for before, after in pairwise(curve):
        if after[2] <= loss < before[2]:
            share = (before[2] - loss) / (before[2] - after[2])
            step, seconds = (
                a + share * (b - a) for a, b in zip(before[:2], after[:2], strict=True)
            )
            return step, seconds
    return None


def format_table(runs: Iterable[dict[str, Any]], loss: float) -> str:
    """Return each run's steps and seconds to a loss, its last loss, and its bytes."""
    rows = []
    for run in runs:
        reached, (steps, seconds, last) = reach(run["curve"], loss), run["curve"][-1]
        target = "{:4.0f} steps {:4.0f} s".format(*reached) if reached else "not reached"
        rows.append(
            f"{run['rate']:8}{run['method']:24}{target:18} {last:.3f} after {steps} steps and "
            f"{seconds:.0f} s, {run['bytes']} bytes"
        )
    return "\n".join(rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("command", choices=["run", "table", "rank"])
    parser.add_argument("methods", nargs="*")
    parser.add_argument("--rate", default="none")
    parser.add_argument("--until", type=float, default=0.0, help="the target loss")
    args = parser.parse_intermixed_args()
    if args.command == "rank":
        dist.init_process_group("gloo")
        torch.set_flush_denormal(True)
        task = GptTask(CONFIG)
        for method in args.methods:
            line = json.dumps({"rate": args.rate} | train(task, method, args.until))
            with LOG.open("a") as log:
                log.write(f"{line}\n" * (dist.get_rank() == 0))
        dist.destroy_process_group()
        return
    if args.command == "run":
        with start_cluster(NODES, rate=args.rate, measure=args.rate != "none") as (cluster, folder):
            command = ddp_command(__spec__.name, "rank", *sys.argv[2:])
            run_on_nodes(cluster, ["env", "-C", str(folder), *command], NODES, 7200)
    print(format_table(map(json.loads, LOG.read_text().splitlines()), args.until))


if __name__ == "__main__":
    main()
