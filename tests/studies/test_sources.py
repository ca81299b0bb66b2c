"""The studies of the source papers: all that they train is a valid configuration."""

from __future__ import annotations

import pytest

from studies.sources import STUDIES, configuration, table


@pytest.mark.parametrize("study", STUDIES)
def test_the_systems_of_a_study_share_their_seed_and_learning_rate(study):
    runs = [configuration(study, system, 3).run for system in STUDIES[study][2]]
    assert {run.seed for run in runs} == {3}
    assert len({run.lr.base for run in runs}) == 1


def test_the_table_averages_the_runs_of_a_system_in_one_row():
    runs = [
        {"system": "a", "curve": [[1, 2.0, 0.1], [2, loss, accuracy]], "steps": 2, "bytes": 1500}
        for loss, accuracy in ((1.0, 0.5), (0.5, 0.7))
    ]
    expected = {"accuracy": 60.0, "spread": 10.0, "loss": 0.75, "steps": 2, "kilobytes": 1.5}
    assert table(runs) == [{"system": "a"} | expected]
