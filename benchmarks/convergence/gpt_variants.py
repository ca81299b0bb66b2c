"""Train variants of configs/gpt-dense.toml, and tabulate their final validation losses.

    BENCH="python -m benchmarks.convergence.gpt_variants"
    $BENCH train --study search --ranks 4 exchange.kind=none 'sync=[{kind="average", every=8}]'
    $BENCH table [--study search]

A variant is a list of overrides, as for `hpctrain train --set`. Its ranks are threads of one
process, each on a node of its own, and compute the same as under MPI. Every finished run is one
line of results/gpt_variants.jsonl, and a run that is in the log is not repeated.

Settings are searched on tinyshakespeare, with 1,000 steps and one seed (`--study search`). The
other studies keep the data of the configuration, so they test settings on data that did not choose
them. `time_to_target.py` compares the winners with several seeds, and times them.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

from benchmarks.convergence.threaded_run import train_on_threads
from benchmarks.machine import describe_machine
from hpctrain.config.loader import load_config

ROOT = Path(__file__).resolve().parents[2]
LOG = ROOT / "benchmarks" / "results" / "gpt_variants.jsonl"
ON_SHAKESPEARE = ["data.train=text/tinyshakespeare.txt", 'data.test=""', "train.samples=16000"]
STUDIES = {
    "search": ON_SHAKESPEARE,
    "replicas": ON_SHAKESPEARE,
    "transfer": [],
    "batch": [],
    "groups": [],
}
"""The overrides that all runs of a study share."""


def read_log(path: Path) -> list[dict[str, Any]]:
    """Return the finished runs, oldest first."""
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def read_curve(folder: Path) -> dict[str, Any]:
    """Return a run's evaluations as [step, samples, validation loss]."""
    lines = [line for line in read_log(folder / "metrics.jsonl") if line["kind"] == "eval"]
    points = [line for line in lines if line["step"] and line["loss"] is not None]
    return {"curve": [[x["step"], x["samples"], round(x["loss"], 4)] for x in points]}


def train_variant(study: str, ranks: int, overrides: list[str], log: Path) -> dict[str, Any]:
    """Train one variant and append it to the log, unless it is there; return its line."""
    variant = {"study": study, "ranks": ranks, "set": overrides}
    for line in read_log(log):
        if variant.items() <= line.items():
            return line
    quiet = ["checkpoint.at_end=false", "record.progress=none", "evaluate.every_steps=250"]
    loaded = load_config(ROOT / "configs" / "gpt-dense.toml", quiet + STUDIES[study] + overrides)
    result = train_on_threads(
        loaded, ranks, None, lambda trainer: trainer.ctx.run_manager.stop, read_curve, range(ranks)
    )
    line = variant | result | {"machine": describe_machine()}
    with log.open("a") as file:
        file.write(json.dumps(line) + "\n")
    return line


def format_row(line: dict[str, Any]) -> str:
    """Format a run as a row of the Markdown table."""
    steps, _, loss = line["curve"][-1] if line["curve"] else ("", "", "")
    cells = [line["study"], line["ranks"], " ".join(line["set"]), steps]
    return f"| {' | '.join(map(str, cells))} | {'diverged' if line['diverged'] else loss} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("command", choices=["train", "table"])
    parser.add_argument("overrides", nargs="*", metavar="KEY=VALUE")
    parser.add_argument("--study", choices=list(STUDIES))
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--log", type=Path, default=LOG)
    args = parser.parse_intermixed_args()
    if args.command == "table":
        lines = [line for line in read_log(args.log) if args.study in (None, line["study"])]
    elif args.study:
        lines = [train_variant(args.study, args.ranks, args.overrides, args.log)]
    else:
        parser.error("train needs --study")
    print("| study | ranks | overrides | steps | final loss |\n|---|---|---|---|---|")
    print("\n".join(map(format_row, lines)))


if __name__ == "__main__":
    main()
