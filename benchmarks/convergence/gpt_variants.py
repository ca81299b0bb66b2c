"""Train variants of the configurations gpt-*.toml, and tabulate their validation losses.

    BENCH="python -m benchmarks.convergence.gpt_variants"
    $BENCH train --study search --ranks 4 exchange.kind=none 'sync=[{kind="average", every=8}]'
    $BENCH train --study timed --config gpt-sparse --rate 270mbit/27mbit
    $BENCH table [--study search] [--loss 1.69]

A variant is a configuration with overrides, as for `hpctrain train --set`. Each rank is on a node
of its own. By default the ranks are threads of one process, which compute the same as under MPI;
a batch size policy then decides by the step time that `--step-time` gives. With `--rate` the run is
started with mpirun on the virtual cluster (needs root), and its seconds are recorded, without
evaluations. Every finished run is one line of results/gpt_variants.jsonl, and is not repeated.

Settings are searched on tinyshakespeare, with 1,000 steps and one seed (`--study search`). The
other studies but `replicas` use the novels, so they test settings on data that did not choose them.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.convergence.threaded_run import train_on_threads
from benchmarks.convergence.virtual_cluster import start_cluster
from benchmarks.machine import describe_machine
from hpctrain.batch import StepTimes
from hpctrain.config.example_configs import list_example_configs
from hpctrain.config.loader import load_config

Line = dict[str, Any]

ROOT = Path(__file__).resolve().parents[2]
LOG = ROOT / "benchmarks" / "results" / "gpt_variants.jsonl"
QUIET = ["checkpoint.at_end=false", "record.progress=none", "evaluate.every_steps=250"]
ON_SHAKESPEARE = ["data.train=text/tinyshakespeare.txt", 'data.test=""', "train.samples=16000"]
BY_SAMPLES = ["evaluate.every_steps=10000", "evaluate.every_epochs=0.0025"]
"""Evaluates about every 2,000 samples, whatever the batch size."""
STUDIES = {
    "search": ON_SHAKESPEARE,
    "replicas": ON_SHAKESPEARE,
    "transfer": [],
    "batch": BY_SAMPLES,
    "groups": ["train.samples=16000", "exchange.kind=none"],
    "timed": BY_SAMPLES,
}
"""The overrides that all runs of a study share."""
OPTIONS = ("config", "step_time", "rate")
"""The options that belong to a variant if they are given."""


def reached_at(curve: Sequence[Sequence[float]], loss: float) -> float | None:
    """Return the interpolated step at which a loss is reached and held at the next evaluation.

    Args:
        curve: The (step, loss, ...) of each evaluation.
        loss: The loss to reach.
    """
    for number, (step, lower, *_) in enumerate(curve):
        if any(point[1] > loss for point in curve[number : number + 2]):
            continue
        if number == 0:
            return float(step)
        earlier, higher = curve[number - 1][:2]
        return float(earlier + (step - earlier) * (higher - loss) / (higher - lower))
    return None


def read_log(path: Path) -> list[Line]:
    """Return the lines of a JSON Lines file, or none if it does not exist."""
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def read_run(folder: Path) -> Line:
    """Return a run's evaluations as [step, samples, loss], their times, and its batch sizes.

    With the policy `goodput` it also returns the last step time that the policy fitted.
    """
    lines = read_log(folder / "metrics.jsonl")
    start_s = next(line["time_s"] for line in lines if line["kind"] == "step")
    curve, seconds = [], []
    for line in lines:
        if line["kind"] == "eval" and line["step"] and line["loss"] is not None:
            start_s += line["eval_s"]
            curve.append([line["step"], line["samples"], round(line["loss"], 4)])
            seconds.append(round(line["time_s"] - start_s, 1))
    result: Line = {"curve": curve, "curve_s": seconds}
    batches: list[list[int]] = []
    for line in read_log(folder / "batch_plan.jsonl"):
        if "fixed_s" in line:
            result["fitted_step_time"] = [line["fixed_s"], line["per_sample_s"]]
        if not batches or batches[-1][1] != line["batch_global"]:
            batches.append([line["samples"], line["batch_global"]])
    return result | {"batches": batches}


def train_on_cluster(variant: Line, config: Path, overrides: list[str]) -> Line:
    """Train with mpirun on virtual nodes, and return the results with the bytes of one link."""
    # A rate such as "270mbit/27mbit" means two switches, with the second rate between them.
    link, _, uplink = variant["rate"].partition("/")
    switches = {"switches": 2, "uplink": uplink} if uplink else {}
    with start_cluster(variant["ranks"], rate=link, **switches) as (cluster, folder):
        argv = [sys.executable, "-m", "hpctrain", "train", str(config), "--out", f"{folder}/run"]
        argv += [word for override in overrides for word in ("--set", override)]
        process = cluster.start(
            cluster.mpirun(argv, variant["ranks"], 1),
            extra={"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        output = process.communicate()[0]
        if process.returncode:
            raise RuntimeError(f"the run ended with code {process.returncode}:\n{output[-4000:]}")
        sent = cluster.link_bytes()["node1"][0]
        return read_run(folder / "run") | {"diverged": False, "link_bytes": sent}


def train_variant(variant: Line, log: Path) -> Line:
    """Train one variant and append it to the log, unless it is there; return its line."""
    for line in read_log(log):
        if all(line.get(key) == variant.get(key) for key in (*variant, *OPTIONS)):
            return line
    config = list_example_configs()[variant.get("config", "gpt-dense")]
    overrides, ranks = QUIET + STUDIES[variant["study"]] + variant["set"], variant["ranks"]
    if "rate" in variant:
        result = train_on_cluster(variant, config, overrides)
    else:
        times = StepTimes(*variant["step_time"]) if "step_time" in variant else None
        result = train_on_threads(
            load_config(config, overrides),
            ranks,
            times,
            lambda trainer: trainer.ctx.run_manager.stop,
            read_run,
            range(ranks),
        )
        del result["curve_s"]  # threads take turns
    line = variant | result | {"machine": describe_machine()}
    with log.open("a") as file:
        file.write(json.dumps(line) + "\n")
    return line


def seconds_to_loss(line: Line, loss: float) -> float | None:
    """Return the seconds to a loss, measured or else from `step_time`; None if there are none."""
    seconds = line.get("curve_s")
    if "step_time" in line:
        fixed_s, per_sample_s = line["step_time"]
        seconds = [fixed_s * step + per_sample_s * samples for step, samples, _ in line["curve"]]
    if not seconds:
        return None
    return reached_at(
        [(s, point[2]) for s, point in zip(seconds, line["curve"], strict=True)], loss
    )


def format_row(line: Line, loss: float) -> str:
    """Format a run as a row of the Markdown table."""
    steps, _, last = line["curve"][-1] if line["curve"] else ("", "", "")
    options = [f"{key}={line[key]}" for key in OPTIONS if key in line]
    seconds = seconds_to_loss(line, loss)
    cells = [line["study"], line["ranks"], " ".join(options + line["set"]), steps]
    cells += ["diverged" if line["diverged"] else last, f"{seconds:.0f}" if seconds else ""]
    return f"| {' | '.join(map(str, cells))} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("command", choices=["train", "table"])
    parser.add_argument("overrides", nargs="*", metavar="KEY=VALUE")
    parser.add_argument("--study", choices=list(STUDIES))
    parser.add_argument("--config", help="the name of an example; by default gpt-dense")
    parser.add_argument("--ranks", type=int, default=4)
    where = parser.add_mutually_exclusive_group()
    where.add_argument("--step-time", nargs=2, type=float, metavar=("FIXED_S", "PER_SAMPLE_S"))
    where.add_argument("--rate", help='"270mbit", or "270mbit/27mbit" with two switches')
    parser.add_argument("--loss", type=float, default=1.69, help="the target of the table")
    parser.add_argument("--log", type=Path, default=LOG)
    args = parser.parse_intermixed_args()
    if args.command == "table":
        lines = [line for line in read_log(args.log) if args.study in (None, line["study"])]
    elif args.study:
        variant = {"study": args.study, "ranks": args.ranks, "set": args.overrides}
        variant |= {key: getattr(args, key) for key in OPTIONS if getattr(args, key)}
        lines = [train_variant(variant, args.log)]
    else:
        parser.error("train needs --study")
    print(f"| study | ranks | variant | steps | final loss | seconds to {args.loss} |")
    print("|---" * 6 + "|")
    print("\n".join(format_row(line, args.loss) for line in lines))


if __name__ == "__main__":
    main()
