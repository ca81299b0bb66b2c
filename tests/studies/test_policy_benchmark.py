"""The batch policy benchmark's evaluation of its trainings and timings."""

import math
from dataclasses import replace

import pytest

from benchmarks.convergence.batch import report, tasks
from benchmarks.convergence.batch.adaptdl import AdaptDL
from benchmarks.convergence.batch.cluster import fit_step_times
from benchmarks.convergence.batch.runs import Case, Log, fingerprint
from benchmarks.convergence.batch.target import first_at_target, smoothed_loss
from benchmarks.convergence.batch.tasks import FIXED_START, START, TASKS, methods_for
from benchmarks.convergence.batch.train import train
from hpctrain.batch import PolicyInputs, StepTimes
from hpctrain.batch.config import Goodput
from hpctrain.config.loader import load_config_from_dict
from hpctrain.noise.noise_scale_estimate import GroupSums

CURVE = [[0, 0, 9.0], [10, 100, 3.0], [20, 200, 1.0], [30, 300, 2.0], [40, 400, 1.0]]


def test_the_smoothed_loss_is_the_mean_over_a_span_of_samples():
    assert smoothed_loss(CURVE, 100) == 1.5  # at least two evaluations
    assert smoothed_loss(CURVE, 300) == pytest.approx(4 / 3)
    assert smoothed_loss(CURVE[:1], 1e9) == math.inf


def test_a_single_good_evaluation_does_not_count_as_reaching_the_target():
    assert first_at_target(CURVE, 300, 1.5) == (40, 400)
    assert first_at_target(CURVE, 100, 1.5) == (30, 300)
    assert first_at_target(CURVE, 300, 1.0) is None


def test_the_step_time_fit_recovers_fixed_and_per_sample_costs_despite_outliers(tmp_path):
    log = Log(tmp_path / "log.jsonl")
    with pytest.raises(LookupError, match="times"):
        fit_step_times(log, "convex")
    for batch in (32, 512, 4096):
        step_s = 0.004 + 1e-6 * batch
        for slow in (1.0, 1.0, 3.0):  # a disturbed round
            log.append(
                {"what": "times", "task": "convex", "batch": batch, "step_s": [slow * step_s]}
            )
    times = fit_step_times(log, "convex")
    assert (times.fixed_s, times.per_sample_s) == (pytest.approx(0.004), pytest.approx(1e-6))


@pytest.mark.parametrize("task", TASKS)
def test_every_method_has_a_valid_configuration(task):
    assert FIXED_START in methods_for(TASKS[task])
    for name in methods_for(TASKS[task]):
        for stage in ("run", "final"):
            run = load_config_from_dict(Case(stage, task, name, 0, 0.1).build_config()).run
            assert run.batch.largest <= tasks.CAP


def test_step_times_enter_the_fingerprint_only_if_given():
    times, other = StepTimes(1.0, 1.0), StepTimes(2.0, 1.0)
    case = Case("run", "convex", "goodput", 0, 0.1)
    assert fingerprint(case, times) != fingerprint(case, other)
    assert fingerprint(case, times) != fingerprint(replace(case, seed=1), times)


def test_training_time_is_computed_from_steps_and_samples():
    line = {
        "task": "convex",
        "seed": 0,
        "curve": [[0, 0, 9.0, 0.1], [5, 160, 9.0, 0.1]],
        "plan": [],
    }
    result = report.summarise_method([line], 1.0, StepTimes(2.0, 0.5))
    assert (result["seconds"], result["reached"]) == ([2.0 * 5 + 0.5 * 160], [False])


def test_the_fastest_run_that_reaches_the_target_is_the_baseline_of_its_method():
    def method(family, mean_s, reached):
        return {"family": family, "mean_s": mean_s, "reached": reached}

    result = {
        FIXED_START: method("fixed", 9.0, [True, True]),
        "fixed 64": method("fixed", 5.0, [True, True]),
        "fixed 4096": method("fixed", 1.0, [True, False]),
        "AdaBatch as published": method("AdaBatch", 2.0, [True, True]),
        "AdaBatch, 5 periods": method("AdaBatch", 3.0, [False, False]),
    }
    assert report.choose_baselines(result) == {
        "start batch": FIXED_START,
        "best fixed batch": "fixed 64",
        "AdaBatch, best period": "AdaBatch, 5 periods",
        "AdaBatch as published": "AdaBatch as published",
    }


def test_a_training_on_threads_uses_the_given_times_and_stops_at_the_target():
    data = TASKS["convex"].tables["data"] | {"n_train": 2000, "n_test": 200, "features": 8}
    tree = Case("run", "convex", "goodput", 0, 0.1).build_config() | {"data": data}
    result = train(tree, 4, times=StepTimes(1.0, 1e-6), target=0.5, span=200.0)
    assert result["samples_per_epoch"] == 2000
    assert first_at_target(result["curve"], 200.0, 0.5) is not None
    assert result["curve"][-1][1] < 30 * 2000
    batches = [decision["batch_global"] for decision in result["plan"]]
    assert batches[0] == START
    assert max(batches) > START


def test_adaptdl_keeps_the_batch_for_an_epoch_and_scales_the_learning_rate():
    table = Goodput(batch_global=32, batch_max=4096)
    policy = AdaptDL(table)
    s2, mu2, batch = 960.0, 1.0, 128
    sums = GroupSums(4, batch, 3 * s2 + batch * (mu2 + s2 / batch), mu2 + s2 / batch)
    assert sums.moments() == pytest.approx((s2, mu2))
    inputs = PolicyInputs(5, 640, 0.9, 700, 4, latest=sums, times=StepTimes(1.0, 1e-3))
    assert policy.decide(inputs).batch_global == 32
    policy.batch = batch
    gain = (s2 / 32 + mu2) / (s2 / batch + mu2)  # Johnson et al. 2020, at a scale of 4
    assert policy.decide(inputs).gain == pytest.approx(gain)
