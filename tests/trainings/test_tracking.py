"""A custom training loop that is stopped and resumed ends like an uninterrupted one."""

from __future__ import annotations

import json
import random
import sys
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, Subset

from hpctrain import attach, share
from hpctrain.control.stop_request import process_start_time_s
from hpctrain.custom_loop.resume.state_adapters import StateDictCheckpointer
from hpctrain.errors import EXIT_STOPPED, ConfigError, UsageError
from hpctrain.runs.status_text import format_status
from hpctrain.transport.threads import RankError, run_threads

EPOCHS, N = 4, 30


class Noisy(Dataset):
    def __len__(self):
        return N

    def __getitem__(self, index):
        x = torch.linspace(-1, 1, 5, dtype=torch.float64) * (index + 1) / N
        return x + 0.1 * torch.randn(5, dtype=torch.float64) * random.random(), x.sum()[None]


def script(comm, out: Path, stop_at: int | None = None, *, plain: bool = False, dropout=0.3):
    """Run a typical training loop with hpctrain's four extra lines."""
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(5, 16), nn.Tanh(), nn.Dropout(dropout), nn.Linear(16, 1))
    model = model.double()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    schedule = torch.optim.lr_scheduler.MultiStepLR(optimizer, [1, 3], gamma=0.3)
    mean = torch.optim.swa_utils.AveragedModel(model)
    loader = DataLoader(Noisy(), batch_size=7, shuffle=True)
    sync = attach(model, optimizer, comm=comm)
    loader = share(loader, comm=comm)
    sync.track(loader=loader, schedule=schedule, mean=mean, model=model, out=out, every=1000)
    torch.manual_seed(comm.rank)
    losses = []
    for epoch in range(EPOCHS) if plain else sync.epochs(EPOCHS):
        for x, y in loader:
            optimizer.zero_grad()
            loss = (model(x) - y).square().mean()
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            mean.update_parameters(model)
            losses.append((epoch, loss.item()))
            if len(losses) == stop_at and comm.rank == 0:
                (out / "STOP").write_text("")
                sync._context.resume_manager._run_manager.stop._stop_file_seen = (
                    True  # it is looked for every 2 s
                )
        schedule.step()
    sync.join()
    weights = torch.cat([p.flatten() for m in (model, mean) for p in m.parameters()])
    return losses, weights.detach().numpy().copy()


def stopped(size: int, out: Path, stop_at: int, **options) -> None:
    with pytest.raises(RankError) as caught:
        run_threads(size, lambda comm: script(comm, out, stop_at, **options))
    assert isinstance(caught.value.__cause__, SystemExit)
    assert caught.value.__cause__.code == EXIT_STOPPED
    assert json.loads((out / "status.json").read_text())["state"] == "stopped"


@pytest.mark.cross_product
@pytest.mark.parametrize("plain", [False, True])
@pytest.mark.parametrize("stop_at", [3, 5, 12])
def test_a_stopped_script_resumes_bitwise(tmp_path, stop_at, plain):
    """In the middle of an epoch and at its end, also where its own loop counts from 0."""
    reference = run_threads(2, lambda comm: script(comm, tmp_path / "whole", plain=plain))
    stopped(2, tmp_path / "parts", stop_at, plain=plain)
    parts = run_threads(2, lambda comm: script(comm, tmp_path / "parts", plain=plain))
    for expected, other in zip(reference, parts, strict=True):
        assert other[0] == expected[0][stop_at:]
        np.testing.assert_array_equal(expected[1], other[1])
    assert "complete (attempt 2)" in format_status(tmp_path / "parts")


