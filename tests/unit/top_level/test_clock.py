"""Step and sample counters of asynchronous runs, and interval triggers, across a resume."""

from __future__ import annotations

import pytest
import torch

from hpctrain.clock import TrainingClock
from hpctrain.config.loader import load_config_from_dict
from hpctrain.migrations.checkpoint import upgrade_checkpoint
from hpctrain.state import Placed, State
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.recorded import lines


def train(folder, ranks, tree):
    """Train for the configured length, resuming from the folder's checkpoint if any."""
    loaded = load_config_from_dict(
        {
            "data": {"kind": "digits"}, "model": {"kind": "logistic"}, "lr": {"base": 0.01},
            "batch": {"batch_global": 64}, "evaluate": {"every_epochs": 0},
            "record": {"progress": "none", "every_steps": 1},
        }
        | tree
    )  # fmt: skip
    options = TrainCommandOptions(out=folder, resume="auto")
    return run_threads(
        ranks, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options), only_waits=True
    )[0]


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [(4, 2), (2, 4)])
def test_asynchronous_sample_count_survives_a_change_of_world_size(tmp_path, before, after):
    rule = {"kind": "elastic", "every": 3, "asynchronous": True}
    tree = {"exchange": {"kind": "none"}, "sync": [rule]}
    first = train(tmp_path / "run", before, tree | {"train": {"samples": 1000}})
    second = train(tmp_path / "run", after, tree | {"train": {"samples": 2000}})
    logged = [line["samples"] for line in lines(tmp_path / "run") if line["attempt"] == 2]
    assert first.samples < logged[0] < first.samples + 500
    assert second.samples == pytest.approx(64 * second.step, abs=200)


def test_a_legacy_clock_without_summed_samples_resumes():
    """Release 0.1.0 stored a rank's steps and samples, or their mean over ranks."""
    local = Placed(torch.tensor([12.0, 190.0], dtype=torch.float64), "per_rank", "mean")
    clock = TrainingClock(1000, 4000, None, asynchronous=True)
    parts = upgrade_checkpoint({"clock": State({"own": local}, {"step": 10, "samples": 640})}, 1)
    clock.load_state(parts["clock"])
    assert (clock.local_step, clock.samples) == (12, 640)
    clock.count_step(64, 16)
    clock.set_from_allreduced_counts(4 * clock.local_step, 4 * clock.local_samples, 4)
    assert (clock.step, clock.samples) == (13, 704)


def test_a_synchronous_run_resumes_asynchronously():
    together, apart = (
        TrainingClock(1000, 4000, None),
        TrainingClock(1000, 4000, None, asynchronous=True),
    )
    together.count_step(64, 16)
    apart.load_state(together.state())
    again = TrainingClock(1000, 4000, None, asynchronous=True)
    apart.count_step(64, 16)
    again.load_state(apart.state())
    again.set_from_allreduced_counts(4 * again.local_step, 4 * again.local_samples, 4)
    assert (again.step, again.samples) == (2, 128)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("short", "long", "expected"),
    [
        ({"every_steps": 2}, {"every_steps": 10}, [30, 40, 50]),
        ({"every_epochs": 0.1}, {"every_epochs": 1}, [23, 46, 50]),
        ({"every_steps": 10}, {"every_steps": 10}, [20, 30, 40, 50]),
    ],
    ids=["steps", "epochs", "due where the first start ended"],
)
def test_a_resumed_run_evaluates_at_its_new_interval(tmp_path, short, long, expected):
    evaluate = {"every_epochs": 0}
    train(tmp_path / "run", 1, {"train": {"steps": 20}, "evaluate": evaluate | short})
    train(tmp_path / "run", 1, {"train": {"steps": 50}, "evaluate": evaluate | long})
    logged = [line["step"] for line in lines(tmp_path / "run", "eval") if line["attempt"] == 2]
    assert logged == expected


@pytest.mark.slow
@pytest.mark.parametrize("batch", [16, 64, 200])
def test_the_schedule_ends_with_the_run_after_a_resume_with_another_batch_size(tmp_path, batch):
    tree = {"lr": {"base": 0.1, "schedule": "cosine"}}
    train(tmp_path / "run", 1, tree | {"train": {"steps": 20}})
    train(tmp_path / "run", 1, tree | {"train": {"steps": 60}, "batch": {"batch_global": batch}})
    logged = {line["step"]: line["lr"] for line in lines(tmp_path / "run")}
    assert logged[21] > 0.02
    assert 0.0 < logged[60] < 0.001
