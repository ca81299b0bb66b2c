"""The benchmark of replicas with unlike data: its cases are valid, its intervals are paired."""

from __future__ import annotations

import dataclasses

import pytest

pytest.importorskip("scipy")

from hpctrain.config.loader import load_config_from_dict
from studies.non_iid import PARTS, Case
from studies.non_iid_report import Runs


def line(system, seed, accuracy, **extra):
    case = dataclasses.asdict(Case(system, seed=seed))
    return case | ({"curve": [0.0, accuracy]} if accuracy else {"diverged": "inf"}) | extra


@pytest.mark.parametrize("part", PARTS)
def test_every_case_has_a_valid_configuration(part):
    for case in PARTS[part]:
        assert load_config_from_dict(case.tree()).run.seed == 0


def test_differences_are_paired_by_seed_and_leave_out_what_diverged():
    ours = [line("EASGD", seed, 0.5 + 0.01 * seed) for seed in (0, 1, 2, 3)]
    theirs = [line("averaging", seed, 0.4 + 0.02 * seed) for seed in (2, 1, 0)]
    runs = Runs([*ours, *theirs, line("averaging", 3, None)])
    result = runs.less(Case("EASGD"), Case("averaging"))
    # Two-sided 95 % of Student's t, 2 degrees of freedom: 4.303; standard error 1 / sqrt(3).
    assert result["seeds"] == [0, 1, 2]
    assert result["each"] == [10.0, 9.0, 8.0]
    assert result["half_95"] == pytest.approx(4.303 / 3**0.5, abs=0.01)
