"""Schedulers, averages, scalers and optimizers that a script does not give to `track` are saved."""

from __future__ import annotations

import json
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler, swa_utils
from torch.utils.data import DataLoader

import hpctrain
from hpctrain.custom_loop.resume import untracked_objects
from hpctrain.custom_loop.resume.found_state import FOUND
from hpctrain.runs.checkpoint import manifest, restore
from hpctrain.runs.resume_warnings import read_resume_warnings
from hpctrain.state import CONTENT
from hpctrain.sync import Average
from tests.support.resuming import mlp
from tests.support.stoppable_job import Job, launch, values

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]


def saved_kinds(out):
    path = manifest.find_latest_checkpoint(out / "checkpoints").path
    entries = json.loads(restore.load_checkpoint_scalars(path)[FOUND].counters[CONTENT])
    return [entry["kind"] for entry in entries.values()]


def per_epoch(job, **given):
    scheduler = lr_scheduler.MultiStepLR(job.optimizer, [2, 3])
    with job.track(**dict.fromkeys(given, scheduler)) as track:
        for _ in track.epochs(4):
            job.train()
            scheduler.step()


def created_after_track(job):
    with job.track() as track:
        scheduler = lr_scheduler.OneCycleLR(job.optimizer, 0.1, total_steps=16)
        for _ in track.epochs(4):
            job.model[0].bias.data += scheduler.last_epoch * 0.01
            job.train(scheduler.step)


def chained_and_plateau(job):
    members = [lr_scheduler.StepLR(job.optimizer, n, gamma=0.9) for n in (3, 5)]
    chain = lr_scheduler.ChainedScheduler(members)
    plateau = lr_scheduler.ReduceLROnPlateau(job.optimizer, patience=2)
    with job.track() as track:
        for _ in track.epochs(4):
            job.train(chain.step)
            plateau.step(1.0)


def two_of_one_class(job):
    schedulers = [lr_scheduler.StepLR(job.optimizer, n, gamma=0.8) for n in (2, 3)]
    with job.track() as track:
        current = schedulers[0]
        for epoch in track.epochs(4):
            current = schedulers[epoch > 1]
            job.train(current.step)


def rebuilt_in_each_epoch(job):
    with job.track() as track:
        for _ in track.epochs(4):
            scheduler = lr_scheduler.LambdaLR(job.optimizer, lambda step: 0.8**step)
            job.train(scheduler.step)


def one_for_each_stage(job):
    with job.track() as track:
        for gamma in (0.9, 0.7):
            scheduler = lr_scheduler.StepLR(job.optimizer, 3, gamma)
            for _ in track.epochs(2):
                job.train(scheduler.step)


def in_a_closure(job):
    def build_step():
        scheduler = lr_scheduler.StepLR(job.optimizer, 3)
        return lambda: scheduler.step()

    step = build_step()
    with job.track() as track:
        for _ in track.epochs(4):
            job.train(step)


def attribute_of_the_model(job):
    job.model.scheduler = lr_scheduler.StepLR(job.optimizer, 3)
    with job.track() as track:
        for _ in track.epochs(4):
            job.train(job.model.scheduler.step)


def late_average(job):
    swa = swa_utils.AveragedModel(job.model)
    with job.track() as track:
        ema = swa_utils.AveragedModel(job.model, avg_fn=swa_utils.get_ema_avg_fn(0.5))
        annealing = swa_utils.SWALR(job.optimizer, 0.01, anneal_epochs=3)
        for epoch in track.epochs(4):
            job.train(lambda: ema.update_parameters(job.model))
            if epoch >= 1:
                swa.update_parameters(job.model)
                annealing.step()
    return values(swa), values(ema)


def averages_created_on_demand(job):
    lazy_ema = lazy_swa = None
    with job.track() as track:
        for _ in track.epochs(4):
            for inputs in job.batches():
                job.loss(inputs).backward()
                job.optimizer.step()
                if lazy_ema is None:
                    lazy_ema = swa_utils.AveragedModel(job.model)
                lazy_ema.update_parameters(job.model)
            if lazy_swa is None:
                lazy_swa = swa_utils.AveragedModel(job.model)
            lazy_swa.update_parameters(job.model)
    return values(lazy_ema), values(lazy_swa)


