"""Train configs/gpt-many-nodes.toml as a DDP script with several methods, on 4 virtual nodes.

    python -m benchmarks.convergence.slow_links train --lr 0.004 --seed 0 dense powersgd:8:10
    python -m benchmarks.convergence.slow_links time --rate 270mbit alone dense ortholoco

The methods are `dense` (DDP), `alone` (no exchange), `float16` and `powersgd:RANK:WARMUP` (DDP's
hooks), `int4`, `ortholoco`, and `slowmo` and `diloco:PERIOD:OUTER_LR:MOMENTUM` in 4 bits. `+muon`
trains the hidden matrices with Muon.

`train` records a whole run's losses, and the bytes on the nodes' links without the validations.
`time` times steps and rounds at one link rate, with the methods taking turns, and needs a quiet
machine. Both need root. `slow_links_report` combines their results.
"""

from __future__ import annotations

import argparse
import math
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as powersgd
from torch.nn import functional

import hpctrain
from benchmarks.convergence.virtual_cluster import start_cluster
from benchmarks.faults.harness.results_file import append_result
from benchmarks.faults.harness.runner import describe_checkout
from benchmarks.speed.ddp_gpt import RESULTS, ROOT, GptTask, GptTraining, ddp_command, run_on_nodes
from hpctrain.exchange import Dense
from hpctrain.optimizer.muon import apply_muon_update
from hpctrain.sync import Average, DiLoCo, Nesterov, OrthoLoCo, SlowMo
from hpctrain.sync.rule import PeriodicRule
from hpctrain.sync.rule_chain import NamedSyncRule
from tests.cluster.links import counters

