"""The warning about counters and sums that a loop carries and that no checkpoint holds."""

from __future__ import annotations

import gc
import re
import time
import weakref
from datetime import datetime
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader

import hpctrain
from hpctrain.runs.resume_warnings import read_resume_warnings
from hpctrain.transport.threads import run_threads


def counter_sum_and_best(track, loader, state):
    step, best = 0, None
    for _ in track.epochs(2):
        total, start = torch.zeros(()), time.time()
        for batch in loader:
            step += 1
            total = total + batch.sum()
        if best is None or total < best:
            best = total
        state["seconds"] = time.time() - start


def in_a_function_and_in_objects(track, loader, state):
    trainer = SimpleNamespace(step=0)

    def run_epoch():
        sums = {"loss": 0.0}
        for _ in (batch for batch in loader):
            trainer.step += 1
            sums["loss"] += 1.0

    for _ in track.epochs(2):
        run_epoch()


def in_a_second_stage(track, loader, state):
    for _ in track.epochs(1):
        list(loader)
    weight = 1.0
    for step in track.steps(3):
        if step == 1:
            weight = 0.5
        state["weight"] = weight


def without_a_resumable_range(track, loader, state):
    epoch = step = 0
    while epoch < 2:
        for _ in loader:
            step += 1
        epoch += 1


def passes_that_decide_more_than_the_order(track, loader, state):
    sampler, epoch = SimpleNamespace(set_epoch=int), 0
    for _ in track.steps(2):
        epoch += 1  # noqa: SIM113 - the counter is what the check must find
        sampler.set_epoch(epoch)
        state["loss"] = next(iter(loader)).sum() / epoch


def held_by_track(track, loader, state):
    step = state["step"]
    for _ in track.epochs(2):
        state["sum"] = 0.0
        index = track.first_batch
        for _ in loader:
            state["sum"] += 1.0
            index += 1
            step += 1
            state["step"] = step


def timers_and_fresh_values(track, loader, state):
    last, waited, loss = time.perf_counter(), 0.0, 0.0
    for epoch in track.epochs(2):
        epoch += 1
        for batch in loader:
            now = time.perf_counter()
            waited, last = waited + now - last, now
            loss = batch.sum()
            loss += 1
            if epoch == 2:
                norm = loss
            if epoch == 2:
                state["norm"] = norm
        correct = 0
        for hit in (0, 1):
            correct += hit


def stages_and_accumulation(track, loader, state):
    rate = 1.0
    for _ in range(2):
        batches = iter(loader)
        for _ in track.steps(1):
            loss = 0.0
            for _ in range(2):
                loss += next(batches).sum()
        rate /= 3


def with_a_dated_log_folder(track, loader, state):
    folder, best = f"logs/{datetime.now():%Y%m%d}", 99.0
    for _ in track.epochs(2):
        loss = len(folder) + sum(loader).sum()
        best = min(best, loss)


class Trainer:
    global_step = seconds = loss = 0

    def train_step(self, batch):
        start = time.time()
        self.global_step += 1
        self.loss = batch.sum()
        self.loss += 1
        self.seconds += time.time() - start

    def fit(self, track, loader, state):
        for _ in track.epochs(2):
            for batch in loader:
                self.train_step(batch)

    def clear_loss(self):
        self.loss = 0

    def add_loss(self):
        self.loss += 1

    def fit_with_fresh_sums(self, track, loader, state):
        for _ in track.steps(2):
            self.clear_loss()
            self.add_loss()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loop", "names"),
    [
        (counter_sum_and_best, ["best, step, total"]),
        (in_a_function_and_in_objects, ["sums['loss'], trainer.step"]),
        (in_a_second_stage, ["weight"]),
        (without_a_resumable_range, ["step"]),
        (passes_that_decide_more_than_the_order, ["epoch"]),
        (with_a_dated_log_folder, ["best"]),
        (Trainer().fit, ["self.global_step"]),
        (Trainer().fit_with_fresh_sums, []),
        (held_by_track, []),
        (timers_and_fresh_values, []),
        (stages_and_accumulation, []),
    ],
)
def test_one_warning_lists_the_loop_variables_that_a_resume_would_reset(loop, names, tmp_path):
    def script(comm):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        held = {"loader": DataLoader(torch.ones(4), 2), "state": {"step": 0}}
        with hpctrain.track(model, optimizer, **held, out=tmp_path, comm=comm) as track:
            loop(track, **held)

    run_threads(1, script)
    text = "\n".join(text for _, text in read_resume_warnings(tmp_path))
    assert re.findall(r"the loop carries (.*) from one iteration.*state=state", text) == names


@pytest.mark.parametrize("loop", ["epochs", "steps"])
def test_a_local_variable_that_the_checks_have_read_can_be_freed(loop, tmp_path):
    def script(comm):
        teacher, model = torch.nn.Linear(2, 1), torch.nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader, total = DataLoader(torch.ones(8, 2), 2), 0
        with hpctrain.track(model, optimizer, loader=loader, out=tmp_path, comm=comm) as track:
            for _ in getattr(track, loop)(2):
                for index, batch in enumerate(loader):
                    (index * model(batch) - teacher(batch).detach()).sum().backward()
                    optimizer.step()
                    total += 1
        reference = weakref.ref(teacher)
        del teacher
        gc.collect()
        return reference()

    assert run_threads(1, script) == [None]
