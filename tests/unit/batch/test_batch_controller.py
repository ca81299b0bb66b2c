"""The batch size controller's use of the ranks' measurements and all-reduced step times."""

from __future__ import annotations

import math
from typing import Any

import pytest
from torch import nn

from hpctrain.batch import (
    AdaBatch,
    CustomBatch,
    Decision,
    DiveBatch,
    Fixed,
    Goodput,
    NormTest,
    PolicyInputs,
)
from hpctrain.batch.batch_size_controller import BatchController
from hpctrain.batch.lr_schedule import LrConfig
from hpctrain.builders.batch import build_exact_diversity
from hpctrain.clock import TrainingClock
from hpctrain.errors import ConfigError
from hpctrain.params.flat import FlatModel
from hpctrain.state import State
from hpctrain.transport.control_allreduce import SummedStepStats
from hpctrain.transport.threads import run_threads
from tests.support.batch_controller import RANKS, FakeNoiseMonitor, make_controller
from tests.support.batch_inputs import make_times


def constant_controller(batch: int) -> BatchController:
    """Return a controller whose policy keeps one batch size and receives step times."""
    controller = make_controller(Goodput(batch_global=batch, batch_max=8 * batch), replicas=2)
    controller.next_batch_size(TrainingClock(10_000, 100_000, None))
    return controller


def test_the_oracle_estimator_refuses_batch_normalization_at_the_start():
    table = DiveBatch(batch_max=256, estimator="oracle")
    with pytest.raises(ConfigError, match="batch normalization"):
        build_exact_diversity(table, FlatModel(nn.BatchNorm1d(2)), None, None, None, print)


def test_all_ranks_decide_by_the_measurements_of_rank_0():
    """Ranks with unequal numbers of threads round the length of a gradient differently."""
    table = NormTest(batch_global=32, batch_max=4096, check_every=1)
    lr = LrConfig(base=0.1, kind="adascale", reference_batch=32)

    def decided(comm):
        controller = make_controller(table, FakeNoiseMonitor(1001.0 + comm.rank, comm), lr=lr)
        return controller.next_batch_size(TrainingClock(10_000, 100_000, None, step=1)).decision

    first, second = run_threads(2, decided)
    assert first == second
    assert first.batch_global > 32


@pytest.mark.parametrize(
    ("length", "batch_max", "n_warnings"),
    [({}, 2048, 1), ({}, 128, 0), ({"total_steps": 99}, 2048, 0), ({"budget_used": 0.0}, 2048, 0)],
)
def test_goodput_warns_once_above_the_diversity_bound_with_a_fixed_sample_budget(
    length, batch_max, n_warnings
):
    table = Goodput(batch_global=32, batch_max=batch_max)
    clock = TrainingClock(10_000, 100_000, **{"total_steps": None} | length)
    warnings, state = [], None
    for clock.step in range(0, 50, 5):  # each decision in another job
        controller = make_controller(table, FakeNoiseMonitor(400.0))
        controller.override_step_times(make_times(5000.0))
        if state:
            controller.load_state(state)
        warnings += filter(None, [controller.next_batch_size(clock).warning])
        state = controller.state()
    assert controller.decision.batch_global >= min(batch_max, 512)
    assert len(warnings) == n_warnings
    assert all("above the 140" in text and '"diversity"' in text for text in warnings)


def advance_sums(
    before: SummedStepStats, steps: int, samples: int, step_s: float, sync_s: float = 0.0
) -> SummedStepStats:
    """Return the reduced sums after all ranks took more steps with more samples."""
    return SummedStepStats(
        steps_timed=before.steps_timed + RANKS * steps,
        samples_timed=before.samples_timed + samples,
        step_s=before.step_s + RANKS * (steps * step_s + sync_s),
        compute_s=before.compute_s + RANKS * steps * 0.1,
        sync_s=before.sync_s + RANKS * sync_s,
    )


def test_a_short_last_batch_does_not_distort_the_step_time_model():
    controller, sums = constant_controller(64), SummedStepStats()
    for short in (0, 3, 40):
        sums = advance_sums(sums, 16, 16 * 64 - short, 0.15)
        controller.record_loss_and_step_times(1, sums)
    times = controller._time_model.step_times
    assert times is not None
    assert (times.fixed_s, times.per_sample_s) == pytest.approx((0.05, 0.1 / 64))


def test_rare_sync_rounds_are_amortized_into_the_step_time():
    """One of 4 intervals has a sync round of 3.2 s, which is 0.05 s for each of 64 steps."""
    controller, sums = constant_controller(64), SummedStepStats()
    for turn in range(8):
        sums = advance_sums(sums, 16, 16 * 64, 0.15, sync_s=3.2 if turn % 4 == 3 else 0.0)
        controller.record_loss_and_step_times(1, sums)
    times = controller._time_model.step_times
    assert times is not None
    fixed_s = times.fixed_s
    assert 0.05 + 0.02 < fixed_s < 0.05 + 0.06


