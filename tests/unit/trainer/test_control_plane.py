"""How soon all replicas hear what one of them says, and what of it the record holds."""

from __future__ import annotations

import pytest
from recorded import lines
from trained import trained

from hpctrain.config.loader import load_config_from_dict
from hpctrain.sync.replicas import ReplicaLayout
from hpctrain.trainer.builder import ProcessGroupInfo, StartOptions
from hpctrain.trainer.control_plane import REDUCE_EVERY_STEPS, ControlPlane
from hpctrain.trainer.entrypoint import run_training
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.control_message import MaxStats, SumStats
from hpctrain.transport.threads import run_threads

STEPS, ASKED_AT, STOP = 200, 100, 3


def told(comm: Communicator, step_s: float) -> tuple[int, float, list[int]]:
    """Step at which a stop that rank 1 was asked for is heard, all losses, steps of their sums."""
    agreement = ControlPlane(comm, ReplicaLayout.from_assignment(comm, range(comm.size)))
    heard_at, losses, steps = 0, 0.0, []
    for step in range(1, STEPS + 1):
        asked = comm.rank == 1 and step >= ASKED_AT
        code = STOP if asked else 0
        maxima = MaxStats(code, seconds=step * step_s + comm.rank / 100)
        agreement.start_allreduce(SumStats(loss=1.0), maxima)
        agreement.wait_for_replica()
        news = agreement.collect_reduced(step, done=step == STEPS)
        if news.sums:
            losses += news.sums.loss
            steps.append(step)
        if news.maxima and news.maxima.stop_code and not heard_at:
            assert news.maxima.stop_code == STOP
            heard_at = step
    return heard_at, losses, steps


@pytest.mark.parametrize(("step_s", "late"), [(0.001, 2 * REDUCE_EVERY_STEPS), (1.0, 6), (60.0, 2)])
def test_a_stop_reaches_all_replicas_within_seconds_or_two_steps(step_s, late):
    found = run_threads(3, lambda comm: told(comm, step_s))
    assert len(set(map(str, found))) == 1, "equal on all ranks"
    heard_at, losses, steps = found[0]
    assert ASKED_AT < heard_at <= ASKED_AT + late
    assert losses == 3 * STEPS, "the sums keep their pace, whatever a step takes"
    assert steps == [*range(2 * REDUCE_EVERY_STEPS, STEPS, REDUCE_EVERY_STEPS), STEPS]


APART = {"exchange": {"kind": "none"}, "sync": [{"kind": "average", "every": 4}]}
ENDS_EARLY = {"every_steps": 3, "keep_best": "loss", "patience": 2}


def tree(steps: int, **more: object) -> dict[str, object]:
    return {
        "data": {"kind": "digits", "limit_train": 200, "limit_test": 20},
        "model": {"kind": "logistic"},
        "lr": {"base": 5.0},
        "batch": {"batch_global": 8},
        "train": {"steps": steps},
        "record": {"every_steps": 1, "progress": "none"},
    } | more


@pytest.mark.parametrize("left_at", [12, 24, 36])
def test_what_replicas_said_before_a_stop_is_in_the_record_after_it(left_at, tmp_path):
    checkpoint = {"every_steps": left_at, "keep": 99}
    config = tree(40, **APART, checkpoint=checkpoint)
    whole = trained(config, [0, 1])
    run = whole.left_at(left_at, tmp_path / "run")
    options = StartOptions(out=run, resume="auto")
    run_threads(
        2, lambda comm: run_training(ProcessGroupInfo(comm), load_config_from_dict(config), options)
    )

    def told(folder):
        return [(line["step"], line["loss"], line["accuracy"]) for line in lines(folder)]

    assert [step for step, *_ in told(whole.folder)] == [32, 40]
    assert told(run) == told(whole.folder)


@pytest.mark.parametrize("rules", [APART, {}], ids=["replicas", "one model"])
def test_a_run_that_ends_early_has_a_line_for_its_last_step(rules):
    config = tree(60, **rules, evaluate=ENDS_EARLY, record={"every_steps": 50, "progress": "none"})
    run = trained(config, [0, 1])
    last = run.outcomes[0].step
    assert last < 60
    told = lines(run.folder)
    assert told[-1]["step"] == last
    assert told[-1]["loss"] > 0


def test_the_bytes_of_the_start_are_of_no_step():
    sent = [line["bytes_sent_inter"] for line in lines(trained(tree(5), [0, 1]).folder)]
    assert sent[0] is None
    assert sent[1:] == [sent[1]] * 4
