"""Custom training loops resume exactly after a stop, with any optimizer."""

from __future__ import annotations

import shutil

import pytest
import torch
from contract.custom_loops import batch, square
from torch import nn

from hpctrain import attach, reconcile, track
from hpctrain.errors import EXIT_STOPPED, UsageError
from hpctrain.sync import Average
from hpctrain.transport.threads import RankError, run_threads


class Signs(torch.optim.Optimizer):
    """A user-defined optimizer that knows nothing of torch's options."""

    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        loss = closure() if closure else None
        for group in self.param_groups:
            for p in group["params"]:
                count = self.state[p]["seen"] = self.state[p].get("seen", 0) + 1
                p.sub_(p.grad.sgn(), alpha=group["lr"] / count)
        return loss


class Rows(nn.EmbeddingBag):
    """Numbers taken as rows of a table, with sparse gradients."""

    def __init__(self):
        super().__init__(30, 1, sparse=True, mode="sum", dtype=torch.float64)

    def forward(self, x):
        return super().forward((x.abs() * 7).long() % 30)


class Waves(nn.Module):
    """A module with complex weights."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(3, 1, dtype=torch.cdouble))

    def forward(self, x):
        return (torch.fft.rfft(x) @ self.weight).abs()


def script(comm, out, kind, stop_at=None):
    """Four updates, whatever of them are left."""
    torch.manual_seed(0)
    sparse = kind is torch.optim.SparseAdam
    model = Rows() if sparse else nn.Linear(4, 1, bias=False, dtype=torch.float64)
    if kind is Signs:
        model = Waves()
    optimizer = kind(model.parameters(), lr=0.01)
    sync = attach(model, optimizer, comm=comm)
    sync.track(out=out)

    for step in sync.steps(4):
        if step == stop_at:
            sync._context.resume_manager._run_manager.stop._stop_file_seen = True

        def closure(step=step):
            inputs, targets = batch(step, slice(comm.rank, None, 2))
            optimizer.zero_grad()
            loss = square(model(inputs), targets)
            loss.backward()
            return loss

        optimizer.step(closure)
    sync.join()
    return [torch.view_as_real(p.detach() + 0j).tolist() for p in model.parameters()]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Muon", "Adafactor", "LBFGS", "SparseAdam", "Signs"])
def test_a_run_resumes_with_any_optimizer(tmp_path, name):
    kind = Signs if name == "Signs" else getattr(torch.optim, name, None)
    if kind is None:
        pytest.skip(f"this torch has no {name}")
    expected = run_threads(2, lambda comm: script(comm, tmp_path / "whole", kind))
    with pytest.raises(RankError) as caught:
        run_threads(2, lambda comm: script(comm, tmp_path / "parts", kind, stop_at=2))
    assert isinstance(caught.value.__cause__, SystemExit)
    assert caught.value.__cause__.code == EXIT_STOPPED
    assert run_threads(2, lambda comm: script(comm, tmp_path / "parts", kind)) == expected


def muon_and_adamw(comm, out, entry, stop_at=None):
    """Six updates of a model with an optimizer for its matrix and one for the rest."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 1)).double()
    muon = torch.optim.Muon([model[0].weight], lr=0.05)
    adamw = torch.optim.AdamW([model[0].bias, *model[2].parameters()], lr=0.01)
    schedule = torch.optim.lr_scheduler.ExponentialLR(muon, 0.7)
    if entry is attach:
        sync = attach(model, [muon, adamw], comm=comm)
        sync.track(out=out, schedule=schedule)
    else:
        sync = track(model, [muon, adamw], comm=comm, out=out, schedule=schedule)
    for step in sync.steps(6):
        if step == stop_at:
            sync._context.resume_manager._run_manager.stop._stop_file_seen = True
        inputs, targets = batch(step, slice(comm.rank, None, comm.size))
        square(model(inputs), targets).backward()
        muon.step()
        adamw.step()
        schedule.step()
        model.zero_grad()
    sync.join()
    return [p.tolist() for p in model.parameters()]


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="this torch has no Muon")
@pytest.mark.parametrize(("entry", "ranks"), [(attach, 2), (track, 1)])
def test_two_optimizers_of_a_model_resume(tmp_path, capfd, entry, ranks):
    expected = run_threads(ranks, lambda comm: muon_and_adamw(comm, tmp_path / "whole", entry))
    with pytest.raises(RankError):
        run_threads(ranks, lambda comm: muon_and_adamw(comm, tmp_path / "parts", entry, stop_at=3))
    assert (
        run_threads(ranks, lambda comm: muon_and_adamw(comm, tmp_path / "parts", entry)) == expected
    )
    assert "not saved" not in capfd.readouterr().err


