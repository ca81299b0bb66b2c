"""How soon control values reach all replicas, and which of them the metrics file holds."""

from __future__ import annotations

import pytest

from hpctrain import read
from hpctrain.analysis.report.run_history import load_run_history
from hpctrain.config.loader import load_config_from_dict
from hpctrain.control.control_plane import REDUCE_EVERY_STEPS, ControlPlane
from hpctrain.sync.replica_layout import ReplicaLayout
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.control_allreduce import (
    LockstepStatsAllreduce,
    MaxReducedFlags,
    SummedStepStats,
)
from hpctrain.transport.threads import run_threads
from tests.support.recorded import lines
from tests.support.trained import trained

STEPS, REQUESTED_AT, STOP = 200, 100, 3


def run_control_plane(comm: Communicator, step_s: float) -> tuple[int, float, list[int]]:
    """Return the step at which rank 1's stop request arrives, the total loss, and its steps."""
    control_plane = ControlPlane(comm, ReplicaLayout.from_replica_indices(comm, range(comm.size)))
    stopped_at, losses, steps = 0, 0.0, []
    for step in range(1, STEPS + 1):
        is_requested = comm.rank == 1 and step >= REQUESTED_AT
        code = STOP if is_requested else 0
        maxima = MaxReducedFlags(code, seconds=step * step_s + comm.rank / 100)
        control_plane.start_allreduce(SummedStepStats(loss=1.0), maxima)
        control_plane.wait_for_replica_sums()
        control = control_plane.collect_finished_allreduces(step, done=step == STEPS)
        if control.sums:
            losses += control.sums.loss
            steps.append(step)
        if control.maxima and control.maxima.stop_code and not stopped_at:
            assert control.maxima.stop_code == STOP
            stopped_at = step
    return stopped_at, losses, steps


@pytest.mark.slow
@pytest.mark.parametrize(("step_s", "late"), [(0.001, 2 * REDUCE_EVERY_STEPS), (1.0, 6), (60.0, 2)])
def test_a_stop_reaches_all_replicas_within_seconds_or_two_steps(step_s, late):
    results = run_threads(3, lambda comm: run_control_plane(comm, step_s))
    assert len(set(map(str, results))) == 1, "equal on all ranks"
    stopped_at, losses, steps = results[0]
    assert REQUESTED_AT < stopped_at <= REQUESTED_AT + late
    assert losses == 3 * STEPS, "the sums keep their pace, whatever a step takes"
    assert steps == [*range(2 * REDUCE_EVERY_STEPS, STEPS, REDUCE_EVERY_STEPS), STEPS]


def test_a_step_has_a_second_allreduce_only_if_a_flag_changes():
    stop_codes = [(0, 0), (0, 0), (2, 5), (2, 5), (2, 0), (0, 0), (0, 0)]

    def run(comm):
        operations = []
        start = comm.iallreduce
        comm.iallreduce = lambda buffer, op="sum": operations.append(op) or start(buffer, op)
        message = LockstepStatsAllreduce(comm)
        for codes in stop_codes:
            flags = MaxReducedFlags(codes[comm.rank], seconds=7.0 + comm.rank)
            message.start(SummedStepStats(loss=1.0), flags)
            assert message.wait() == (
                SummedStepStats(loss=2.0),
                MaxReducedFlags(max(codes), seconds=7.0),
            )
        return operations.count("sum"), operations.count("max")

    assert run_threads(2, run) == [(7, 3)] * 2


APART = {"exchange": {"kind": "none"}, "sync": [{"kind": "average", "every": 4}]}
ENDS_EARLY = {"every_steps": 3, "keep_best": "loss", "patience": 2}


def tree(steps: int, **sections: object) -> dict[str, object]:
    return {
        "data": {"kind": "digits", "limit_train": 200, "limit_test": 20},
        "model": {"kind": "logistic"},
        "lr": {"base": 5.0},
        "batch": {"batch_global": 8},
        "train": {"steps": steps},
        "record": {"every_steps": 1, "progress": "none"},
    } | sections


@pytest.mark.slow
@pytest.mark.parametrize("left_at", [12, 24, 36])
def test_loss_sums_pending_at_a_stop_are_logged_after_the_resume(left_at, tmp_path):
    checkpoint = {"every_steps": left_at, "keep": 99}
    config = tree(40, **APART, checkpoint=checkpoint)
    uninterrupted = trained(config, [0, 1])
    run = uninterrupted.left_at(left_at, tmp_path / "run")
    options = TrainCommandOptions(out=run, resume="auto")
    run_threads(
        2, lambda comm: run_training(ProcessGroupInfo(comm), load_config_from_dict(config), options)
    )

    def logged(folder):
        return [(line["step"], line["loss"], line["accuracy"]) for line in lines(folder)]

    assert [step for step, *_ in logged(uninterrupted.folder)] == [32, 40]
    assert logged(run) == logged(uninterrupted.folder)


@pytest.mark.slow
@pytest.mark.parametrize("rules", [APART, {}], ids=["replicas", "one model"])
def test_a_run_that_stops_early_logs_its_last_step(rules):
    config = tree(60, **rules, evaluate=ENDS_EARLY, record={"every_steps": 50, "progress": "none"})
    run = trained(config, [0, 1])
    last = run.outcomes[0].step
    assert last < 60
    rows = lines(run.folder)
    assert rows[-1]["step"] == last
    assert rows[-1]["loss"] > 0
    assert rows[-1]["loss_to_step"] == (last if rules else None)


def test_startup_traffic_is_not_counted_for_any_step():
    sent = [line["bytes_sent_inter"] for line in lines(trained(tree(5), [0, 1]).folder)]
    assert sent[0] is None
    assert sent[1:] == [sent[1]] * 4


@pytest.mark.slow
def test_the_loss_of_replicas_is_shown_at_the_steps_that_it_covers():
    """Averaging after every step is dense training, whose loss is logged step by step."""
    config = tree(52, lr={"base": 0.05}, evaluate={"every_epochs": 0, "every_steps": 16})
    dense = [line["loss"] for line in lines(trained(config, [0, 1]).folder)]
    run = trained(config | APART | {"sync": [{"kind": "average", "every": 1}]}, [0, 1]).folder
    covered = [(line["loss_from_step"], line["loss_to_step"]) for line in lines(run)]
    assert covered == [(1, 16), (17, 32), (33, 52)]
    means = [sum(dense[first - 1 : last]) / (last - first + 1) for first, last in covered]
    curves = load_run_history(run).training_curves()
    assert curves["loss"].tolist() == pytest.approx(means, rel=1e-4)
    assert curves["step"].tolist() == [8.5, 24.5, 42.5]
    assert curves["samples"].tolist() == [68, 196, 340]
    exported = {row["step"]: row["training_loss"] for row in read(run)}
    assert [exported[last] for _, last in covered] == pytest.approx(means, rel=1e-4)
