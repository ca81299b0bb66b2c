"""The tables on slow networks match the stored results."""

from __future__ import annotations

import json

import pytest

from benchmarks.convergence import slow_links_report
from benchmarks.speed import node_scaling
from tests.cluster.cluster import ROOT


@pytest.mark.parametrize("page", ["README.md", "docs/benchmarks/slow-networks.md"])
def test_the_headline_is_the_table_of_the_stored_results(page):
    assert slow_links_report.format_table() in (ROOT / page).read_text()


def test_the_scaling_table_is_that_of_the_stored_results():
    stored = json.loads((ROOT / "benchmarks/results/node_scaling.json").read_text())["methods"]
    results = {name: {int(n): row for n, row in rows.items()} for name, rows in stored.items()}
    assert node_scaling.format_table(results, node_scaling.NODES) in node_scaling.PAGE.read_text()
