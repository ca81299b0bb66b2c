"""A run that is made longer or shorter gets the schedule of its new length, or is refused."""

from __future__ import annotations

import copy
import shutil
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.optim import lr_scheduler as lr

from hpctrain.custom_loop.resume.schedule_rescaling import ScheduleRescaler
from hpctrain.errors import ConfigError
from hpctrain.runs.resume_warnings import ResumeWarnings, read_resume_warnings
from hpctrain.transport.threads import RankError
from tests.support.stoppable_job import launch
from tests.unit.custom_loop import test_schedule_rescaling as resizing

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]


class Decay:
    def __init__(self, total):
        self.total = total

    def __call__(self, step):
        return 1 - step / self.total


class OwnRate(lr.LRScheduler):
    def __init__(self, optimizer, total):
        self.total = total
        super().__init__(optimizer)

    def get_lr(self):
        return [rate * (1 - self.last_epoch / self.total) for rate in self.base_lrs]


class OwnStep:
    def __init__(self, optimizer, total):
        self.optimizer, self.total, self.count = optimizer, total, 0

    def step(self):
        self.count += 1
        self.optimizer.param_groups[0]["lr"] = 0.1 * (1 - self.count / self.total)

    def state_dict(self):
        return {"total": self.total, "count": self.count}

    def load_state_dict(self, state):
        vars(self).update(state)


def accelerated(optimizer, steps):
    from accelerate.scheduler import AcceleratedScheduler

    cosine = lr.CosineAnnealingLR(optimizer, steps)
    return AcceleratedScheduler(cosine, optimizer, step_with_optimizer=False)


SCHEDULES = resizing.SCHEDULES | {
    "cosine to zero": lambda o, n: lr.CosineAnnealingLR(o, np.int64(n)),
    "linear": lambda o, n: lr.LinearLR(o, 1.0, 0.0, n),
    "exponential": lambda o, n: lr.ExponentialLR(o, 0.1 ** (1 / n)),
    "closure": resizing.linear_lambda,
    "hidden length": resizing.lambda_of_hidden_length,
    "partial": lambda o, n: lr.LambdaLR(o, partial(resizing.warm_linear, warmup=2, total=n)),
    "callable": lambda o, n: lr.LambdaLR(o, Decay(n)),
    "nested function": lambda o, n: lr.SequentialLR(
        o, [lr.ConstantLR(o), resizing.linear_lambda(o, n - 2)], [2]
    ),
    "subclass": OwnRate,
}


def train(out, build, epochs, stop_at=None, *, per_epoch=False, place="given", **options):
    """Return the rate and momentum of each of the job's batches. Without `out`, it is plain."""
    seen = []

    def script(job):
        create = partial(build, job.optimizer, epochs * (1 if per_epoch else 4))
        scheduler = None if place == "after track" else create()
        given = {"scheduler": scheduler} if place == "given" else {}
        plain = nullcontext(SimpleNamespace(epochs=range))
        with job.track(**given, **options) if out else plain as track:
            scheduler = scheduler or create()
            for _ in track.epochs(epochs):
                for inputs in job.batches() if out else job.loader:
                    group = job.optimizer.param_groups[0]
                    seen.append((group["lr"], group["momentum"]))
                    job.loss(inputs).backward()
                    job.optimizer.step()
                    if not per_epoch:
                        scheduler.step()
                if per_epoch:
                    scheduler.step()

    launch(script, out, stop_at)
    return seen


def step_without_a_run(build, length, steps, saved=None):
    """Return each step's rate and momentum, and the state from which another call continues."""
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.1, momentum=0.9)
    scheduler = build(optimizer, length)
    comm = SimpleNamespace(rank=0)
    rescaler = ScheduleRescaler(comm, {"scheduler": scheduler}, {}, ResumeWarnings(False, 0))
    if saved:
        optimizer.load_state_dict(saved[0])
        scheduler.load_state_dict(saved[1])
        rescaler.history.load_record(saved[2], is_restart=False)
    rescaler.history.declare_length(length, counts_epochs=False, is_saved_loop=True)
    rescaler.move_schedules()
    seen = []
    for _ in range(steps):
        seen.append((optimizer.param_groups[0]["lr"], optimizer.param_groups[0]["momentum"]))
        scheduler.step()
    state = optimizer.state_dict(), scheduler.state_dict(), rescaler.checkpoint_entries()
    return seen, copy.deepcopy(state)