@pytest.mark.parametrize("sizes", [(2, 3), (3, 1)])
def test_it_resumes_at_another_world_size(tmp_path, sizes):
    reference = run_threads(1, lambda comm: script(comm, tmp_path / "whole", dropout=0.0))
    stopped(sizes[0], tmp_path / "parts", 8, dropout=0.0)
    parts = run_threads(sizes[1], lambda comm: script(comm, tmp_path / "parts", dropout=0.0))
    np.testing.assert_allclose(parts[0][1], reference[0][1], rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize("loop", ["steps", "epochs"])
def test_a_loop_without_a_loader_resumes_bitwise(tmp_path, loop):
    def rank_program(comm, out, stop_at=None):
        torch.manual_seed(0)
        model = nn.Linear(3, 1).double()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        with attach(model, optimizer, comm=comm) as sync:
            sync.track(out=out)
            for step in getattr(sync, loop)(10):
                optimizer.zero_grad()
                inputs = torch.rand(2, 3, dtype=torch.float64) + step
                (model(inputs) - 1).square().mean().backward()
                optimizer.step()
                if step == stop_at:
                    sync._context.resume_manager._run_manager.stop._stop_file_seen = True
            return model.weight.tolist()

    reference = run_threads(2, lambda comm: rank_program(comm, tmp_path / "whole"))
    with pytest.raises(RankError):
        run_threads(2, lambda comm: rank_program(comm, tmp_path / "parts", stop_at=4))
    assert run_threads(2, lambda comm: rank_program(comm, tmp_path / "parts")) == reference


def test_code_after_the_batch_loop_sees_the_last_batch(tmp_path):
    """A script that is stopped in the last batch of an epoch still has its loss there."""

    def rank_program(comm, stop_at=None):
        model = nn.Linear(5, 1).double()
        loader = share(DataLoader(Noisy(), batch_size=15), comm=comm)
        ends = []
        with attach(model, torch.optim.SGD(model.parameters(), lr=0.1), comm=comm) as sync:
            sync.track(loader=loader, out=tmp_path / "run")
            for epoch in sync.epochs(3):
                for x, _ in loader:
                    loss = model(x).square().mean()
                    loss.backward()
                    sync.step()
                    if (epoch, loader.batch) == stop_at:
                        sync._context.resume_manager._run_manager.stop._stop_file_seen = True
                ends.append((epoch, loss.item()))
                del loss
        return [epoch for epoch, _ in ends]

    with pytest.raises(RankError):
        run_threads(1, lambda comm: rank_program(comm, stop_at=(1, 2)))
    assert run_threads(1, rank_program) == [[2]]


class Average:
    """A typical EMA helper: it keeps the tensors that it is given, and changes them."""

    def __init__(self, **extra):
        self.state = {"mean": torch.zeros(2), **extra}

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


def test_loaded_tensors_are_on_the_objects_device_and_may_be_kept():
    on_meta = Average(mean=torch.zeros(2, device="meta"))
    StateDictCheckpointer("mean", on_meta).load_state(
        StateDictCheckpointer("mean", Average()).state()
    )
    assert on_meta.state["mean"].device.type == "meta"
    saved = StateDictCheckpointer("mean", Average()).state()
    on_cpu = Average()
    StateDictCheckpointer("mean", on_cpu).load_state(saved)
    on_cpu.state["mean"] += 1
    StateDictCheckpointer("mean", on_cpu).load_state(saved)
    assert not on_cpu.state["mean"].any()


@pytest.mark.parametrize("named_folder", [True, False])
def test_each_training_of_a_script_needs_a_folder(named_folder, tmp_path, monkeypatch):
    monkeypatch.setattr(sys.modules["__main__"], "__file__", "train.py", raising=False)
    monkeypatch.chdir(tmp_path)
    if named_folder:
        monkeypatch.setenv("HPCTRAIN_OUT", str(tmp_path / "told"))

    def rank_program(comm):
        for fold in range(3):
            with attach(nn.Linear(3, 1), comm=comm) as sync:
                sync.track(out=f"folds/{fold}" if fold < 2 else None)

    with pytest.raises(RankError, match="trains several times"):
        run_threads(1, rank_program)
    runs = sorted(str(f.parent.relative_to(tmp_path)) for f in tmp_path.rglob("status.json"))
    assert runs == (["told", "told/training-folds_1"] if named_folder else ["folds/0", "folds/1"])


def test_rerunning_a_notebook_cell_creates_a_new_run_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "__main__", ModuleType("__main__"))

    def cell(comm):
        with attach(nn.Linear(3, 1), comm=comm) as sync:
            sync.track()

    run_threads(1, lambda comm: [cell(comm), cell(comm)])
    assert len(list(Path("runs").iterdir())) == 2


