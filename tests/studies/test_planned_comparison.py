"""A planned comparison finds its missing runs from the log, and its arithmetic is right."""

from __future__ import annotations

import dataclasses
import math
import sys

import pytest

from benchmarks.convergence import time_to_target
from benchmarks.convergence.peers import common_loss
from benchmarks.convergence.peers.log import Log, log_key
from benchmarks.convergence.peers.plan import PLANS, Progress
from benchmarks.convergence.peers.tasks import DDP_DENSE, NEVER_SYNCED, SYSTEMS, topk_system

DILOCO = "hpctrain DiLoCo, every 32"
PLAN = dataclasses.replace(
    PLANS["gpt-adamw"], systems=(DDP_DENSE, DILOCO, NEVER_SYNCED), seeds=(0, 1), rounds=1,
    rates=("270mbit",),
)  # fmt: skip


def add(log, run, **result):
    """Append a run to the log as if it had been measured."""
    line = {"job": vars(run.job), "diverged": False, "wall_s": 60.0, "load_average": 0.0} | result
    log.append(log_key(run.stage, run.job, run.rate) | line)


def falling(last, *, to=2000):
    """From 3 in a straight line."""
    return [[step, 3.0 + (last - 3.0) * step / to, 0.5] for step in range(50, to + 1, 50)]


def trainings(log, name):
    runs = [
        run for run in Progress(PLAN, log).missing_runs() if run.job.system == name and not run.rate
    ]
    return [(run.job.lr, run.job.seed, run.lr_known) for run in runs]


def test_what_is_missing_follows_from_what_was_found(tmp_path):
    log = Log(tmp_path / "log")
    grid = [(1e-3, 0, True), (2e-3, 0, True), (4e-3, 0, True)]
    assert trainings(log, DILOCO) == [*grid, (2e-3, 1, False)]
    assert trainings(log, NEVER_SYNCED) == []
    for lr, last in ((1e-3, 2.0), (2e-3, 2.1), (4e-3, math.inf)):
        curve = [] if last == math.inf else falling(last)
        add(log, Progress(PLAN, log).training(DILOCO, lr, 0), curve=curve)
    # The best lies at the end of the grid, so half of it comes next; then the second seed.
    assert trainings(log, DILOCO)[0] == (5e-4, 0, True)
    add(log, Progress(PLAN, log).training(DILOCO, 5e-4, 0), curve=falling(2.05))
    assert trainings(log, DILOCO) == [(1e-3, 1, True)]
    # Dense runs as many seeds again.
    assert [seed for _, seed, _ in trainings(log, DDP_DENSE)] == [0, 0, 0, 1, 2, 3]


def test_given_learning_rates_are_not_extended(tmp_path):
    plan, log = dataclasses.replace(PLAN, lrs=(1e-3,)), Log(tmp_path / "log")
    add(log, Progress(plan, log).training(DILOCO, 1e-3, 0), curve=falling(2.0))
    assert Progress(plan, log).losses_by_lr(DILOCO) == {1e-3: 2.0}


def test_what_hpctrain_refuses_is_left_out_with_the_reason(tmp_path, monkeypatch):
    monkeypatch.setitem(SYSTEMS, "too much", topk_system(2.0))
    progress = Progress(dataclasses.replace(PLAN, systems=("too much",)), Log(tmp_path / "log"))
    assert progress.missing_runs() == []
    assert "exchange.density = 2.0" in progress.refused["too much"]


def test_an_estimate_takes_the_last_run_of_its_kind(tmp_path):
    log = Log(tmp_path / "log")
    run = Progress(PLAN, log).training(DILOCO, 1e-3, 0)
    assert Progress(PLAN, log).core_minutes([run]) == pytest.approx((20 + 2000 * PLAN.core_s) / 60)
    add(log, run, curve=falling(2.0))
    assert Progress(PLAN, log).core_minutes([run, run]) == pytest.approx(2.0)


