"""What only one epoch creates is refused, and similar scripts resume."""

from __future__ import annotations

import runpy
from textwrap import indent

import pytest

from hpctrain.errors import ConfigError, UsageError
from hpctrain.transport.threads import RankError
from tests.support.stoppable_job import launch

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

SCRIPT = """
import argparse
import torch
from torch.optim.lr_scheduler import LinearLR, StepLR

START = 1
args = argparse.Namespace(start=1, never=-1, enabled=False)

def build(job, momentum=0.5):
    return torch.optim.SGD(job.model.parameters(), lr=0.01, momentum=momentum)

def slow_down(optimizer):
    optimizer.param_groups[0]["lr"] = 0.01
    return optimizer

def script(job, **options):
    late = None
    state = {{"epoch": 0}}
    with job.track(state=state, **options) as track:
{before}
        for epoch in track.epochs(4):
            state["epoch"] = epoch
{creation}
            job.train()
            if late:
                late.step()
"""
CREATE = "late = StepLR(job.optimizer, 2)"


def load(folder, creation, before=""):
    path = folder / "script.py"
    parts = {"before": indent(before, " " * 8), "creation": indent(creation, " " * 12)}
    path.write_text(SCRIPT.format(**parts))
    return runpy.run_path(str(path))["script"]


@pytest.mark.parametrize(
    ("creation", "before"),
    [
        (f"if epoch == 1: {CREATE}", ""),
        (f"if epoch == START: {CREATE}", "late = LinearLR(job.optimizer)"),
        ("if epoch == args.start: late = torch.optim.swa_utils.AveragedModel(job.model)", ""),
    ],
)
def test_a_creation_that_a_resume_would_skip_is_refused_before_training(creation, before, tmp_path):
    with pytest.raises(RankError, match="sets late only if epoch == ") as caught:
        launch(load(tmp_path, creation, before), tmp_path / "run", stop_at=1)
    assert isinstance(caught.value.__cause__, UsageError)


def test_the_refusal_can_be_ignored_and_spares_a_resumed_job(tmp_path):
    script = load(tmp_path, f"if epoch == 1: {CREATE}")
    assert launch(script, tmp_path / "run", 2, ignore_warnings=["state"]) == [None]
    assert launch(script, tmp_path / "run") != [None]


@pytest.mark.parametrize(
    ("creation", "before"),
    [
        (f"if epoch >= 1 and late is None: {CREATE}", ""),
        (f"if epoch == 1: {CREATE}", f'if state["epoch"] > 1: {CREATE}'),
        (f"if epoch == first: {CREATE}", 'first = max(1, state["epoch"])'),
        (f"if epoch == args.start: {CREATE}", 'args.start = max(1, state["epoch"])'),
        (f"if epoch == 1: {CREATE}", "late = StepLR(job.optimizer, 3)"),
        (f"if epoch == 3: {CREATE}", ""),
        (f"if epoch == args.never: {CREATE}", ""),
        (f"if args.enabled:\n    if epoch == 1: {CREATE}", ""),
        (f"late = None\nif epoch == 0: {CREATE}", ""),
        ("if epoch == 0: late = LinearLR(job.optimizer, total_iters=1)", ""),
        ("if epoch == 0: once = StepLR(job.optimizer, 1)\nif epoch < 1: once.step()", ""),
    ],
)
def test_a_similar_script_resumes_exactly(creation, before, tmp_path):
    script = load(tmp_path, creation, before)
    assert launch(script, tmp_path / "parts", 10) == [None]
    assert launch(script, tmp_path / "parts") == launch(script, tmp_path / "whole")


SWITCH = "if epoch == 1: job.optimizer = build(job)"


@pytest.mark.parametrize(
    "creation",
    [
        SWITCH,
        "second = build(job)\nif epoch == 1: job.optimizer = second",
        "if epoch == 1: job.optimizer = torch.optim.Adam(job.model.parameters())",
        "if epoch == 1: job.optimizer, _ = (lambda: (build(job), 0))()",
        "if epoch == 1: late = build(job)\nif late: late.zero_grad()",
    ],
)
def test_an_optimizer_for_a_later_stage_is_refused_before_training(creation, tmp_path):
    with pytest.raises(RankError, match=r"UsageError.*sets \S+ only if epoch == 1"):
        launch(load(tmp_path, creation), tmp_path / "run", stop_at=1)


@pytest.mark.parametrize("momentum", [0, 0.5])
def test_no_resume_falls_back_to_the_first_optimizer(momentum, tmp_path):
    creation = f"if epoch in (1, 9): job.optimizer = build(job, {momentum})"
    script = load(tmp_path, creation)
    assert launch(script, tmp_path / "parts", 10) == [None]
    with pytest.raises(RankError, match="had replaced the optimizer in") as caught:
        launch(script, tmp_path / "parts")
    assert isinstance(caught.value.__cause__, ConfigError)
    expected = launch(script, tmp_path / "whole")
    before = f"second = build(job, {momentum})"
    corrected = load(tmp_path, "if epoch >= 1: job.optimizer = second", before)
    assert launch(corrected, tmp_path / "parts") == expected


@pytest.mark.parametrize(
    ("creation", "before"),
    [
        ("if epoch >= 1: job.optimizer = second", "second = build(job)"),
        (
            "if epoch >= 1 and job.optimizer is first: job.optimizer = build(job)",
            "first = job.optimizer",
        ),
        ("if epoch >= 1 and not done: job.optimizer, done = build(job), True", "done = False"),
        (SWITCH, 'if state["epoch"] > 1: job.optimizer = build(job)'),
        ("job.optimizer = build(job)", ""),
        ("if epoch == 1: job.optimizer = slow_down(job.optimizer)", ""),
        (
            "if epoch == 0: job.optimizer = build(job)\nif epoch == 1: job.optimizer = first",
            "first = job.optimizer",
        ),
    ],
)
def test_other_ways_to_change_the_optimizer_resume_exactly(creation, before, tmp_path):
    script = load(tmp_path, creation, before)
    assert launch(script, tmp_path / "parts", 10) == [None]
    assert launch(script, tmp_path / "parts") == launch(script, tmp_path / "whole")
