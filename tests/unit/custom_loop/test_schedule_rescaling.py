"""A learning rate schedule continues at the same fraction of the training on another world size."""

from __future__ import annotations

import itertools
import math
from contextlib import suppress
from fractions import Fraction
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as lr
from torch.utils.data import DataLoader, DistributedSampler

import hpctrain
from hpctrain.custom_loop.batch_size.schedules import ScheduleFollower
from hpctrain.custom_loop.resume import run_lock
from hpctrain.custom_loop.resume.epoch_scale import EpochScale
from hpctrain.errors import EXIT_STOPPED
from hpctrain.runs.resume_warnings import read_resume_warnings
from hpctrain.transport.threads import RankError, run_threads
from tests.support.resuming import mlp

pytestmark = pytest.mark.slow

EPOCHS, SAMPLES = 4, 24


def warm_cosine(optimizer, steps, warmup):
    first = lr.LinearLR(optimizer, 0.1, total_iters=warmup)
    second = lr.CosineAnnealingLR(optimizer, steps - warmup)
    return lr.SequentialLR(optimizer, [first, second], [warmup])


def linear_lambda(optimizer, steps):
    return lr.LambdaLR(optimizer, lambda step: 1 - step / steps)


def lambda_of_hidden_length(optimizer, steps):
    batches = range(steps)
    return lr.LambdaLR(optimizer, lambda step: 1 - step / len(batches))