def beside_much_data(job):
    tables = [[[0.0] * 100 for _ in range(100)] for _ in range(7)]
    parts = {"a": {"b": {"c": {"d": lr_scheduler.StepLR(job.optimizer, 3)}}}}
    with job.track() as track:
        for _ in track.epochs(4):
            job.train(lambda: parts["a"]["b"]["c"]["d"].step())
    return len(tables)


def scaler(job):
    scaler = torch.amp.GradScaler("cpu", growth_interval=3)
    with job.track() as track:
        for _ in track.epochs(4):
            for inputs in job.batches():
                scaler.scale(job.loss(inputs)).backward()
                scaler.step(job.optimizer)
                scaler.update()
    return scaler.state_dict()


def late_critic(job):
    critic = nn.Sequential(mlp(), nn.BatchNorm1d(4))
    optimizer = torch.optim.Adam(critic.parameters())
    scheduler = lr_scheduler.StepLR(optimizer, 2, gamma=0.9)
    with job.track() as track:
        for epoch in track.epochs(4):
            for inputs in job.batches():
                optimizer.zero_grad()
                (job.loss(inputs) + critic(inputs).exp().mean()).backward()
                job.optimizer.step()
                if epoch >= 1:
                    optimizer.step()
                scheduler.step()
    return values(critic)


def optimizer_with_shared_groups(job):
    inner = torch.optim.Adam(job.model.parameters())
    groups = inner.param_groups  # as a wrapper for sharpness-aware minimization holds them
    with job.track() as track:
        for epoch in track.epochs(4):
            groups[0]["lr"] = 0.1**epoch
            job.train(inner.step)


def reads_a_tracked_counter(job):
    state = {"step": 0}
    scheduler = lr_scheduler.LambdaLR(job.optimizer, lambda _: 0.9 ** state["step"])
    with job.track(state=state) as track:
        for _ in track.epochs(4):
            job.train(lambda: (state.update(step=state["step"] + 1), scheduler.step()))


def steps_to_its_position(job, epochs=4):
    state = {"step": 0}
    scheduler = lr_scheduler.OneCycleLR(job.optimizer, 0.1, total_steps=4 * epochs)
    with job.track(state=state) as track:
        for _ in range(state["step"]):
            scheduler.step()
        for _ in track.epochs(epochs):
            job.train(lambda: (state.update(step=state["step"] + 1), scheduler.step()))
    return scheduler.total_steps


def computed_from_the_epoch(job, epochs=4):
    scheduler = lr_scheduler.CosineAnnealingLR(job.optimizer, epochs)
    with job.track() as track:
        for epoch in track.epochs(epochs):
            job.train()
            scheduler.step(np.int64(epoch + 1))
    return scheduler.T_max


@pytest.mark.parametrize(
    "script",
    [
        *(per_epoch, created_after_track, chained_and_plateau, two_of_one_class, in_a_closure),
        *(rebuilt_in_each_epoch, one_for_each_stage, attribute_of_the_model, late_average, scaler),
        *(late_critic, optimizer_with_shared_groups),
        *(averages_created_on_demand, beside_much_data),
        *(reads_a_tracked_counter, steps_to_its_position, computed_from_the_epoch),
    ],
)
def test_a_script_resumes_exactly_without_giving_its_objects_to_track(script, tmp_path):
    expected = launch(script, tmp_path / "whole")
    for stop_at in (3, 8, 10, 13, 14):
        assert launch(script, tmp_path / "parts", stop_at) == [None]
    assert launch(script, tmp_path / "parts") == expected
    assert not read_resume_warnings(tmp_path / "parts")