def apart_by_time(comm, sync, loader):
    """Let the ranks drift apart, as when each checks its local time."""
    for _ in loader:
        if loader.batch == 1 + comm.rank:
            break


def apart_by_a_sample(comm, sync, loader):
    for x, _ in loader:
        if loader.batch != 2 or comm.rank == 0:
            sync.model.user_model(x).mean().backward()


def apart_by_an_evaluation(comm, sync, loader):
    """Its last batch has fewer samples than there are ranks."""
    for _ in range(2):
        with torch.no_grad():
            for x, _ in loader:
                sync.sum(len(x))
        for x, _ in loader:
            sync.model.user_model(x).mean().backward()


@pytest.mark.parametrize(
    ("loop", "tracked"),
    [
        (apart_by_time, True),
        (apart_by_a_sample, True),
        (apart_by_an_evaluation, True),
        (apart_by_an_evaluation, False),
    ],
)
def test_ranks_that_are_a_batch_apart_are_reported(loop, tracked, tmp_path):
    def rank_program(comm):
        loader = share(DataLoader(Subset(Noisy(), range(9)), 4), comm=comm)
        with attach(nn.Linear(5, 1).double(), comm=comm) as sync:
            if tracked:
                sync.track(loader=loader, out=tmp_path)
            loop(comm, sync, loader)

    with pytest.raises(RankError, match="the next batch or step of the loop") as caught:
        run_threads(2, rank_program)
    assert isinstance(caught.value.__cause__, UsageError)


def test_a_stop_during_gradient_accumulation_loses_no_gradients(tmp_path):
    """The loop accumulates gradients as a single-process script would."""

    def rank_program(comm, out, stop_at=None):
        torch.manual_seed(0)
        model, n_batches = nn.Linear(5, 1).double(), 0
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader = share(DataLoader(Noisy(), 5, shuffle=True), comm=comm)
        with attach(model, optimizer, comm=comm) as sync:
            sync.track(loader=loader, out=tmp_path / out)
            for _ in sync.epochs(2):
                for number, (x, _) in enumerate(loader, 1):
                    (model(x).square().mean() / 3).backward()
                    if number % 3 == 0:
                        optimizer.step()
                        optimizer.zero_grad()
                    n_batches += 1
                    if n_batches == stop_at:
                        sync._context.resume_manager._run_manager.stop._stop_file_seen = True
        return model.weight.tolist()

    reference = run_threads(1, lambda comm: rank_program(comm, "whole"))
    with pytest.raises(RankError):
        run_threads(1, lambda comm: rank_program(comm, "parts", stop_at=2))
    assert run_threads(1, lambda comm: rank_program(comm, "parts")) == reference


@pytest.mark.cross_product
@pytest.mark.parametrize("in_epochs", [False, True])
@pytest.mark.parametrize("stop_at", [1, 3])
def test_peeking_at_a_batch_before_the_loop_does_not_change_a_resume(stop_at, in_epochs, tmp_path):
    """Scripts peek at a batch to draw the model or log an epoch; so does the next launch."""

    def rank_program(comm, out, stop_at=None):
        torch.manual_seed(0)
        model, observed = nn.Linear(5, 1).double(), []
        loader = share(DataLoader(Noisy(), 15, shuffle=True), comm=comm)
        with attach(model, torch.optim.SGD(model.parameters(), lr=0.1), comm=comm) as sync:
            sync.track(loader=loader, out=tmp_path / out)
            model(next(iter(loader))[0])
            for _ in sync.epochs(2):
                if in_epochs:
                    model(next(iter(loader))[0])
                for x, _ in loader:
                    model(x).square().mean().backward()
                    sync.step()
                    observed.append(x.sum().item())
                    if len(observed) == stop_at:
                        sync._context.resume_manager._run_manager.stop._stop_file_seen = True
        return observed

    (reference,) = run_threads(1, lambda comm: rank_program(comm, "whole"))
    with pytest.raises(RankError):
        run_threads(1, lambda comm: rank_program(comm, "parts", stop_at=stop_at))
    assert run_threads(1, lambda comm: rank_program(comm, "parts")) == [reference[stop_at:]]


