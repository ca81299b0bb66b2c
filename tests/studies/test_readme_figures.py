"""The README's figures and the tables of the benchmark pages match the stored results."""

from __future__ import annotations

import json
import math
import re
from statistics import mean, median

from benchmarks.convergence import (
    distilgpt2,
    full_times,
    text_classification,
    topk_adamw,
)
from benchmarks.figures import format_rate
from benchmarks.speed import node_scaling, real_model_step
from benchmarks.speed.interfaces import __main__ as interfaces
from tests.cluster.cluster import ROOT

SLOW_NETWORKS = ROOT / "docs/benchmarks/slow-networks.md"
OVERHEAD = ROOT / "docs/benchmarks/overhead.md"


STEPS = json.loads((ROOT / "benchmarks/results/real_model_step.json").read_text())


def test_the_comparisons_with_the_peers_are_those_of_the_stored_results():
    assert distilgpt2.format_table() in SLOW_NETWORKS.read_text()
    assert full_times.format_table() in SLOW_NETWORKS.read_text()
    assert text_classification.format_table() in SLOW_NETWORKS.read_text()
    assert real_model_step.format_table(STEPS) in OVERHEAD.read_text()


def test_the_table_of_whole_commands_is_that_of_the_stored_results():
    lines = (ROOT / "benchmarks/results/interfaces.jsonl").read_text().splitlines()
    records = [json.loads(line) for line in lines]
    assert {record["case"] for record in records} == set(interfaces.CASES)
    assert interfaces.format_table(records) in OVERHEAD.read_text()


def list_comparisons():
    """Yield the quality and the link rate of each timed task, and the seconds of its methods."""
    runs = distilgpt2.read_fine_tunings()
    loss = mean(distilgpt2.target_loss(runs, seed) for seed in distilgpt2.SEEDS)
    seconds = {method: distilgpt2.seconds_to_target(runs, method) for method in runs}
    yield f"to a loss of {loss:.2f}", "1gbit", seconds
    for rate in full_times.RATES:
        runs = full_times.read_whole_runs(rate)
        accuracy = mean(run["accuracy"] for run in runs["hpctrain"])
        seconds = {method: [run["step_s"] for run in runs[method]] for method in runs}
        yield f"{accuracy:.0%} accuracy", rate, seconds


def is_beyond_the_noise(ours, theirs):
    """The ranges of three seeds must not overlap, and the medians must differ by over a quarter."""
    if not len(ours) == len(theirs) == 3:
        return False
    faster, slower = sorted([ours, theirs], key=median)
    return max(faster) < min(slower) and median(slower) > 1.25 * median(faster)


def test_the_readme_quotes_only_comparisons_beyond_the_noise():
    expected = []
    for quality, rate, seconds in list_comparisons():
        ours = seconds["hpctrain"]
        peers = [seconds["horovod16"], seconds["powersgd"]]
        cells = [
            distilgpt2.format_seconds(s) if is_beyond_the_noise(ours, s) else "" for s in peers
        ]
        if any(cells):
            expected.append([quality, format_rate(rate), distilgpt2.format_seconds(ours), *cells])

    _, *rows = re.findall(r"^\| .*?\), (.*) \|$|^\| Task", (ROOT / "README.md").read_text(), re.M)
    assert [[cell.strip() for cell in row.split("|")] for row in rows] == expected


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
