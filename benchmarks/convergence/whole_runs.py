"""Train a configuration to its end on simulated nodes, and store the result as a JSON line."""

from __future__ import annotations

import contextlib
import io
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.convergence.threaded_run import train_on_threads
from benchmarks.faults.harness.runner import describe_checkout
from hpctrain.config.loader import LoadedConfig, load_config
from hpctrain.runs.metrics.run_totals import read_time_and_bytes_totals
from tests.support.recorded import lines

ROOT = Path(__file__).resolve().parents[2]
NODES = 4
Result = dict[str, Any]
QUIET = ("evaluate={every_epochs=0.0, every_steps=1000000, batch=250}", "record.progress=none")
_CHECKOUT = describe_checkout()


def load_example(name: str, settings: Sequence[str], seed: int) -> LoadedConfig:
    """Load a file of configs/ or benchmarks/configs/ with changed keys.

    It evaluates only at the end of the run.
    """
    (path,) = (*ROOT.glob(f"configs/{name}.toml"), *ROOT.glob(f"benchmarks/configs/{name}.toml"))
    return load_config(path, [*settings, *QUIET, f"seed={seed}"])


def read_run(folder: Path) -> Result:
    """Return a run's final validation metrics, its traffic, and its [samples, batch size] pairs."""
    final = lines(folder, "eval")[-1]
    totals = read_time_and_bytes_totals(folder / "metrics.jsonl", final["step"])
    plan: list[list[int]] = []
    for decision in read_results(folder / "batch_plan.jsonl"):
        if not plan or plan[-1][1] != decision["batch_global"]:
            plan.append([decision["samples"], decision["batch_global"]])
    return {
        "loss": final["loss"],
        "accuracy": final.get("accuracy"),
        "steps": final["step"],
        "mb_between_nodes": totals["bytes_sent_inter"] / 1e6,
        "plan": plan,
    }


def train_to_end(loaded: LoadedConfig, nodes: int) -> Result:
    """Train with one thread for each node, and return `read_run`'s result with the CPU time."""
    with contextlib.redirect_stdout(io.StringIO()):
        return train_on_threads(
            loaded,
            nodes,
            times=None,
            make_stop=lambda trainer: trainer.ctx.run_manager.stop,
            read_results=read_run,
            node_of=range(nodes),
        )


def store_result(log: Path, result: Result) -> None:
    """Print a result, and append it to `log` with this checkout's commit."""
    rounded = json.loads(json.dumps(result), parse_float=lambda text: round(float(text), 5))
    line = json.dumps(rounded | _CHECKOUT)
    with log.open("a") as file:
        print(line, file=file)
    print(line, flush=True)


def read_results(log: Path) -> list[Result]:
    """Return the lines of a JSONL file; none if it does not exist."""
    if not log.exists():
        return []
    return [json.loads(line) for line in log.read_text().splitlines()]