@pytest.mark.parametrize(
    "build",
    [
        *(pytest.param(build, id=name) for name, build in SCHEDULES.items()),
        pytest.param(accelerated, marks=pytest.mark.frameworks("accelerate")),
    ],
)
def test_a_scheduler_has_the_rates_of_a_plain_one_of_its_new_length(build):
    """Extend a finished schedule, resume it, extend the running schedule, and shorten it."""
    saved = None
    for length, start, end in [(16, 0, 16), (32, 16, 18), (32, 18, 21), (48, 21, 26), (32, 26, 32)]:
        seen, saved = step_without_a_run(build, length, end - start, saved)
        plain, _ = step_without_a_run(build, length, end)
        assert seen == plain[start:]


@pytest.mark.parametrize(
    ("name", "per_epoch", "place"),
    [
        ("cosine to zero", False, "given"),
        ("hidden length", True, "before track"),
        ("subclass", True, "after track"),
    ],
)
def test_an_extended_run_follows_its_new_length_also_after_a_stop(name, per_epoch, place, tmp_path):
    job = partial(train, build=SCHEDULES[name], per_epoch=per_epoch, place=place)
    job(tmp_path, epochs=2)
    rates = job(tmp_path, epochs=4, stop_at=10) + job(tmp_path, epochs=4)
    assert rates == job(None, epochs=4)[8:]
    assert not read_resume_warnings(tmp_path)