class Prefetcher:
    """A batch that is fetched before the update that comes first."""

    def __init__(self, as_text):
        self.as_text = as_text
        self.batch = torch.randn(2, 4, dtype=torch.float64)

    def fetch(self):
        current, self.batch = self.batch, torch.randn(2, 4, dtype=torch.float64)
        return current

    def state_dict(self):
        return {"batch": self.batch.tolist() if self.as_text else self.batch}

    def load_state_dict(self, state):
        self.batch = torch.as_tensor(state["batch"], dtype=torch.float64)


@pytest.mark.slow
@pytest.mark.parametrize("as_text", [False, True])
def test_a_prefetched_batch_in_a_stateful_object_is_restored(tmp_path, capfd, as_text):
    """Each rank restores its own. On another number of ranks, all get that of rank 0."""

    def rank_program(comm, out, stop_at=None):
        torch.manual_seed(comm.rank)
        model = nn.Linear(4, 1, dtype=torch.float64)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with attach(model, optimizer, comm=comm) as sync:
            batches, used = Prefetcher(as_text), []
            sync.track(out=tmp_path / out, batches=batches)
            for step in sync.steps(5):
                if step == stop_at:
                    sync._context.resume_manager._run_manager.stop._stop_file_seen = True
                used.append(batches.fetch())
                model(used[-1]).square().mean().backward()
                sync.step()
            return [part.tolist() for part in (model.weight, *used[-2:])]

    expected = run_threads(2, lambda comm: rank_program(comm, "whole"))
    with pytest.raises(RankError):
        run_threads(2, lambda comm: rank_program(comm, "parts", stop_at=2))
    shutil.copytree(tmp_path / "parts", tmp_path / "fewer")
    assert run_threads(2, lambda comm: rank_program(comm, "parts")) == expected
    assert run_threads(1, lambda comm: rank_program(comm, "fewer"))[0][1] == expected[0][1]
    assert "holds" not in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("loops", [1, 6])
def test_each_replica_resumes_with_its_local_state(tmp_path, loops):
    """This includes integers and strings, which are equal only among ranks that train one model."""

    def rank_program(comm, out, stop_at=None):
        model = nn.Linear(4, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        counters = {
            "batch": torch.tensor([comm.rank]),
            "best": comm.rank,
            "name": f"rank {comm.rank}",
        }
        with reconcile(model, optimizer, Average(every=2), comm=comm) as sync:
            sync.track(out=tmp_path / out, held=counters)
            for _ in range(loops):
                for step in sync.steps(24 // loops):
                    if step == stop_at:
                        sync._context.resume_manager._run_manager.stop._stop_file_seen = True
                    counters["batch"] = counters["batch"] + 1
                    counters["best"] *= 2
                    optimizer.step()
        return counters

    expected = run_threads(2, lambda comm: rank_program(comm, "whole"))
    with pytest.raises(RankError) as caught:
        run_threads(2, lambda comm: rank_program(comm, "parts", stop_at=1))
    assert isinstance(caught.value.__cause__, SystemExit)
    assert run_threads(2, lambda comm: rank_program(comm, "parts")) == expected


def test_an_untracked_optimizer_is_saved(tmp_path, capfd):
    """Sharpness-aware minimization wraps an inner optimizer and omits it from its state."""

    def rank_program(comm, out, steps):
        model = nn.Linear(4, 1, dtype=torch.float64)
        for parameter in model.parameters():
            nn.init.constant_(parameter, 0.1)
        plain = torch.optim.SGD([model.bias], lr=0.1)
        known, unknown = (
            torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9) for _ in range(2)
        )
        with attach(model, plain, comm=comm) as sync:
            sync.track(out=tmp_path / out, known=known)
            for step in sync.steps(steps):
                model.zero_grad()
                inputs, targets = batch(step, slice(comm.rank, None, 2))
                square(model(inputs), targets).backward()
                for optimizer in (plain, known, unknown):
                    optimizer.step()
        return model.weight.tolist()

    expected = run_threads(2, lambda comm: rank_program(comm, "whole", 4))
    run_threads(2, lambda comm: rank_program(comm, "parts", 2))
    assert run_threads(2, lambda comm: rank_program(comm, "parts", 4)) == expected
    assert "is not saved" not in capfd.readouterr().err


@pytest.mark.slow
def test_relaunching_a_finished_script_tolerates_unset_loop_variables(tmp_path):
    """A job that is requeued by mistake exits with 0, even with `print(loss)` after its loop."""

    def rank_program(comm, count):
        model = nn.Linear(2, 1)
        with attach(model, torch.optim.SGD(model.parameters(), lr=0.1), comm=comm) as sync:
            sync.track(out=tmp_path / "run")
            for _ in sync.steps(count):
                model(torch.ones(1, 2)).mean().backward()
                sync.step()
            was_complete = sync._context.resume_manager.dismiss_rerun_error
            return was_complete(NameError("loss")), was_complete(UsageError("no folder"))

    for count, past in ((2, False), (2, True), (3, False)):
        assert run_threads(2, lambda comm, n=count: rank_program(comm, n)) == [(past, False)] * 2