def test_the_step_of_a_loss_is_interpolated():
    curve = [[50, 2.5, 0], [100, 1.9, 0], [150, 2.1, 0], [200, 1.9, 0], [250, 1.8, 0]]
    assert common_loss.reached_at(curve, 2.0) == pytest.approx(175.0)  # 100 was not held
    assert common_loss.reached_at(curve, 2.6) == 50.0
    assert common_loss.reached_at(curve, 1.8) == 250.0
    assert common_loss.reached_at(curve, 1.7) is None


def test_pairs_give_a_ratio_and_a_difference_with_intervals():
    dense = {0: falling(2.0), 1: falling(2.0)}
    ours = {0: falling(2.0, to=2000), 1: [[2 * step, *rest] for step, *rest in falling(2.0)]}
    result = common_loss.compare_with_dense(ours, dense, 2.5)
    # Ratios 1 and 2: mean of the logarithms; Student's t with 1 degree of freedom: 12.706.
    assert result["over_dense"]["mean"] == pytest.approx(2**0.5)
    assert result["over_dense"]["high"] == pytest.approx(2 ** (0.5 + 12.706 / 2), rel=1e-3)
    assert result["last_less_dense"]["mean"] == pytest.approx(0.0)
    assert "over_dense" not in common_loss.compare_with_dense(
        {0: falling(2.0), 1: falling(2.9)}, dense, 2.5
    )


def test_seconds_of_replicas_are_means_over_whole_rounds():
    line = {"steps": 24, "step_s": [9.0] * common_loss.WARM + [1.0, 1.0, 1.0, 5.0] * 3}
    assert common_loss.step_seconds([line], 4) == 2.0
    assert common_loss.step_seconds([line], 1) == 1.0
    replicas = {"steps": 24, "step_s": [1.0, 1.0, 1.0, 5.0] * 2}  # their first line is later
    assert common_loss.step_seconds([replicas], 4) == 2.0


def test_the_table_multiplies_steps_and_seconds(tmp_path, monkeypatch, capsys):
    log = Log(tmp_path / "log")
    for name, last in ((DDP_DENSE, 2.0), (DILOCO, 2.2)):
        for lr, worse in ((1e-3, 0.1), (2e-3, 0.0), (4e-3, 0.1)):
            add(log, Progress(PLAN, log).training(name, lr, 0), curve=falling(last + worse))
        for seed in (1, 2, 3) if name == DDP_DENSE else (1,):
            add(log, Progress(PLAN, log).training(name, 2e-3, seed), curve=falling(last))
    seconds = {DDP_DENSE: 0.8, DILOCO: 0.25, NEVER_SYNCED: 0.2}
    assert len(Progress(PLAN, log).missing_runs()) == 3
    sent = {"link_bytes": [10**6] * 96}
    for run in Progress(PLAN, log).missing_runs():
        add(log, run, step_s=[seconds[run.job.system]] * run.job.steps, **sent, steps=run.job.steps)
    assert Progress(PLAN, log).missing_runs() == []

    argv = ["compare", "--log", str(tmp_path / "log"), "--task", "gpt-adamw", "--rates", "270mbit"]
    argv += ["--seeds", "0", "1", "--rounds", "1", "--loss", "2.5", "--systems", *PLAN.systems]
    monkeypatch.setattr(sys, "argv", ["time_to_target", *argv])
    time_to_target.main()
    text = capsys.readouterr().out
    # 3 - s / 2000 = 2.5 at step 1,000 and 3 - 0.8 s / 2000 = 2.5 at step 1,250.
    assert f"| {DDP_DENSE} | 0.002 | 1,000 | 1.000 (1.000 to 1.000) |" in text
    assert "| 0.800 s, 1.00 | 800 s, 2.56 |" in text
    assert "| 1,250 | 1.250 (1.250 to 1.250) | +0.2000 (+0.2000 to +0.2000) |" in text
    assert f"| as {DDP_DENSE} |  |  | 0.200 s, 1.00 | 200 s, 0.64 |" in text
