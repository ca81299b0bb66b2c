"""The comparison of the flagship's axes: its configurations load, its arithmetic is right."""

from __future__ import annotations

import pytest

from benchmarks.convergence.ablation import report
from benchmarks.convergence.ablation.cases import (
    FIXED,
    FLAGSHIP,
    LRS,
    NETWORK,
    OFF,
    SEEDS,
    TRAINED,
    VARIANTS,
    Case,
    Log,
)
from benchmarks.convergence.ablation.cluster import NEVER, OFTEN
from hpctrain.batch import StepTimes

KINDS = {
    # exchange, scope, rules, batch
    FLAGSHIP: ("topk", "group", 1, "goodput"),
    "every rank for itself": ("topk", "group", 1, "goodput"),
    "dense instead of top-k": ("dense", "group", 1, "goodput"),
    "no leaders": ("topk", "world", 0, "goodput"),
    FIXED: ("topk", "group", 1, "fixed"),
    "the best fixed batch": ("topk", "group", 1, "fixed"),
    OFF: ("dense", "world", 0, "fixed"),
}


def test_one_axis_is_off_at_a_time():
    for variant in VARIANTS:
        run = Case(variant, 0.03, 2).load_config().run
        result = (run.exchange.kind, run.exchange.scope, len(run.sync), run.batch.kind)
        assert result == KINDS[variant]
        assert (run.lr.base, run.seed) == (0.03, 2)
        assert run.exchange.kind == "dense" or run.exchange.hierarchy == (
            variant != "every rank for itself"
        )


def add(log: Log, key: dict[str, object], **result: object) -> None:
    log.run_once(key, lambda: dict(result))


def test_time_is_by_steps_and_samples(tmp_path):
    log = Log(tmp_path / "log")
    timing = NETWORK | {"every": NEVER}
    for batch, step_s in ((256, 0.3), (1024, 0.6)):
        for variant in (FLAGSHIP, OFF):
            key = Case(variant).log_key("shaped") | timing | {"batch": batch}
            add(log, key, step_s=step_s * (1 if variant == FLAGSHIP else 4))
    often = Case(FLAGSHIP).log_key("shaped") | NETWORK | {"every": OFTEN, "batch": 256}
    add(log, often, step_s=0.3 + 12.8 / OFTEN)
    times = report.fit_step_times(log, FLAGSHIP)
    assert times is not None
    assert (times.fixed_s, times.per_sample_s) == pytest.approx((0.2 + 12.8 / 128, 0.1 / 256))
    assert report.fit_step_times(log, FIXED) == times
    assert report.fit_step_times(log, "no leaders") is None
    for lr, samples in zip(LRS, (60_000, 30_000, 40_000), strict=True):
        result = {
            "steps": 100,
            "samples": samples,
            "batches": [[0, 256]],
            "curve": [[100, 1, 1, 1]],
        }
        add(
            log,
            Case(FLAGSHIP, lr, SEEDS[0]).log_key("count", *report.format_times_key(times)),
            **result,
        )
    assert report.best_lr(log, FLAGSHIP) == LRS[1]
    record = report.summarise(log)
    result = record["variants"][FLAGSHIP]
    assert result["time_s"] == pytest.approx(100 * times.fixed_s + 30_000 * times.per_sample_s)
    assert "lr" not in record["variants"][OFF]
    assert (
        "| flagship | 0.06 | 100 | 30,000 | 325 ms | 400 ms | 42 s | 1.00 |"
        in report.format_table(record)
    )


def test_at_a_fixed_batch_fewest_steps_decide_before_times_are_known(tmp_path):
    log = Log(tmp_path / "log")
    for lr, steps in zip(LRS, (900, None, 700), strict=True):
        samples = None if steps is None else 256 * steps
        key = Case(OFF, lr, SEEDS[0]).log_key("count")
        add(log, key, steps=steps, samples=samples, batches=[], curve=[])
    assert report.best_lr(log, OFF) == LRS[2]
    assert report.best_lr(log, FLAGSHIP) is None
    assert report.time_to_target_s(
        {"steps": 2, "samples": 5}, StepTimes(3.0, 0.1)
    ) == pytest.approx(6.5)
    assert set(TRAINED) < set(VARIANTS)