def test_a_checkpoint_without_declarations_can_be_extended(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(ScheduleRescaler, "checkpoint_entries", lambda _: {})
        for place in ("given", "before track"):
            train(tmp_path / place, lr.CosineAnnealingLR, 2, place=place)
    for place in ("given", "before track"):
        rates = train(tmp_path / place, lr.CosineAnnealingLR, 3, place=place)
        assert rates == train(None, lr.CosineAnnealingLR, 3)[8:]


def with_action(scheduler, act):
    """Return an object that the loop steps in place of a scheduler, which hpctrain finds."""

    def step():
        scheduler.step()
        act(scheduler)

    return SimpleNamespace(step=step, scheduler=scheduler)


def halve_once(scheduler):
    if scheduler.last_epoch == 2:
        scheduler.optimizer.param_groups[0]["lr"] /= 2


def test_a_schedule_without_a_length_continues_unchanged(tmp_path):
    def build(optimizer, steps):
        return with_action(lr.StepLR(optimizer, 3, 0.7), halve_once)

    rates = [rate for n in (2, 4) for rate in train(tmp_path, build, n, place="before track")]
    assert rates == train(None, build, 4)


def test_a_rate_that_the_script_has_halved_stays_halved(tmp_path):
    def build(optimizer, steps):
        return with_action(lr.CosineAnnealingLR(optimizer, steps), halve_once)

    train(tmp_path, build, 2, 5, place="before track")
    rates = train(tmp_path, build, 4, place="before track")
    assert np.allclose(rates, train(None, build, 4)[5:], rtol=1e-12, atol=0)


def test_a_separate_warmup_does_not_lower_the_extended_schedule(tmp_path):
    def build(optimizer, steps):
        warmup = lr.LinearLR(optimizer, 0.1, total_iters=3)
        both = with_action(lr.CosineAnnealingLR(optimizer, steps), lambda _: warmup.step())
        both.warmup = warmup
        return both

    train(tmp_path, build, 2, place="before track")
    rates = train(tmp_path, build, 4, place="before track")
    assert np.allclose(rates, train(None, build, 4)[8:], rtol=1e-12, atol=0)


@pytest.mark.parametrize("is_given", [False, True])
def test_a_length_that_the_loop_changes_survives_a_resume(is_given, tmp_path):
    def script(job):
        scheduler = lr.CosineAnnealingLR(job.optimizer, 6)
        with job.track(**({"scheduler": scheduler} if is_given else {})) as track:
            for _ in track.epochs(4):
                job.train(scheduler.step)
                scheduler.T_max += 5

    for stop_at in (6, 11):
        launch(script, tmp_path / "parts", stop_at)
    assert launch(script, tmp_path / "parts") == launch(script, tmp_path / "whole")


@pytest.mark.parametrize("per_epoch", [True, False])
def test_the_rest_of_a_length_is_no_new_length(per_epoch, tmp_path):
    def rest(optimizer, length):
        return lr.CosineAnnealingLR(optimizer, length * 3 // 4)  # one of four epochs is done

    expected = train(None, lr.CosineAnnealingLR, 4, per_epoch=per_epoch)
    first = train(tmp_path, lr.CosineAnnealingLR, 4, 5, per_epoch=per_epoch)
    assert first + train(tmp_path, rest, 4, per_epoch=per_epoch) == expected


@pytest.mark.parametrize("batch_size", [2, 8])
def test_a_schedule_ends_with_the_run_after_a_change_of_the_batch_size(batch_size, tmp_path):
    def script(job, size):
        job.loader = torch.utils.data.DataLoader(torch.ones(32, 4), batch_size=size)
        scheduler = lr.CosineAnnealingLR(job.optimizer, 4 * len(job.loader))
        rates = []
        with job.track(scheduler=scheduler) as track:
            for _ in track.epochs(4):
                job.train(scheduler.step)
                rates += scheduler.get_last_lr()
        return rates

    launch(script, tmp_path, 11, size=4)
    rates = launch(script, tmp_path, size=batch_size)[0][2]
    assert rates == pytest.approx([0.05 * (1 + np.cos(np.pi * n / 4)) for n in (2, 3, 4)])


def test_more_steps_with_another_batch_size_get_the_longer_schedule(tmp_path):
    def script(job, size, steps):
        job.loader = torch.utils.data.DataLoader(torch.ones(512, 4), batch_size=size)
        scheduler = lr.CosineAnnealingLR(job.optimizer, steps)
        with job.track(scheduler=scheduler) as track:
            for _, inputs in zip(track.steps(steps), job.loader, strict=False):
                job.loss(inputs).backward()
                job.optimizer.step()
                scheduler.step()
        return scheduler.T_max, scheduler.last_epoch

    launch(script, tmp_path, size=2, steps=8)
    assert launch(script, tmp_path, size=4, steps=24)[0][2] == (24, 24)


def test_a_schedulers_progress_that_the_script_loads_is_no_new_length(tmp_path):
    def loading(optimizer, steps):
        scheduler = OwnStep(optimizer, steps)
        scheduler.count = 4
        return scheduler

    rates = train(tmp_path, OwnStep, 3, 6) + train(tmp_path, loading, 3)
    assert rates == train(None, OwnStep, 3)


@pytest.mark.parametrize(
    ("build", "epochs", "cause"),
    [
        (OwnStep, 4, "total was 12 and is now 16, but it has its own step method"),
        (SCHEDULES["one cycle"], 1, "total_steps was 12 and is now 4.*fails to reach step 6"),
    ],
)
def test_a_length_that_cannot_be_followed_is_refused_and_loses_nothing(
    build, epochs, cause, tmp_path
):
    rates = train(tmp_path, build, 3, 6)
    with pytest.raises(RankError, match=cause) as caught:
        train(tmp_path, build, epochs)
    assert isinstance(caught.value.__cause__, ConfigError)
    assert rates + train(tmp_path, build, 3) == train(None, build, 3)


def test_ignore_warnings_keeps_the_checkpoints_schedule_in_place_of_a_refusal(tmp_path):
    train(tmp_path, OwnStep, 3, 6)
    rates = train(tmp_path, OwnStep, 4, ignore_warnings=["changed"])
    assert rates[:6] == train(None, OwnStep, 3)[6:]


@pytest.mark.parametrize("epochs", [8, 6])
def test_more_epochs_on_more_ranks_are_refused_until_one_changes_first(
    epochs, tmp_path, monkeypatch
):
    resizing.job(tmp_path / "run", 1, lr.CosineAnnealingLR, 3)
    monkeypatch.setattr(resizing, "EPOCHS", epochs)
    refused = shutil.copytree(tmp_path / "run", tmp_path / "copy")  # the script keeps its lock
    with pytest.raises(RankError, match="both the number of epochs and their batches"):
        resizing.job(refused, 2, lr.CosineAnnealingLR)
    resizing.job(tmp_path / "run", 1, lr.CosineAnnealingLR, 2)
    rates = resizing.job(tmp_path / "run", 2, lr.CosineAnnealingLR, 3)
    plain = resizing.plain_rates(lr.CosineAnnealingLR, 12 * epochs)
    assert rates == pytest.approx(plain[2:5], rel=1e-9)