SCHEDULES = {
    "cosine": lambda o, n: lr.CosineAnnealingLR(o, n, eta_min=0.01),
    "one cycle": lambda o, n: lr.OneCycleLR(o, 0.1, n),
    "polynomial": lambda o, n: lr.PolynomialLR(o, n, 2),
    "step": lambda o, n: lr.StepLR(o, n // 4),
    "milestones": lambda o, n: lr.MultiStepLR(o, [n * 3 // 8, n * 3 // 4]),
    "restarts": lambda o, n: lr.CosineAnnealingWarmRestarts(o, n // 4, 2),
    "cyclic": lambda o, n: lr.CyclicLR(o, 0.01, 0.1, n // 4),
    "warmup": lambda o, n: warm_cosine(o, n, n // 2),
    "fixed warmup": lambda o, n: warm_cosine(o, n, 5),
    "chained": lambda o, n: lr.ChainedScheduler(
        [lr.LinearLR(o, 0.1, total_iters=n // 2), lr.CosineAnnealingLR(o, n)]
    ),
}


def step_each_batch(scheduler, epoch, loader):
    scheduler.step()


def job(out, ranks, build, stop_after=None, after_batch=step_each_batch, loading="tracked"):
    """Train until the end or for `stop_after` batches, and return each batch's learning rate."""
    rates = []

    def script(comm):
        data = list(range(SAMPLES))
        model = nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        loader = DataLoader(data, 1, sampler=DistributedSampler(data, comm.size, comm.rank))
        if loading == "shared":
            track = hpctrain.attach(model, optimizer, comm=comm)
            loader = hpctrain.share(DataLoader(data, 1), per_rank=True, comm=comm)
        scheduler = build(optimizer, EPOCHS * len(loader))
        given = {"scheduler": scheduler, "out": out}
        if loading != "untracked":
            given["loader"] = loader
        if loading == "shared":
            track.track(**given)
        else:
            track = hpctrain.track(model, optimizer, comm=comm, **given)
        for epoch in track.epochs(EPOCHS):
            if loading != "shared":
                loader.sampler.set_epoch(epoch)
            for _ in loader:
                if comm.rank == 0:
                    rates.append(optimizer.param_groups[0]["lr"])
                    if len(rates) == stop_after:
                        track._context.resume_manager._run_manager.stop._stop_file_seen = True
                optimizer.zero_grad()
                model(torch.zeros(1)).square().backward()
                optimizer.step()
                after_batch(scheduler, epoch, loader)
        track.join()

    if stop_after is None:
        run_threads(ranks, script)
    else:
        with pytest.raises(RankError) as stopped:
            run_threads(ranks, script)
        assert stopped.value.__cause__.code == EXIT_STOPPED
    return rates


def plain_rates(build, steps):
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.1, momentum=0.9)
    scheduler = build(optimizer, steps)
    rates = []
    for _ in range(steps):
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    return rates


def changes(out):
    return [text for category, text in read_resume_warnings(out) if category == "changed"]


@pytest.mark.parametrize("name", SCHEDULES)
def test_a_resized_run_follows_the_schedule_of_its_final_world_size(name, tmp_path):
    build = SCHEDULES[name]
    for ranks, batches in [(3, 10), (1, 7), (2, 2)]:
        job(tmp_path, ranks, build, batches)
    rates = job(tmp_path, 2, build)
    assert rates == pytest.approx(plain_rates(build, 48)[-len(rates) :])
    assert not changes(tmp_path)


@pytest.mark.parametrize("loading", ["tracked", "shared", "untracked"])
def test_a_rescaled_schedule_logs_its_new_step_and_batch_size(loading, tmp_path, capfd):
    job(tmp_path, 2, lr.CosineAnnealingLR, 5, loading=loading)
    rates = job(tmp_path, 1, lr.CosineAnnealingLR, loading=loading)
    assert rates == pytest.approx(plain_rates(lr.CosineAnnealingLR, 96)[-len(rates) :])
    text = capfd.readouterr().err
    assert text.count(f"of 48, and continues at step {96 - len(rates)} of 96") == 1
    assert ("the global batch size was 2 and is now 1" in text) == (loading != "untracked")


@pytest.mark.parametrize("stop_after", [14, 23, 30])
def test_warm_restarts_keep_their_rate_in_a_later_period(stop_after, tmp_path):
    build = SCHEDULES["restarts"]
    job(tmp_path, 2, build, stop_after)
    rates = job(tmp_path, 1, build)
    assert rates == pytest.approx(plain_rates(build, 96)[-len(rates) :])


class CustomSchedule:
    def step(self): ...

    def state_dict(self):
        return {}

    def load_state_dict(self, state): ...


def steps_job(out, ranks, build, stop_at=None, *, is_nested=False):
    """Make one epoch's updates of two batches over `steps`, and return their indices."""

    def script(comm):
        model, steps = mlp(), []
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader = DataLoader(range(40), sampler=DistributedSampler(range(40), ranks, comm.rank))
        given = {"loader": loader, "scheduler": build(optimizer, len(loader) // 2), "out": out}
        with suppress(SystemExit), hpctrain.track(model, optimizer, comm=comm, **given) as track:
            for _ in track.epochs(1) if is_nested else [0]:
                batches = itertools.chain.from_iterable([loader] * (1 if is_nested else 2))
                for step in track.steps(len(loader) // 2):
                    next(batches), next(batches)
                    model(torch.zeros(4)).mean().backward()
                    optimizer.step()
                    given["scheduler"].step()
                    steps.append(step)
                    track._context.resume_manager._run_manager.stop._stop_file_seen = (
                        step == stop_at
                    )
        return steps

    return run_threads(ranks, script)[0]


@pytest.mark.cross_product
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(("old", "new"), [(1, 2), (2, 1)])
def test_a_loop_over_steps_continues_at_the_same_fraction(old, new, is_nested, tmp_path):
    steps_job(tmp_path, old, lr.CosineAnnealingLR, 6, is_nested=is_nested)
    steps = steps_job(tmp_path, new, lr.CosineAnnealingLR, is_nested=is_nested)
    assert steps[0] == pytest.approx(7 * old / new, abs=2)  # up to two batches are repeated
    assert steps[-1] == 20 // new - 1
    assert not changes(tmp_path)


@pytest.mark.parametrize("build", [lambda_of_hidden_length, lambda *_: CustomSchedule()])
def test_the_step_count_is_not_rescaled_if_the_schedule_cannot_be(build, tmp_path):
    steps_job(tmp_path, 1, build, 6)
    assert steps_job(tmp_path, 2, build) == [7, 8, 9]
    assert any("track.steps continues at 7 of 10" in text for text in changes(tmp_path))


@pytest.mark.parametrize(("arguments", "expected"), [([], []), (["--longer"], [*range(10, 20)])])
def test_new_arguments_extend_a_complete_run(arguments, expected, tmp_path, monkeypatch):
    monkeypatch.setattr(run_lock, "find_own_arguments", list)
    steps_job(tmp_path, 2, lr.CosineAnnealingLR)
    monkeypatch.setattr(run_lock, "find_own_arguments", lambda: arguments)
    monkeypatch.setenv("HPCTRAIN_CONTINUE", str(tmp_path))
    assert steps_job(tmp_path, 1, lr.CosineAnnealingLR) == expected
    assert bool(changes(tmp_path)) == bool(expected)


@pytest.mark.parametrize(("is_nested", "total", "stop_at"), [(False, 16, 9), (True, 23, 14)])
def test_ranks_with_unequal_loaders_rescale_to_the_same_step(is_nested, total, stop_at, tmp_path):
    def script(comm):
        model, steps, seen = mlp(), total // comm.size, []
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader = DataLoader(range(comm.rank, 23, comm.size))
        scheduler = lr.CosineAnnealingLR(optimizer, steps)
        given = {"loader": loader, "scheduler": scheduler, "out": tmp_path}
        with suppress(SystemExit), hpctrain.track(model, optimizer, comm=comm, **given) as track:
            stop = track._context.resume_manager._run_manager.stop
            for _ in track.epochs(1) if is_nested else [0]:
                for step, _ in zip(track.steps(steps), loader, strict=False):
                    seen.append((step, optimizer.param_groups[0]["lr"]))
                    assert comm.allgather_json(step) == [step] * comm.size
                    optimizer.step()
                    scheduler.step()
                    stop._stop_file_seen = step == stop_at
        return seen

    run_threads(1, script)
    first, second = run_threads(2, script)
    assert first == second
    assert first[-1][0] == total // 2 - 1


def test_a_schedule_of_fixed_length_is_not_rescaled(tmp_path):
    def build(optimizer, steps):
        return lr.OneCycleLR(optimizer, 0.1, 200)

    rates = job(tmp_path, 2, build, 15) + job(tmp_path, 1, build)
    assert rates == plain_rates(build, len(rates))
    assert not changes(tmp_path)


def test_a_schedule_that_counts_epochs_is_not_rescaled(tmp_path):
    def build(optimizer, steps):
        return linear_lambda(optimizer, EPOCHS)

    def step_each_epoch(scheduler, epoch, loader):
        if loader.batch == len(loader):
            scheduler.step()

    job(tmp_path, 2, build, 15, step_each_epoch)
    rates = job(tmp_path, 1, build, None, step_each_epoch)
    assert list(dict.fromkeys(rates)) == plain_rates(build, EPOCHS)[1:]
    assert not changes(tmp_path)


def test_a_manual_learning_rate_change_survives_rescaling(tmp_path):
    def halve_once(scheduler, epoch, loader):
        scheduler.step()
        if (epoch, loader.batch) == (0, 3):
            scheduler.optimizer.param_groups[0]["lr"] /= 2

    job(tmp_path, 2, lr.CosineAnnealingLR, 15, halve_once)
    doubled = [2 * rate for rate in job(tmp_path, 1, lr.CosineAnnealingLR)]
    assert doubled == pytest.approx(plain_rates(lr.CosineAnnealingLR, 96)[-len(doubled) :])


def warm_linear(step, *, warmup, total):
    return min(step / warmup, (total - step) / (total - warmup))


def lambda_of_settings(optimizer, steps):
    settings = SimpleNamespace(steps_per_epoch=steps // EPOCHS)
    return lr.LambdaLR(optimizer, lambda step: 0.5 ** (step / settings.steps_per_epoch))


@pytest.mark.parametrize(
    "build",
    [
        linear_lambda,
        lambda_of_settings,
        lambda optimizer, n: lr.LambdaLR(optimizer, partial(warm_linear, warmup=5, total=n)),
    ],
)
def test_a_lambda_lr_follows_the_length_that_its_function_uses(build, tmp_path):
    for ranks, batches in [(3, 10), (1, 7)]:
        job(tmp_path, ranks, build, batches)
    first, *rates = job(tmp_path, 2, build)
    expected = plain_rates(build, 48)[-len(rates) - 1 :]
    assert rates == pytest.approx(expected[1:])
    assert first == pytest.approx(expected[0], rel=0.2)  # it is still the checkpoint's rate
    assert not changes(tmp_path)


def test_a_lambda_lr_of_fixed_length_that_uses_the_world_size_is_not_rescaled(tmp_path):
    def build(optimizer, steps):
        ranks = 4 * EPOCHS * SAMPLES // steps
        return lr.LambdaLR(optimizer, lambda step: min(ranks, 1) / (step + 1))

    rates = job(tmp_path, 3, build, 15) + job(tmp_path, 2, build)
    assert rates == plain_rates(lambda optimizer, _: build(optimizer, 1), len(rates))


def test_a_lambda_lr_of_fixed_length_is_not_rescaled_with_its_warmup(tmp_path):
    def build(optimizer, steps):
        return lr.LambdaLR(optimizer, partial(warm_linear, warmup=steps // EPOCHS, total=200))

    job(tmp_path, 2, build, 30)
    _, *rates = job(tmp_path, 1, build)
    assert rates == pytest.approx([0.1 * (169 - n) / 176 for n in range(len(rates))])


def test_a_loop_over_steps_moves_together_with_its_lambda_lr(tmp_path):
    steps_job(tmp_path, 2, linear_lambda, 6)
    steps = steps_job(tmp_path, 1, linear_lambda)
    assert (steps[0], steps[-1]) == (pytest.approx(14, abs=2), 19)
    assert not changes(tmp_path)


def test_lambda_lr_gets_a_warning_whose_suggested_fix_works(tmp_path):
    def as_advised(scheduler, epoch, loader):
        scheduler.last_epoch = epoch * len(loader) + loader.batch - 1
        scheduler.step()

    job(tmp_path, 2, lambda_of_hidden_length, 15)
    rates = job(tmp_path, 1, lambda_of_hidden_length, None, as_advised)[1:]
    assert rates == plain_rates(linear_lambda, 96)[-len(rates) :]
    (warning,) = changes(tmp_path)
    assert "scheduler.last_epoch = epoch * len(loader) + loader.batch - 1" in warning


def test_a_schedule_length_not_proportional_to_the_epoch_length_gets_a_warning(tmp_path):
    job(tmp_path, 2, lr.CosineAnnealingLR, 15)
    job(tmp_path, 1, lambda optimizer, steps: lr.CosineAnnealingLR(optimizer, 3 * steps))
    assert any("cannot tell" in text for text in changes(tmp_path))


def test_an_adaptive_batch_size_does_not_mistake_rescaling_for_a_scheduler_step():
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.1)
    scheduler = linear_lambda(optimizer, 100)
    follower = ScheduleFollower([scheduler])
    for _ in range(10):
        follower.catch_up(0, after_update=True)
        optimizer.step()
        scheduler.step()
    saved = follower.state()
    scheduler.last_epoch = 5
    follower.load_state(saved)
    follower.catch_up(0, after_update=True)
    follower.catch_up(0, after_update=False)
    assert scheduler.last_epoch == 6


@pytest.mark.parametrize("rounding", [math.ceil, math.floor, Fraction])
def test_gradient_accumulation_never_steps_past_the_end(rounding):
    """An epoch's last, partial update is applied, is dropped, or continues in the next epoch."""
    scale = EpochScale()
    lengths = itertools.permutations([9, 12, 13, 18, 31], 2)
    for (old, new), every, epoch in itertools.product(lengths, [2, 3, 4], range(5)):
        old_updates, updates = rounding(Fraction(old, every)), rounding(Fraction(new, every))
        for old_batch in range(old):
            step = epoch * old_updates + Fraction(old_batch, every)
            if step % 1:  # a checkpoint waits for the update
                continue
            batch = old_batch * (new - 1) // old
            scale.stretch = Fraction(new, old)
            scale.repeated = old_batch * scale.stretch - batch
            total = int(5 * updates)
            moved = scale.convert_step(int(step), int(5 * old_updates), total)
            left = total - int(epoch * updates + Fraction(batch, every))
            assert total - 3 - new / old <= moved + left <= total, (old, new, every, step)