def test_an_average_that_each_epoch_resets_does_not_get_the_previous_one(tmp_path):
    def script(job, stop_after=None):
        with hpctrain.track(job.model, job.optimizer, out=job.out, comm=job.comm) as track:
            for epoch in track.epochs(3):  # without a loader, it stops before the reset
                of_epoch = None
                if of_epoch is None:
                    of_epoch = swa_utils.AveragedModel(job.model)
                job.train(partial(of_epoch.update_parameters, job.model))
                if epoch == stop_after:
                    job.request_stop()
        return int(of_epoch.n_averaged)

    assert launch(script, tmp_path, stop_after=1) == [None]
    assert launch(script, tmp_path)[0][2] == 4


def test_a_resume_leaves_the_objects_of_an_earlier_training_alone(tmp_path):
    def script(job):
        critics = []
        for fold, stop_at in enumerate([None, job.stop_at]):
            part = Job(job.comm, job.out / str(fold), stop_at)
            with part.track() as track:
                critic = mlp()
                optimizer = torch.optim.Adam(critic.parameters(), lr=0.1 / (fold + 1))
                for _ in track.epochs(2):
                    for inputs in part.batches():
                        optimizer.zero_grad()
                        (part.loss(inputs) + critic(inputs).exp().mean()).backward()
                        part.optimizer.step()
                        optimizer.step()
            critics.append(critic)
        return list(map(values, critics))

    assert launch(script, tmp_path / "parts", 3) == [None]
    assert launch(script, tmp_path / "parts") == launch(script, tmp_path / "whole")


def test_a_complete_run_gets_its_average_back(tmp_path):
    assert launch(late_average, tmp_path)[0][2] == launch(late_average, tmp_path)[0][2]


@pytest.mark.parametrize(
    ("script", "length"), [(steps_to_its_position, 24), (computed_from_the_epoch, 6)]
)
def test_a_schedule_that_the_script_computes_follows_a_longer_run(script, length, tmp_path):
    launch(script, tmp_path, 6)
    assert launch(script, tmp_path, epochs=6)[0][2] == length


def test_a_found_object_keeps_its_state_when_the_script_begins_to_give_it(tmp_path):
    launch(per_epoch, tmp_path / "parts", 6)
    given = launch(per_epoch, tmp_path / "parts", scheduler=True)
    assert given == launch(per_epoch, tmp_path / "whole")
    assert saved_kinds(tmp_path / "parts") == []


def test_the_only_object_of_its_class_may_be_renamed(tmp_path):
    def edited(job):
        renamed = lr_scheduler.MultiStepLR(job.optimizer, [2, 3])
        with job.track() as track:
            for _ in track.epochs(4):
                job.train()
                renamed.step()

    launch(per_epoch, tmp_path / "parts", 6)
    assert launch(edited, tmp_path / "parts") == launch(per_epoch, tmp_path / "whole")


def average_on_rank_0(job, *rules, epochs=4):
    start = hpctrain.reconcile if rules else hpctrain.attach
    with start(job.model, job.optimizer, *rules, comm=job.comm) as sync:
        scheduler = lr_scheduler.MultiStepLR(job.optimizer, [2, 3])
        ema = swa_utils.AveragedModel(job.model) if job.comm.rank == 0 else None
        sync.track(out=job.out, loader=job.loader)
        for _ in sync.epochs(epochs):
            job.train(ema and (lambda: ema.update_parameters(job.model)))
            scheduler.step()
    return ema and (int(ema.n_averaged), values(ema))


def test_ranks_may_have_different_objects_and_resume_on_fewer(tmp_path):
    expected = launch(average_on_rank_0, tmp_path / "whole", ranks=2)
    for name in ("same", "fewer"):
        assert launch(average_on_rank_0, tmp_path / name, 6, ranks=2) == [None, None]
    assert launch(average_on_rank_0, tmp_path / "same", ranks=2) == expected
    ((rate, _, (count, _)),) = launch(average_on_rank_0, tmp_path / "fewer")
    assert (rate, count) == (expected[0][0], 16)


