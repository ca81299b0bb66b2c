"""Compares the step time of 4 bits under DDP's hook with `attach` and with DDP's float16 hook.

The GPT of configs/gpt-dense.toml trains with AdamW on 4 virtual nodes with one rank each, so the
benchmark needs root, and a quiet machine. All systems take turns in one job, in an order that
rotates from round to round. In each turn a system builds a new model, calls `track`, makes three
steps of warm-up, and is then timed between two barriers. A first round of one step is not counted.
The results are medians over the rounds with their ranges; a ratio is taken within each round.

With 4 MiB the exchange has one bucket for this model, so nothing travels during the backward pass.
"Small" buckets have 0.5 MiB. The text is tinyshakespeare, because it loads quickly.

    python -m benchmarks.speed.ddp_hook [--rate 27mbit] [--rounds 4] [--steps 6] [--out FILE.json]
"""

from __future__ import annotations

import argparse
import time
from itertools import islice
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

import hpctrain
from benchmarks.convergence.virtual_cluster import start_cluster
from benchmarks.machine import describe_machine
from benchmarks.speed import ddp_gpt
from benchmarks.speed.ddp_gpt import GptTask, GptTraining, summarize
from benchmarks.speed.harness import make_parser, parse_result, write_results
from hpctrain.exchange import Dense

NODES = 4
WARMUP_STEPS = 3
SMALL_MIB = 0.5
INT4 = Dense(wire_dtype="int4", bucket_mib=4.0)
INT4_SMALL = Dense(wire_dtype="int4", bucket_mib=SMALL_MIB)
SYSTEMS: dict[str, tuple[dict[str, Any] | None, Dense | None]] = {
    "int4 hook": ({}, INT4),
    "int4 attach": (None, INT4),
    "float16 hook": ({}, None),
    "int4 hook, small DDP buckets": ({"bucket_cap_mb": SMALL_MIB}, INT4),
    "int4 hook, all buckets small": ({"bucket_cap_mb": SMALL_MIB}, INT4_SMALL),
    "int4 attach, small buckets": (None, INT4_SMALL),
}
"""Each system's options for DDP (None without DDP), and its exchange (None for DDP's own hook)."""
RATIOS = [
    ("int4 hook", "int4 attach"),
    ("int4 hook", "float16 hook"),
    ("int4 hook, small DDP buckets", "int4 attach"),
    ("int4 hook, small DDP buckets", "float16 hook"),
    ("int4 hook, all buckets small", "int4 attach, small buckets"),
    ("int4 hook, all buckets small", "float16 hook"),
]


def time_turn(task: GptTask, system: str, out: Path, warmup: int, steps: int) -> float:
    """Train a new model under one system, and return its milliseconds per step. Collective."""
    ddp, exchange = SYSTEMS[system]
    # All ranks build the same weights, so DDP need not send them over the slow links.
    training = GptTraining(task, None if ddp is None else ddp | {"init_sync": False})
    model, optimizer = training.model, training.optimizer
    track: Any
    if isinstance(model, DistributedDataParallel):
        if exchange is None:
            model.register_comm_hook(None, fp16_compress_hook)
        track = hpctrain.track(model, optimizer, exchange=exchange, out=out, **training.objects)
    else:
        track = hpctrain.attach(model, optimizer, exchange)
        track.track(out=out, **training.objects)
    began = seconds = 0.0
    with track:
        for step, (inputs, targets) in enumerate(islice(training.loader, warmup + steps)):
            if step == warmup:
                dist.barrier()
                began = time.perf_counter()
            track.record(loss=training.step(inputs, targets))
        dist.barrier()
        seconds = time.perf_counter() - began
    return round(1e3 * seconds / steps, 1)


def run_job(args: argparse.Namespace) -> None:
    """Let all systems take turns on this rank, and report their step times."""
    dist.init_process_group("gloo")
    task, names = GptTask(ddp_gpt.DENSE, [*ddp_gpt.SHAKESPEARE, "train.samples=1600"]), [*SYSTEMS]
    for number, system in enumerate(names[:3]):
        time_turn(task, system, args.job / f"first-{number}", 0, 1)
    step_ms: dict[str, list[float]] = {system: [] for system in names}
    for round_ in range(args.rounds):
        for turn in range(len(names)):
            system, out = names[(round_ + turn) % len(names)], args.job / f"{round_}-{turn}"
            step_ms[system].append(time_turn(task, system, out, WARMUP_STEPS, args.steps))
    parameters = sum(p.numel() for p in task.build_model().parameters())
    ddp_gpt.report({"parameters": parameters, "step_ms": step_ms})
    dist.destroy_process_group()


def main() -> None:
    """Start the job on the virtual cluster, and print and store its step times."""
    parser = make_parser(__doc__)
    parser.add_argument("--rate", default="27mbit")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--steps", type=int, default=6)
    parser.add_argument("--job", type=Path, help=argparse.SUPPRESS)
    parser.set_defaults(out=ddp_gpt.RESULTS / "ddp_hook.json")
    args = parser.parse_args()
    if args.job:
        return run_job(args)
    record: dict[str, Any] = {"machine": describe_machine(), "nodes": NODES, "rate": args.rate}
    with start_cluster(NODES, rate=args.rate, measure=args.rate != "none") as (cluster, folder):
        options = ["--job", folder, "--rounds", args.rounds, "--steps", args.steps]
        command = ddp_gpt.ddp_command("benchmarks.speed.ddp_hook", *options)
        record |= parse_result(ddp_gpt.run_on_nodes(cluster, command, NODES, 1800))
    step_ms = record["step_ms"]
    record["steps_per_turn"] = args.steps
    record["step_ms_median_min_max"] = {name: summarize(ms, 1) for name, ms in step_ms.items()}
    record["ratio_median_min_max"] = {
        f"{a} / {b}": summarize([x / y for x, y in zip(step_ms[a], step_ms[b], strict=True)], 3)
        for a, b in RATIOS
    }
    for key in ("step_ms_median_min_max", "ratio_median_min_max"):
        for name, (median, low, high) in record[key].items():
            print(f"{name:60} {median:8g}  ({low:g} to {high:g})")
    return write_results(args.out, record)


if __name__ == "__main__":
    main()
