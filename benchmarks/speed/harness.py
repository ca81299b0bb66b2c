"""Helpers that the speed benchmarks share: command line, result files and job control."""

from __future__ import annotations

import argparse
import json
import math
import statistics
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.machine import describe_machine
from hpctrain.builders.exchange import build_exchange
from hpctrain.builders.optimizer import build_optimizer

T_95 = {9: 2.262, 14: 2.145, 19: 2.093, 23: 2.069, 29: 2.045, 39: 2.023}
"""The two-sided 95 % quantile of Student's t, by degrees of freedom."""


def make_parser(doc: str | None) -> argparse.ArgumentParser:
    """Return an argument parser with `--out`, described by the first line of a docstring."""
    parser = argparse.ArgumentParser(description=(doc or "").partition("\n")[0])
    parser.add_argument("--out", type=Path, help="JSON file for the results")
    return parser


def write_results(out: Path | None, results: object, indent: int | None = 1) -> None:
    """Write the results as JSON to `out`, unless that is None."""
    if out:
        out.write_text(json.dumps(results, indent=indent) + "\n")


def parse_result(output: str, prefix: str = "RESULT ") -> Any:
    """Return the JSON value on the first line of a job's output that starts with `prefix`."""
    line = next(row for row in output.splitlines() if row.startswith(prefix))
    return json.loads(line.removeprefix(prefix))


def ratio_interval(ratios: list[float]) -> tuple[float, float, float]:
    """Return the geometric mean of paired ratios and its 95 % bounds (Student's t on logs)."""
    logs = [math.log(ratio) for ratio in ratios]
    mean = statistics.fmean(logs)
    near = min(T_95, key=lambda freedom: abs(freedom - (len(logs) - 1)))
    half = T_95[near] * statistics.stdev(logs) / math.sqrt(len(logs))
    return math.exp(mean), math.exp(mean - half), math.exp(mean + half)


def describe_setup() -> dict[str, Any]:
    """Return the commit and the machine, for a timing's result file."""
    from benchmarks.faults.harness.runner import describe_checkout

    return describe_checkout() | {"machine": describe_machine()}


def set_up_exchange(section: dict[str, Any], module: Any, comm: Any, rule: Any) -> tuple[Any, ...]:
    """Return a module's flat model, the exchange of an [exchange] section, and its optimizer.

    Collective. torch is imported only here, so that a benchmark's driver process stays small.
    """
    import torch
    from pydantic import TypeAdapter

    from hpctrain.exchange import ExchangeConfig
    from hpctrain.exchange.build_context import ExchangeContext
    from hpctrain.optimizer.base import NoOpOptimizer
    from hpctrain.params.flat import FlatModel
    from hpctrain.transport.dense_reducer import make_dense_reducer

    config = TypeAdapter(ExchangeConfig).validate_python(section)
    flat = FlatModel(module, config.comes_last)
    reducers = partial(
        make_dense_reducer, comm=comm, device=torch.device("cpu"), stall_check_s=60.0
    )
    exchange = build_exchange(config, ExchangeContext(flat, comm, reducers, rule))
    applied = exchange.gives == "update"
    return (
        flat,
        exchange,
        NoOpOptimizer() if applied else build_optimizer(rule, flat, exchange.shard),
    )


def python_module(name: str, *args: object) -> list[str]:
    """Return the command line that runs a module with this interpreter."""
    return [sys.executable, "-m", name, *map(str, args)]


def train_command(config: object, out: object, settings: Sequence[str] = ()) -> list[str]:
    """Return the command line of `hpctrain train`, with a `--set` for each setting."""
    overrides = [part for setting in settings for part in ("--set", setting)]
    return python_module("hpctrain", "train", config, *overrides, "--out", out)
