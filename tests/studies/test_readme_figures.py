"""The tables and the chart on slow networks match the stored results, all with one optimizer."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys

import pytest

from benchmarks.convergence.peers.job import Job
from benchmarks.convergence.peers.slow_links_chart import LABELS, RATES, times_to_loss
from benchmarks.convergence.peers.tasks import SYSTEMS
from benchmarks.speed import node_scaling
from hpctrain.config.loader import load_config, load_config_from_dict
from tests.cluster.cluster import ROOT

COLUMNS = (
    "hpctrain SparseLoCo, every 4",
    "hpctrain dense int4, buckets of 1 MiB",
    "torchft DiLoCo, every 4",
    "DDP float16, buckets of 1 MiB",
    "DDP PowerSGD-4, dense for 200 steps",
)
PAGE = ROOT / "docs/benchmarks/slow-networks.md"


def test_the_benchmark_trains_what_gpt_sparse_configures():
    job = Job("gpt-small", COLUMNS[0], lr=0.008, seed=0, ranks=4)
    measured = load_config_from_dict(job.build_config()).run
    example = load_config(ROOT / "configs/gpt-sparse.toml").run
    for section in ("model", "optimiser", "lr", "batch", "sync"):
        assert getattr(measured, section) == getattr(example, section)


@pytest.fixture(scope="module")
def times():
    """Each system's times by link, as the documented command prints them."""
    page = PAGE.read_text()
    (command,) = re.findall(
        r"^python (-m benchmarks.convergence.time_to_target compare .*gpt-small .*)", page, re.M
    )
    printed = subprocess.check_output([sys.executable, *shlex.split(command)], cwd=ROOT, text=True)
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in printed.splitlines()]
    return {row[0]: [cell.split(" s")[0] for cell in row[6::2]] for row in rows if row}


def test_the_readme_quotes_the_bytes_steps_and_losses_of_the_page():
    pattern = r"^\| ([^|]+) \| ([\d.]+) \| ([\d.]+) \| ([+\d.]+) \|$"
    quoted = re.findall(pattern, (ROOT / "README.md").read_text(), re.M)
    without_intervals = re.sub(r" \([\d.]+ to [\d.]+\)", "", PAGE.read_text())
    assert quoted
    for name, sent, steps, loss in quoted:
        assert f"| {name} | {steps} | {loss} | {sent} |" in without_intervals


def test_the_times_are_those_that_the_documented_command_prints(times):
    assert not any("optimiser" in SYSTEMS[name].tables for name in (*COLUMNS, *LABELS))
    page = PAGE.read_text()
    for name in COLUMNS:
        assert all(f"| {cell} s (" in page for cell in times[name][: len(RATES)])


def test_the_chart_shows_the_times_that_the_documented_command_prints(times):
    printed = [times[name][link] for link in range(len(RATES)) for name in reversed(LABELS)]
    computed = times_to_loss(ROOT / "benchmarks/results")
    assert [f"{computed[r][name]:,.0f}" for r in RATES for name in reversed(LABELS)] == printed
    chart = (ROOT / "docs/figures/slow_links.svg").read_text()
    assert re.findall(r">([\d,]+) s</text>", chart) == printed


def test_the_scaling_table_is_that_of_the_stored_results():
    stored = json.loads((ROOT / "benchmarks/results/node_scaling.json").read_text())["methods"]
    results = {name: {int(n): row for n, row in rows.items()} for name, rows in stored.items()}
    assert node_scaling.format_table(results, node_scaling.NODES) in node_scaling.PAGE.read_text()
