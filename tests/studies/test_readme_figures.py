"""The README's figures and the tables of the benchmark pages match the stored results."""

from __future__ import annotations

import json
import re
from statistics import mean, median

import pytest

from benchmarks.convergence import distilgpt2, four_methods, slow_links_report, whole_runs
from benchmarks.speed import (
    custom_loop,
    node_scaling,
    plan_accuracy,
    stop_cost,
    track_cost,
)
from tests.cluster.cluster import ROOT

SLOW_NETWORKS = ROOT / "docs/benchmarks/slow-networks.md"
OVERHEAD = ROOT / "docs/benchmarks/overhead.md"


def test_the_headline_is_the_table_of_the_stored_results():
    assert slow_links_report.format_table() in SLOW_NETWORKS.read_text()


def test_the_errors_of_plan_are_those_of_its_current_formulas():
    assert plan_accuracy.format_link_errors() in SLOW_NETWORKS.read_text()


@pytest.mark.parametrize("rate", slow_links_report.RATES)
def test_the_method_advised_for_pretraining_beats_the_float16_hook(rate):
    trials = slow_links_report.read_best_trials(slow_links_report.RESULTS)
    times = slow_links_report.read_timings(slow_links_report.RESULTS)[rate]["times"]
    gains = slow_links_report.find_gains(trials, times)["ortholoco"]
    assert slow_links_report.wait_ratio(times) > 1
    assert len(gains) >= 5
    assert median(gains) > 1


def readme_prose_after(figure: str) -> str:
    """Return the README's text from a figure to the end of its section."""
    _, rest = (ROOT / "README.md").read_text().split(f"figures/{figure}.svg")
    return " ".join(rest.partition("\n## ")[0].split())


def test_the_readme_quotes_the_stored_fine_tunings():
    assert distilgpt2.format_table() in SLOW_NETWORKS.read_text()
    losses = {name: run["curve"][-1][2] for name, run in distilgpt2.read_fine_tunings().items()}
    quoted = losses["topk"], min(losses["float16"], losses["powersgd"]), losses["ddp"]
    prose = readme_prose_after("distilgpt2")
    assert re.findall(r"\d\.\d+", prose) == [f"{loss:.2f}" for loss in quoted]
    assert f"{distilgpt2.BUDGET_S} s" in prose


def test_the_readme_quotes_the_stored_results_of_the_four_methods():
    def stored(field, variant, *nodes):
        return mean(
            run[field]
            for run in whole_runs.read_results(four_methods.LOG)
            if run["variant"] == variant and run["nodes"] in nodes
            if run["seed"] in four_methods.SEEDS and not run["settings"]
        )

    cases = [("full", 4), ("full", 64), ("dense", 1, 4)]
    figures = {f"{stored('accuracy', *case):.1%}" for case in cases}
    dense_mb = stored("mb_between_nodes", "dense", 4)
    for variant in ("full", "powersgd"):
        figures.add(f"1/{dense_mb / stored('mb_between_nodes', variant, 4):.0f}")
    assert set(re.findall(r"[\d.]+%|1/\d+", readme_prose_after("four_methods"))) == figures


@pytest.mark.parametrize(
    ("script", "results", "page"),
    [
        (track_cost, "track_cost.json", OVERHEAD),
        (stop_cost, "stop_cost.json", OVERHEAD),
        (custom_loop, "own_loop.json", OVERHEAD),
    ],
)
def test_a_table_of_times_is_that_of_the_stored_results(script, results, page):
    record = json.loads((ROOT / "benchmarks/results" / results).read_text())
    assert script.format_table(record) in page.read_text()
    (command_row,) = (row for row in page.read_text().splitlines() if script.__name__ in row)
    (cpu,) = re.findall("EPYC|Xeon", record["machine"]["cpu"])
    assert f"| {record['commit']} ({cpu}) |" in command_row


def test_the_scaling_table_is_that_of_the_stored_results():
    stored = json.loads((ROOT / "benchmarks/results/node_scaling.json").read_text())["methods"]
    results = {name: {int(n): row for n, row in rows.items()} for name, rows in stored.items()}
    assert node_scaling.format_table(results, node_scaling.NODES) in SLOW_NETWORKS.read_text()