CONFIG = ROOT / "configs/gpt-many-nodes.toml"
NODES = 4
VALIDATE_FROM, VALIDATE_EVERY = 270, 45
TIMED_PERIOD = 3
"""The period of every rule while it is timed, so that even SlowMo has several rounds in a turn."""
TIMED_STEPS = 4 * TIMED_PERIOD
SLOWEST_RATE = "27mbit"
OURS: dict[str, dict[str, Any]] = {
    "int4": {"exchange": Dense(wire_dtype="int4")},
    "ortholoco": {"sync": [OrthoLoCo()]},
    # The rule of configs/shakespeare-slow-links.toml.
    "slowmo": {"sync": [Average(every=32, wire_dtype="int4", outer=SlowMo(momentum=0.6))]},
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
    ddp["init_sync"] = False  # the ranks have equal weights, and the broadcast would take seconds
    training = GptTraining(task, None if name == "alone" else ddp)
    if method.endswith("+muon"):
        decayed, plain = training.optimizer.param_groups
        tables = {m.weight for m in training.net.modules() if isinstance(m, torch.nn.Embedding)}
        parts = [[p for p in decayed["params"] if (p in tables) == is_table] for is_table in (0, 1)]
        groups = [*(decayed | {"params": part} for part in parts), plain]
        training.optimizer = Muon(groups)
        training.scheduler = torch.optim.lr_scheduler.LambdaLR(training.optimizer, task.lr_factor)
    model: Any = training.model
    if name == "float16":
        model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    if name == "powersgd":
        state = powersgd.PowerSGDState(None, *map(int, values))
        model.register_comm_hook(state, powersgd.powerSGD_hook)
    if name == "diloco":
        outer = Nesterov(lr=float(values[1]), momentum=float(values[2]))
        return training, {"sync": [DiLoCo(every=int(values[0]), outer=outer, wire_dtype="int4")]}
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


@dataclass
class Script:
    """A training script that is ready for its first step."""

    training: GptTraining
    track: Any
    """The result of `hpctrain.track`, or None for PyTorch's own methods."""
    has_rounds: bool
    batches: Iterator[Any]

    def time_steps(self, count: int) -> float:
        """Train on the next batches, and return the seconds that this takes. Collective."""
        dist.barrier()
        began = time.monotonic()
        for _ in range(count):
            self.training.step(*next(self.batches))
        dist.barrier()
        return time.monotonic() - began


@contextmanager
def start_script(task: GptTask, method: str) -> Iterator[Script]:
    """Set up a method's training. Collective."""
    training, arguments = build(task, method)
    tracking: Any = nullcontext()
    if arguments:
        out = [tempfile.mkdtemp(dir=Path.cwd())]
        dist.broadcast_object_list(out)
        objects = training.objects | arguments | {"out": out[0], "ignore_warnings": ["data"]}
        tracking = hpctrain.track(training.model, training.optimizer, **objects)
    with tracking as track:
        yield Script(training, track, "sync" in arguments, iter(training.loader))


def count_rounds() -> Any:
    """Return a context manager that yields a mock, whose `call_count` is the number of rounds."""
    original = NamedSyncRule.run_round
    return patch.object(NamedSyncRule, "run_round", autospec=True, side_effect=original)


def read_bytes_sent() -> int:
    """Return the bytes that this node has sent, once all ranks are here."""
    dist.barrier()
    return counters(Path("/proc/net/dev").read_text())[0]


def train(task: GptTask, method: str) -> dict[str, Any]:
    """Return a run's bytes per node, parameter and step, and its curve of (step, rounds, loss)."""
    curve = []
    sent = torch.zeros((), dtype=torch.int64)
    with start_script(task, method) as script, count_rounds() as rounds:
        training = script.training
        before = read_bytes_sent()
        for step, batch in enumerate(script.batches, 1):
            training.step(*batch)
            if step < VALIDATE_FROM or step % VALIDATE_EVERY:
                continue
            sent += read_bytes_sent() - before
            with script.track.average() if script.track else nullcontext():
                loss = validate(task, training.net)
            curve.append([step, rounds.call_count, round(loss, 4)])
            before = read_bytes_sent()
    dist.all_reduce(sent)
    n_params = sum(parameter.numel() for parameter in training.net.parameters())
    return {"bytes": round(int(sent) / NODES / n_params / step, 3), "curve": curve}


def use_timed_period() -> Any:
    """Return a context manager in which every rule has a round after `TIMED_PERIOD` steps."""
    return patch.object(PeriodicRule, "due", lambda rule, at: at.step % TIMED_PERIOD == 0)


def warm_up(script: Script, method: str) -> None:
    """Take a script's first steps and its first round, which allocate buffers. Collective."""
    # PowerSGD's uncompressed steps are not timed: the report counts them as dense steps.
    uncompressed = int(method.split(":")[2]) if method.startswith("powersgd") else 0
    with use_timed_period():
        script.time_steps(uncompressed + TIMED_PERIOD)


def time_script(script: Script, steps: int) -> dict[str, float]:
    """Return the seconds of a script's step, and those that one of its rounds adds. Collective."""
    if not script.has_rounds:
        return {"step_s": script.time_steps(steps) / steps, "round_s": 0.0}
    with use_timed_period(), count_rounds() as rounds:
        with_rounds_s = script.time_steps(steps)
    with patch.object(PeriodicRule, "due", lambda rule, at: False):
        without_s = script.time_steps(steps)
    return {"step_s": without_s / steps, "round_s": (with_rounds_s - without_s) / rounds.call_count}


def time_in_turns(task: GptTask, methods: Sequence[str], turns: int, rate: str) -> dict[str, Any]:
    """Return each method's times in every turn. Collective."""
    times: dict[str, dict[str, list[float]]] = {method: {} for method in methods}
    # A process has only one `track` at a time, so only PyTorch's own methods can stay set up.
    kept: dict[str, Script] = {}
    for _ in range(turns):
        for method in methods:
            # Steps that mostly wait for the link are long, and hardly vary.
            mostly_waits = rate == SLOWEST_RATE and method.startswith(("dense", "float16"))
            steps = 2 if mostly_waits else TIMED_STEPS
            if method in kept:
                turn = time_script(kept[method], steps)
            else:
                with start_script(task, method) as script:
                    warm_up(script, method)
                    turn = time_script(script, steps)
                if script.track is None:
                    kept[method] = script
            for name, seconds in turn.items():
                times[method].setdefault(name, []).append(round(seconds, 4))
    return times


def run_rank(args: argparse.Namespace) -> None:
    """Train or time on one node, and let rank 0 store the results."""
    dist.init_process_group("gloo")
    torch.set_flush_denormal(True)
    task = GptTask(CONFIG, [f"lr.base={args.lr}", f"seed={args.seed}"])
    checkout = describe_checkout()

    def store(name: str, result: dict[str, Any]) -> None:
        if dist.get_rank() == 0:
            append_result(RESULTS / name, result | checkout)

    if args.command == "time":
        times = time_in_turns(task, args.methods, args.turns, args.rate)
        n_params = sum(parameter.numel() for parameter in task.build_model().parameters())
        store("slow_links_times.jsonl", {"rate": args.rate, "parameters": n_params, "times": times})
    else:
        for method in args.methods:
            settings = {"method": method, "lr": args.lr, "seed": args.seed}
            store("slow_links.jsonl", settings | train(task, method))
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("command", choices=["train", "time"])
    parser.add_argument("methods", nargs="+")
    parser.add_argument("--lr", type=float, default=0.008)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--rate", default=SLOWEST_RATE, help="the link rate for `time`")
    parser.add_argument("--is-rank", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_intermixed_args()
    if args.is_rank:
        run_rank(args)
        return
    rate = args.rate if args.command == "time" else "none"
    with start_cluster(NODES, rate=rate, measure=rate != "none") as (cluster, folder):
        command = ddp_command(__spec__.name, "--is-rank", *sys.argv[1:])
        print(run_on_nodes(cluster, ["env", "-C", str(folder), *command], NODES, 7200))


if __name__ == "__main__":
    main()