@pytest.mark.parametrize("ranks", [1, 2, 3])
def test_replicas_get_their_objects_back_when_a_run_is_extended(ranks, tmp_path):
    def script(job, epochs):
        return average_on_rank_0(job, Average(every=3), epochs=epochs)

    launch(script, tmp_path, ranks=2, epochs=2)
    results = launch(script, tmp_path, ranks=ranks, epochs=4)
    assert [rate for rate, _, _ in results] == pytest.approx([0.001] * ranks)
    assert results[0][2][0] == 16


def test_the_last_checkpoint_holds_the_objects_of_a_function_that_has_returned(tmp_path):
    def train(job, track):
        swa = swa_utils.AveragedModel(job.model)
        for _ in track.epochs(4):
            job.train(lambda: swa.update_parameters(job.model))
            break

    def script(job):
        with job.track() as track:
            train(job, track)

    launch(script, tmp_path)
    assert saved_kinds(tmp_path) == ["AveragedModel"]


def test_a_found_schedule_follows_another_world_size_like_a_tracked_one(tmp_path):
    def script(job, given):
        sampler = torch.utils.data.DistributedSampler(range(32), job.comm.size, job.comm.rank)
        job.loader = DataLoader(torch.ones(32, 4), 2, sampler=sampler)
        scheduler = lr_scheduler.CosineAnnealingLR(job.optimizer, 3 * len(job.loader))
        with job.track(**dict.fromkeys(given, scheduler)) as track:
            for _ in track.epochs(2):
                job.train(scheduler.step)
        return scheduler.T_max, scheduler.last_epoch

    results = []
    for name, given in (("found", ()), ("tracked", ["scheduler"])):
        launch(script, tmp_path / name, 10, ranks=2, given=given)
        results += launch(script, tmp_path / name, given=given)
    assert results[0] == results[1]
    assert results[0][2] == (48, 32)


def test_an_object_that_a_resume_does_not_create_in_time_is_reported(tmp_path):
    def script(job):
        swa = None
        with job.track() as track:
            for _ in track.epochs(4):
                job.train()
                swa = swa or swa_utils.AveragedModel(job.model)
                swa.update_parameters(job.model)

    launch(script, tmp_path, 6)
    launch(script, tmp_path)
    ((category, text),) = read_resume_warnings(tmp_path)
    assert (category, "AveragedModel in script.swa" in text) == ("average", True)


def test_an_object_that_no_longer_fits_does_not_end_the_resume(tmp_path):
    def script(job, width):
        ema = swa_utils.AveragedModel(nn.Linear(width, 1))
        with job.track() as track:
            for _ in track.epochs(4):
                job.train(lambda: ema.update_parameters(ema.module))

    launch(script, tmp_path, 6, width=2)
    assert launch(script, tmp_path, width=3) != [None]
    assert "no longer fits" in read_resume_warnings(tmp_path)[0][1]


def test_objects_without_state_or_of_another_training_are_not_saved(tmp_path):
    def script(job):
        other = torch.optim.SGD(nn.Linear(1, 1).parameters())
        unused = [
            lr_scheduler.StepLR(other, 1),
            torch.amp.GradScaler("cpu", enabled=False),
            swa_utils.AveragedModel(job.model),
        ]
        held = {"scheduler": lr_scheduler.StepLR(job.optimizer, 1)}
        with job.track(held=held) as track:
            for _ in track.epochs(1):
                job.train(held["scheduler"].step)
        return len(unused)

    launch(script, tmp_path)
    assert saved_kinds(tmp_path) == []
    assert not read_resume_warnings(tmp_path)


def test_a_failing_search_does_not_end_the_training(tmp_path, monkeypatch):
    launch(per_epoch, tmp_path, 3)
    monkeypatch.setattr(untracked_objects, "find_in_variables", lambda _: 1 / 0)
    launch(per_epoch, tmp_path, 6)
    assert launch(per_epoch, tmp_path) != [None]
    (_, lost), (_, unsaved) = read_resume_warnings(tmp_path)
    assert "this resume has lost" in lost
    assert "MultiStepLR is not saved" in unsaved
