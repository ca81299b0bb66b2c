"""The README's figures and the tables of the benchmark pages match the stored results."""

from __future__ import annotations

import json
import math
import re
from statistics import mean

from benchmarks.convergence import (
    distilgpt2,
    full_times,
    sharded,
    text_classification,
    topk_adamw,
)
from benchmarks.figures import format_rate
from benchmarks.speed import node_scaling
from benchmarks.speed.interfaces import __main__ as interfaces
from tests.cluster.cluster import ROOT

SLOW_NETWORKS = ROOT / "docs/benchmarks/slow-networks.md"
OVERHEAD = ROOT / "docs/benchmarks/overhead.md"


def test_the_comparisons_with_the_peers_are_those_of_the_stored_results():
    assert distilgpt2.format_table() in SLOW_NETWORKS.read_text()
    assert full_times.format_table() in SLOW_NETWORKS.read_text()
    assert text_classification.format_table() in SLOW_NETWORKS.read_text()
    assert sharded.format_gpt_table() in SLOW_NETWORKS.read_text()
    assert sharded.format_time_table() in SLOW_NETWORKS.read_text()


def test_the_table_of_whole_commands_is_that_of_the_stored_results():
    lines = (ROOT / "benchmarks/results/interfaces.jsonl").read_text().splitlines()
    records = [json.loads(line) for line in lines]
    assert {record["case"] for record in records} == set(interfaces.CASES)
    assert interfaces.format_table(records) in OVERHEAD.read_text()


def test_the_readme_says_what_was_timed_and_quotes_every_peer():
    methods = ("hpctrain", "horovod16", "powersgd")
    runs = distilgpt2.read_fine_tunings()
    seconds = [distilgpt2.seconds_to_target(runs, method) for method in methods]
    expected = [["to Horovod's final loss", "1 Gbit/s", *map(distilgpt2.format_seconds, seconds)]]
    for rate in full_times.RATES:
        runs = full_times.read_whole_runs(rate)
        seconds = [[run["step_s"] for run in runs[method]] for method in methods]
        cells = map(distilgpt2.format_seconds, seconds)
        expected.append(["three epochs", format_rate(rate), *cells])

    readme = (ROOT / "README.md").read_text()
    rows = re.findall(r"^\| .*?\), (.*) \|$", readme, re.M)
    assert [[cell.strip() for cell in row.split("|")] for row in rows] == expected
    ours, *peers = (mean(run["accuracy"] for run in runs[method]) for method in methods)
    assert (
        f"reaches {ours:.1%} accuracy, and the peers {min(peers):.1%} to {max(peers):.1%}" in readme
    )


def test_the_readmes_claim_on_many_nodes_is_that_of_the_stored_runs():
    by_nodes = topk_adamw.read_gpt_ratios()["topk"]
    losses, shares = zip(*(seed for seeds in by_nodes.values() for seed in seeds), strict=True)
    readme = (ROOT / "README.md").read_text()
    assert (
        f"within {max(losses) - 1:.0%} of dense training's loss on up to {max(by_nodes)}" in readme
    )
    assert f"with under {math.ceil(100 * max(shares))}% of the bytes" in readme


def test_the_scaling_table_is_that_of_the_stored_results():
    stored = json.loads((ROOT / "benchmarks/results/node_scaling.json").read_text())["methods"]
    results = {name: {int(n): row for n, row in rows.items()} for name, rows in stored.items()}
    assert node_scaling.format_table(results, node_scaling.NODES) in SLOW_NETWORKS.read_text()