def test_a_changed_script_is_reported(tmp_path):
    def rank_program(comm, width, kind, groups=1):
        model = nn.Linear(width, 1)
        optimizer = kind([{"params": [p]} for p in model.parameters()][:groups], lr=0.1)
        with attach(model, optimizer, comm=comm) as sync:
            sync.track(out=tmp_path)
            for _ in sync.steps(2):
                model(torch.ones(2, width)).mean().backward()
                sync.step()

    sgd, adam = torch.optim.SGD, torch.optim.AdamW
    run_threads(1, lambda comm: rank_program(comm, 3, sgd))
    for changed in ((4, sgd), (3, adam), (3, sgd, 2)):
        with pytest.raises(RankError, match="does not fit this script") as caught:
            run_threads(1, lambda comm, changed=changed: rank_program(comm, *changed))
        assert isinstance(caught.value.__cause__, ConfigError)


def test_a_model_is_attached_once_and_before_track(tmp_path):
    def rank_program(comm, late):
        model = nn.Linear(5, 1)
        with attach(model, comm=comm) as sync:
            if late:
                sync.track(out=tmp_path)
            attach(nn.Linear(5, 1) if late else model, comm=comm)

    for late, message in ((True, "before it"), (False, "attached already")):
        with pytest.raises(RankError, match=message):
            run_threads(1, lambda comm, late=late: rank_program(comm, late))


@pytest.mark.parametrize(("script_limit", "limit_s"), [("4h", 3600), ("30m", 1800)])
def test_the_launcher_sets_the_folder_and_time_limit(script_limit, limit_s, tmp_path, monkeypatch):
    monkeypatch.setenv("HPCTRAIN_OUT", str(tmp_path / "told"))
    monkeypatch.setenv("HPCTRAIN_WALLTIME", "3600")

    def rank_program(comm):
        model = nn.Linear(3, 1)
        with attach(model, torch.optim.SGD(model.parameters(), lr=0.1), comm=comm) as sync:
            sync.track(out=tmp_path / "own", walltime=script_limit)
            return sync._context.resume_manager._run_manager.stop.job_end_time_s

    (end_s,) = run_threads(1, rank_program)
    assert end_s - process_start_time_s() == pytest.approx(limit_s, abs=1)
    assert [path.name for path in tmp_path.iterdir()] == ["told"]


def test_unsavable_objects_and_invalid_arguments_of_track_are_refused(tmp_path):
    def rank_program(comm, **objects):
        model = nn.Linear(3, 1)
        with attach(model, torch.optim.SGD(model.parameters(), lr=0.1), comm=comm) as sync:
            sync.track(out=tmp_path / "run", **objects)
            list(sync.steps(2))

    def never_begins(comm, **objects):
        model = nn.Linear(3, 1)
        with attach(model, comm=comm) as sync:
            sync.track(out=tmp_path / "new", **objects)
            raise AssertionError("track took it")

    run_threads(1, lambda comm: rank_program(comm, mean=nn.Linear(1, 1)))
    with pytest.raises(RankError, match=r"holds \['mean'\], which the script does not give"):
        run_threads(1, rank_program)
    with pytest.raises(RankError, match=r"lacks \['ema'\]") as caught:
        run_threads(1, lambda comm: rank_program(comm, ema=nn.Linear(1, 1)))
    assert isinstance(caught.value.__cause__, ConfigError)
    with pytest.raises(RankError, match=r"count: no state_dict") as caught:
        run_threads(1, lambda comm: rank_program(comm, count=3))
    assert isinstance(caught.value.__cause__, UsageError)
    with pytest.raises(RankError, match=r"best.state_dict\(\)\['lock'\] is a builtins"):
        run_threads(1, lambda comm: never_begins(comm, best=Average(lock=object())))
    for wrong in (
        {"every": 0},
        {"every": "soon"},
        {"keep": 0},
        {"walltime": -1},
        {"loop": Average()},
        {"random": Average()},
    ):
        with pytest.raises(RankError, match=r"\btrack\(") as caught:
            run_threads(1, lambda comm, wrong=wrong: rank_program(comm, **wrong))
        assert isinstance(caught.value.__cause__, UsageError)
