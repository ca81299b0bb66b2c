"""Nothing is decided from the times of steps that a profile has slowed."""

import pytest

from hpctrain.batch.budget_lr_schedule import NodeHourBudgetLrSchedule
from hpctrain.batch.step_time_model import StepTimeEstimator
from hpctrain.control.anomaly_monitor import AnomalyMonitor
from hpctrain.control.stop_request import StopRequestWatcher
from hpctrain.exchange.topk.dense_fallback import DenseAllreduceFallback
from hpctrain.exchange.wire_autotune import WireDtypeTuner
from hpctrain.noise.noise_history import NoiseMeasurementThrottle
from hpctrain.transport import profile_marks
from hpctrain.transport.control_allreduce import SummedStepStats
from hpctrain.transport.threads import run_threads


@pytest.fixture(params=[False, True])
def profiled(request, monkeypatch):
    monkeypatch.setattr(profile_marks, "distorts_times", request.param)
    return request.param


def test_a_profiled_step_does_not_trigger_the_walltime_deadline(profiled):
    clock = iter([0.0, 400.0])
    watcher = StopRequestWatcher(1000, start_s=0.0, clock=lambda: next(clock))
    watcher.poll_stop_reason(1.0)
    assert bool(watcher.poll_stop_reason(1.0)) != profiled


def test_profiled_steps_cause_no_straggler_warning(profiled):
    def train(comm):
        warnings = []
        monitor = AnomalyMonitor(comm, warnings.append)
        for _ in range(160):
            monitor.end_step(1.0 + comm.rank, 8)
            comm.barrier()
        monitor.flush(collective=True)
        return warnings

    assert bool(run_threads(2, train)[0]) != profiled


def test_profiled_steps_affect_neither_goodput_nor_the_noise_interval(profiled):
    sums = SummedStepStats(step_s=9, compute_s=5, measure_s=4, steps_timed=60, samples_timed=600)
    sums.steps_profiled = profiled
    estimator = StepTimeEstimator()
    for _ in range(5):
        estimator.record_reduced_totals(SummedStepStats(), sums, 1, None)
    assert (estimator.step_times is None) == profiled
    throttle = NoiseMeasurementThrottle()
    throttle.update_interval(SummedStepStats(), 1)
    throttle.update_interval(sums, 1)
    assert (throttle.interval == 1) == profiled


def test_exchange_autotuning_waits_until_profiling_ends(profiled):
    def train(comm):
        steps_s = []
        tuner = WireDtypeTuner([16, 4], comm, lambda: float(sum(steps_s)))
        fallback = DenseAllreduceFallback(1.1, 0.01, 1, comm)
        choices = []
        for _ in range(2):
            for _ in range(30):
                steps_s.append(tuner.next_bit_width())
                fallback.record_step_times(9.0, [1.0 if fallback.is_dense[0] else 5.0], [0.0])
            choices.append((tuner.chosen_bits, fallback.is_dense[0]))
            profile_marks.distorts_times = False
        return choices

    assert run_threads(1, train) == [[(16, False) if profiled else (4, True), (4, True)]]


def test_profiled_steps_do_not_affect_the_speed_estimate_of_a_budget(profiled):
    schedule = NodeHourBudgetLrSchedule(1000.0, 0.2, 0.0)
    schedule.update_lr_decay_plan(0, 1, 0.0)
    schedule.update_lr_decay_plan(300, 1, 300.0)
    schedule.is_window_distorted = profiled
    schedule.update_lr_decay_plan(500, 1, 600.0)
    assert schedule.checkpoint_counters()["budget.sample_s"] == (1.0 if profiled else 1.5)
