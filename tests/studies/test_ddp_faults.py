"""The comparison trains as the README does, judges strictly, and its page quotes its record."""

from __future__ import annotations

import math
import re

import pytest

from benchmarks.faults import ddp_faults
from benchmarks.faults.harness import readme_script, script_trial
from tests.cluster.cluster import ROOT

GOOD = {
    "system": "hpctrain", "ranks": 4, "fault": "rank 1 killed", "complete": True,
    "resubmissions": 0, "difference": 1e-7, "starts": 2, "steps_repeated": 3,
}  # fmt: skip


@pytest.mark.parametrize("system", script_trial.LAUNCH)
def test_a_baseline_has_the_data_model_and_schedule_of_the_readme_script(system):
    baseline = (script_trial.HERE / f"{system}_train.py").read_text()
    example = readme_script.EXAMPLE.read_text()
    lines = re.findall(r"^(?:points|data|net|optimizer|scheduler) = .*", example, re.M)
    assert len(lines) == 5
    for line in lines:
        assert line in baseline.replace("self.parameters", "model.parameters")


@pytest.mark.parametrize(
    "change",
    [
        {"complete": False},
        {"resubmissions": 1},
        {"difference": 2e-5},
        {"difference": ddp_faults.largest_difference([0.0, math.nan, 0.0], [0.0, 0.0, 0.0])},
    ],
)
def test_what_does_not_count_as_recovered(change):
    assert ddp_faults.recovered_same_weights(GOOD)
    assert not ddp_faults.recovered_same_weights(GOOD | change)


def test_a_repeated_trial_does_not_hide_the_failed_one():
    table = ddp_faults.format_table([GOOD | {"complete": False}, GOOD])
    assert "**not completed**; then 2 / 3 / 1e-7" in table
    assert "**1 of 2**" in table


def test_the_page_has_the_tables_of_the_record():
    page = (ROOT / "docs/benchmarks/fault-injection.md").read_text()
    table = ddp_faults.format_table(ddp_faults.read_results(ddp_faults.RESULTS_FILE))
    assert table in page, "see: python -m benchmarks.faults.ddp_faults tables"