def resumed(first: BatchController, table: Any, **overrides: Any) -> BatchController:
    """Return a controller resumed from `first` with a different configuration."""
    again = make_controller(table, FakeNoiseMonitor(1001.0), **overrides)
    again.load_state(first.state())
    return again


def test_changed_settings_apply_from_the_first_step_after_a_resume():
    """The change does not wait for the next check."""
    table = NormTest(batch_global=32, batch_max=1024, check_every=100)
    first, clock = (
        make_controller(table, FakeNoiseMonitor(1001.0)),
        TrainingClock(10**6, 10**7, None, step=100),
    )
    assert first.next_batch_size(clock).decision.batch_global > 64
    clock.step = 101
    assert not resumed(first, table).next_batch_size(clock).should_log
    lowered = NormTest(batch_global=32, batch_max=64, check_every=100)
    assert resumed(first, lowered).next_batch_size(clock).decision.batch_global == 64
    adascale = LrConfig(base=0.1, kind="adascale", reference_batch=32)
    assert resumed(first, table, lr=adascale).next_batch_size(clock).decision.gain < 1.0


class CustomPolicy:
    """A custom policy that keeps its batch size and reports the diversity that it receives."""

    def __init__(self, table: Any) -> None:
        self.batch = table.batch_global

    def decide(self, seen: PolicyInputs) -> Decision:
        return Decision(self.batch, reason=str(seen.epoch_diversity))

    def state(self) -> State:
        return State(counters={"batch": self.batch})

    def load_state(self, state: State) -> None:
        self.batch = int(state.counters["batch"])


OWN = CustomBatch(
    kind=f"{__name__}:CustomPolicy", batch_global=32, batch_max=64, goes_by=["oracle"]
)
TABLES = [
    Fixed(batch_global=32),
    Goodput(batch_global=32, batch_max=64),
    NormTest(batch_global=32, batch_max=64),
    AdaBatch(batch_global=32, batch_max=64),
    DiveBatch(batch_global=32, batch_max=64),
    OWN,
]


@pytest.mark.parametrize("after", TABLES, ids=lambda table: type(table).__name__)
def test_a_run_resumes_with_another_policy(after):
    flat, clock = FlatModel(nn.Linear(2, 2)), TrainingClock(10**6, 10**7, None, step=7)
    for before in TABLES:
        first = make_controller(before, flat=flat)
        first.next_batch_size(clock)
        saved = first.state()
        if before.kind == "fixed":
            del saved.counters["kind"]  # as earlier releases left it
        again = make_controller(after, flat=flat)
        again.load_state(saved)
        assert again.next_batch_size(clock).decision.batch_global == 32


def test_the_diversity_of_the_last_epoch_is_known_after_a_resume():
    clock = TrainingClock(640, 6400, None, step=20, samples=640)
    first = make_controller(OWN, flat=FlatModel(nn.Linear(2, 2)), exact_diversity=lambda: math.inf)
    first.next_batch_size(clock)
    again = make_controller(OWN, flat=FlatModel(nn.Linear(2, 2)))
    again.load_state(first.state())
    assert again.next_batch_size(clock).decision.reason == "inf"


@pytest.mark.parametrize("every", [1, 16])
def test_goodput_waits_for_the_delayed_times_of_a_trial(every):
    """Replicas all-reduce their step times every 16 steps, and get the result 16 steps late.

    A step takes 11 ms and 0.1 ms for each sample, all but 1 ms of it computing.
    """
    table = Goodput(batch_global=32, batch_max=4096)
    controller, clock = (
        make_controller(table, FakeNoiseMonitor(1001.0), replicas=4),
        TrainingClock(10**7, 10**8, None),
    )
    sums = [SummedStepStats(), SummedStepStats()]
    for _ in range(300):
        batch = controller.next_batch_size(clock).decision.batch_global
        clock.count_step(batch, batch // RANKS)
        step_s = 0.011 + 1e-4 * batch
        sums.append(
            SummedStepStats(
                loss=batch,
                samples=batch,
                steps_timed=sums[-1].steps_timed + RANKS,
                samples_timed=sums[-1].samples_timed + batch,
                step_s=sums[-1].step_s + RANKS * step_s,
                compute_s=sums[-1].compute_s + RANKS * (step_s - 0.001),
            )
        )
        if clock.step % every == 0 and clock.step > every:
            controller.record_loss_and_step_times(clock.step, sums[-every])
    assert batch == 256  # B* = 332
