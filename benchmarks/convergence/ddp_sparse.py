"""Compares a DDP script with `track(..., sync=[Qsparse(...)])` with configs/gpt-sparse.toml.

The script is `benchmarks.speed.ddp_gpt`. It has the configuration's model, initial weights,
samples, optimizer, clipping, schedule and rule. Both run on 4 virtual nodes with one rank each, so
the benchmark needs root.

`loss` trains the script to the end on links without a rate limit, which changes no result. Its last
validation loss is stored beside that of the configured run in results/gpt_variants.jsonl.

`time` launches the script and `hpctrain train` alternately for short runs, and needs a quiet
machine. These runs read tinyshakespeare, because it loads quickly. A run's step time is the mean of
`step_s` in its metrics file after step 32. The last line is left out, because it may include the
final average of the replicas. The result is the median over the launches, with the range.

    python -m benchmarks.convergence.ddp_sparse loss
    python -m benchmarks.convergence.ddp_sparse time [--rate 27mbit] [--pairs 3] [--steps 128]
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

from benchmarks.convergence.gpt_variants import LOG, read_log
from benchmarks.convergence.virtual_cluster import start_cluster
from benchmarks.machine import describe_machine
from benchmarks.speed import ddp_gpt
from benchmarks.speed.ddp_gpt import SPARSE, ddp_command, run_on_nodes, summarize
from benchmarks.speed.harness import make_parser, parse_result, train_command
from hpctrain.config.loader import load_config

NODES = 4
WARMUP_STEPS = 32


def measure_loss() -> dict[str, Any]:
    """Train the script, and return its last validation loss beside the configured run's."""
    variant = {"study": "timed", "config": "gpt-sparse", "ranks": NODES, "set": []}
    configured = next(line for line in read_log(LOG) if variant.items() <= line.items())
    with start_cluster(NODES, rate="none", measure=False) as (cluster, folder):
        command = ddp_command(ddp_gpt.__name__, folder / "run", SPARSE)
        loss = parse_result(run_on_nodes(cluster, command, NODES, 3600))["loss"]
        steps = ddp_gpt.read_step_lines(folder / "run")[-1]["step"]
    last_step, _, last_loss = configured["curve"][-1]
    return {
        "script": {"steps": steps, "loss": round(loss, 4)},
        "configured": {"steps": last_step, "loss": last_loss},
        "loss_difference": round(loss - last_loss, 4),
    }


def read_step_ms(run: Path) -> float:
    """Return a run's mean milliseconds per step between the warm-up and the last metrics line."""
    lines = [line for line in ddp_gpt.read_step_lines(run)[:-1] if line["step"] >= WARMUP_STEPS]
    steps = [line["step"] for line in lines]
    spans = zip(lines[1:], steps, strict=False)
    seconds: float = sum(line["step_s"] * (line["step"] - before) for line, before in spans)
    return round(1e3 * seconds / int(steps[-1] - steps[0]), 2)


def measure_time(args: argparse.Namespace) -> dict[str, Any]:
    """Launch both systems alternately, and return their step times."""
    samples = args.steps * load_config(SPARSE).run.batch.batch_global
    settings = [f"train.samples={samples}", f"lr.warmup_samples={samples // 4}"]
    settings += ["evaluate.every_steps=99999", "data.limit_test=25", "checkpoint.at_end=false"]
    settings += ddp_gpt.SHAKESPEARE
    step_ms: dict[str, list[float]] = {"script": [], "configured": []}
    with start_cluster(NODES, rate=args.rate, measure=args.rate != "none") as (cluster, folder):
        for pair in range(args.pairs):
            for system in sorted(step_ms, reverse=pair % 2 == 1):
                run = folder / f"{system}-{pair}"
                script = ddp_command(ddp_gpt.__name__, run, SPARSE, *settings)
                command = script if system == "script" else train_command(SPARSE, run, settings)
                run_on_nodes(cluster, command, NODES, 600)
                step_ms[system].append(read_step_ms(run))
    ratios = [a / b for a, b in zip(step_ms["script"], step_ms["configured"], strict=True)]
    return {
        "rate": args.rate,
        "steps": args.steps,
        "step_ms": step_ms,
        "step_ms_median_min_max": {system: summarize(ms, 2) for system, ms in step_ms.items()},
        "ratio_median_min_max": summarize(ratios, 3),
    }


def main() -> None:
    """Run one of the two measurements, and store it."""
    parser = make_parser(__doc__)
    parser.add_argument("command", choices=["loss", "time"])
    parser.add_argument("--rate", default="27mbit")
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--steps", type=int, default=128)
    parser.set_defaults(out=ddp_gpt.RESULTS / "ddp_sparse.json")
    args = parser.parse_args()
    machine = describe_machine()
    result = measure_loss() if args.command == "loss" else measure_time(args)
    ddp_gpt.update_results(args.out, args.command, result | {"machine": machine})


if __name__ == "__main__":
    main()
