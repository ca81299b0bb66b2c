"""A resume is exact with what a GPU keeps by itself: a graph's addresses and cuDNN's dropout."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from torch import nn

from hpctrain import attach
from hpctrain.config.loader import load_config_from_dict
from hpctrain.data.shared_rng import RankSyncedRng
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.device_training import TREE
from tests.support.resuming import Script, assert_exact, mlp, run

pytestmark = pytest.mark.slow


class Captured(Script):
    """Warms up, and then updates the tensors that it has seen, as a CUDA graph does."""

    def __init__(self, *, captures_late):
        model = mlp()
        super().__init__(model, torch.optim.SGD(model.parameters(), torch.tensor(0.1), 0.9))
        self.given["scheduler"] = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        self.seen = None
        if not captures_late:
            self.capture()

    def capture(self):
        Script.batch(self, torch.ones(2, 4), 0)
        self.lr = self.optimizer.param_groups[0]["lr"]
        self.seen = {p: state["momentum_buffer"] for p, state in self.optimizer.state.items()}

    def begin_epoch(self, epoch):
        if self.seen is None:
            self.capture()

    def batch(self, inputs, step):
        gradients = torch.autograd.grad(self.loss(inputs), list(self.seen))
        for (parameter, momentum), gradient in zip(self.seen.items(), gradients, strict=True):
            parameter.data.sub_(self.lr * momentum.mul_(0.9).add_(gradient))
        self.given["scheduler"].step()


class OwnRate(Script):
    """Holds the tensor of the learning rate, which two groups share."""

    def __init__(self, *, fills):
        model = mlp()
        self.rate = torch.tensor(0.1)
        self.fills = fills
        groups = [{"params": model[index].parameters()} for index in (0, 2)]
        super().__init__(model, torch.optim.SGD(groups, self.rate, 0.9))

    def batch(self, inputs, step):
        if self.fills:
            self.rate.fill_(0.1 / (step + 1))
        else:
            for group in self.optimizer.param_groups:
                group["lr"] = self.rate / (step + 1)
        super().batch(inputs, step)


@pytest.mark.parametrize("captures_late", [False, True])
def test_a_resume_fills_the_tensors_that_a_graph_has_captured(captures_late, tmp_path):
    make = partial(Captured, captures_late=captures_late)
    run_threads(1, lambda comm: assert_exact(make, comm, tmp_path))


@pytest.mark.parametrize("fills", [True, False])
def test_a_script_may_fill_or_replace_its_tensor_of_the_learning_rate(fills, tmp_path):
    run_threads(1, lambda comm: assert_exact(lambda: OwnRate(fills=fills), comm, tmp_path))


class Cudnn(nn.Module):
    """Draws from a hidden state, which is seeded from the GPU's generator after that was set."""

    def __init__(self, monkeypatch):
        super().__init__()
        self.n_sets = 0
        self.start_process()
        monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
        monkeypatch.setattr(torch.cuda, "current_device", lambda: 0)
        monkeypatch.setattr(torch.cuda, "get_rng_state", lambda *_: self.generator.get_state())
        monkeypatch.setattr(torch.cuda, "set_rng_state", self.set_state)

    def start_process(self):
        self.generator = torch.Generator().manual_seed(0)
        self.hidden = None
        return self

    def set_state(self, state, device=None):
        self.generator.set_state(state)
        self.hidden = None
        self.n_sets += 1

    def forward(self, inputs):
        if self.hidden is None:
            seed = torch.randint(2**31, (), generator=self.generator)
            self.hidden = torch.Generator().manual_seed(int(seed))
        return inputs * (torch.rand(inputs.shape, generator=self.hidden) > 0.3)


@pytest.fixture
def deterministic():
    torch.use_deterministic_algorithms(True)
    yield
    torch.use_deterministic_algorithms(False)


@pytest.mark.usefixtures("deterministic")
def test_a_deterministic_script_resumes_the_dropout_of_an_rnn(tmp_path, monkeypatch):
    dropout = Cudnn(monkeypatch).forward  # the model must not hold its state

    class Recurrent(Script):
        def loss(self, inputs):
            return super().loss(dropout(inputs))

    def start():
        dropout.__self__.start_process()
        return Recurrent()

    run_threads(1, lambda comm: assert_exact(start, comm, tmp_path))


@pytest.mark.parametrize("is_deterministic", [True, False])
def test_a_run_sets_the_generator_in_each_step_only_if_it_is_deterministic(
    is_deterministic, tmp_path, monkeypatch
):
    cudnn = Cudnn(monkeypatch)

    def count_sets(steps):
        cudnn.n_sets = 0
        train = {"steps": steps, "device": "cpu", "deterministic": is_deterministic}
        loaded = load_config_from_dict(TREE | {"train": train})
        options = TrainCommandOptions(out=tmp_path / str(steps))
        run_threads(1, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))
        return cudnn.n_sets

    assert count_sets(5) - count_sets(2) == (3 if is_deterministic else 0)


def test_an_ordinary_script_never_sets_the_generator(tmp_path, monkeypatch):
    cudnn = Cudnn(monkeypatch)
    run_threads(1, lambda comm: run(Script(), comm, tmp_path))
    assert cudnn.n_sets == 0


class OwnSgd(torch.optim.SGD):
    """May draw random numbers, for all that hpctrain knows."""


@pytest.mark.parametrize(
    ("kind", "has_hook", "is_set"),
    [(torch.optim.SGD, False, False), (torch.optim.SGD, True, True), (OwnSgd, False, True)],
)
def test_attach_sets_the_generator_only_for_a_step_that_may_draw(
    kind, has_hook, is_set, monkeypatch
):
    cudnn = Cudnn(monkeypatch)
    monkeypatch.setattr(RankSyncedRng, "generator_for_device", lambda *_: torch.Generator())

    def rank_program(comm):
        model = nn.Linear(3, 2)
        optimizer = kind(model.parameters(), lr=0.1)
        if has_hook:
            optimizer.register_step_post_hook(lambda *_: None)
        handle = attach(model, optimizer, comm=comm)
        model(torch.ones(2, 3)).mean().backward()
        comm.barrier()
        n_before = cudnn.n_sets
        optimizer.step()
        has_set = cudnn.n_sets > n_before
        comm.barrier()
        handle.join()
        return has_set

    assert run_threads(2, rank_program) == [is_set] * 2
