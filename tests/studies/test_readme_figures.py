"""The tables on slow networks match the stored results."""

from __future__ import annotations

import json

import pytest

from benchmarks.convergence import slow_links
from benchmarks.speed import node_scaling
from tests.cluster.cluster import ROOT


@pytest.mark.parametrize("page", ["README.md", "docs/benchmarks/slow-networks.md"])
@pytest.mark.parametrize("method", ["ortholoco", "powersgd:12:2", "diloco:4:0.6:0.5", "dense"])
def test_the_headline_quotes_the_stored_times(page, method):
    lines = map(json.loads, slow_links.LOG.read_text().splitlines())
    curves = {line["rate"]: line["curve"] for line in lines if line["method"] == method}
    (steps, slow), (_, fast) = (slow_links.reach(curves[r], 1.85) for r in ("27mbit", "270mbit"))
    assert f"| {steps:.0f} | {slow:.0f} s | {fast:.0f} s |" in (ROOT / page).read_text()


def test_the_scaling_table_is_that_of_the_stored_results():
    stored = json.loads((ROOT / "benchmarks/results/node_scaling.json").read_text())["methods"]
    results = {name: {int(n): row for n, row in rows.items()} for name, rows in stored.items()}
    assert node_scaling.format_table(results, node_scaling.NODES) in node_scaling.PAGE.read_text()
