"""Custom loops with several loaders, parts or phases resume where they were stopped."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from hpctrain import attach, share
from hpctrain.custom_loop.resume.loop_counters import ResumableLoopCounters
from hpctrain.errors import EXIT_STOPPED
from hpctrain.exchange import Topk
from hpctrain.migrations.checkpoint import upgrade_checkpoint
from hpctrain.state import State
from hpctrain.transport.threads import RankError, run_threads


class Script:
    """Records a loop's events, and requests a stop after a given number of them."""

    def __init__(self, comm, out: Path, stop_at: int | None) -> None:
        torch.manual_seed(0)
        self.model = nn.Linear(1, 1).double()
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01, momentum=0.9)
        self.sync = attach(self.model, self.optimizer, comm=comm)
        self.comm, self.out, self.stop_at = comm, out, stop_at
        self.noted: list[object] = []

    def loader(self, n: int, **options) -> object:
        numbers = TensorDataset(torch.arange(float(n), dtype=torch.float64)[:, None])
        return share(DataLoader(numbers, 2, **options), comm=self.comm)

    def track(self, **loaders) -> None:
        self.sync.track(out=self.out, every=1000, **loaders)

    def note(self, *event) -> None:
        self.noted.append(event)
        if len(self.noted) == self.stop_at:
            self.sync._context.resume_manager._run_manager.stop._stop_file_seen = True

    def backward(self, x) -> None:
        self.model(x / 10).square().mean().backward()

    def train(self, *batches) -> None:
        """Update and note these batches."""
        for (x,) in batches:
            self.backward(x)
        self.sync.step()
        self.note(*(x.flatten().tolist() for (x,) in batches))


def run(loop: Callable[[Script], None], out: Path, stop_at: int | None = None) -> tuple:
    """Run a loop on two ranks; return rank 0's events and final weights."""
    scripts = []

    def rank_program(comm):
        script = Script(comm, out, stop_at)
        scripts.append(script)
        loop(script)
        script.sync.join()

    if stop_at is None:
        run_threads(2, rank_program)
    else:
        with pytest.raises(RankError) as caught:
            run_threads(2, rank_program)
        assert isinstance(caught.value.__cause__, SystemExit)
        assert caught.value.__cause__.code == EXIT_STOPPED
    first = next(script for script in scripts if script.comm.rank == 0)
    return first.noted, [p.tolist() for p in first.model.parameters()]


def assert_resumes(loop: Callable[[Script], None], folder: Path, stop_at: int) -> None:
    """Check that a loop that is stopped once and resumed matches an uninterrupted one."""
    noted, weights = run(loop, folder / "whole")
    first, _ = run(loop, folder / "parts", stop_at)
    rest, result = run(loop, folder / "parts")
    assert first + rest == noted
    assert result == weights


def side_by_side(script: Script) -> None:
    a, b = script.loader(12, shuffle=True), script.loader(16, shuffle=True)
    script.track(a=a, b=b)
    for _ in script.sync.epochs(3):
        for pair in zip(a, b, strict=False):
            script.train(*pair)


def one_again_and_again(script: Script) -> None:
    """The second loader's passes have nothing to do with the first one's."""
    a, b = script.loader(6, shuffle=True), script.loader(10, shuffle=True)
    script.track(a=a, b=b)
    others = iter(b)
    for _ in script.sync.epochs(4):
        for x in a:
            y = next(others, None)
            if y is None:
                others = iter(b)
                y = next(others)
            script.train(x, y)


def one_inside_the_other(script: Script) -> None:
    a, b = script.loader(6), script.loader(4, shuffle=True)
    script.track(a=a, b=b)
    for _ in script.sync.epochs(2):
        for x in a:
            for y in b:
                script.train(x, y)


def many_inside_one(script: Script) -> None:
    a, b = script.loader(4), script.loader(220, shuffle=True)
    script.track(a=a, b=b)
    for x in a:
        for y in b:
            script.train(x, y)


def one_after_the_other(script: Script) -> None:
    a, b = script.loader(6, shuffle=True), script.loader(8, shuffle=True)
    script.track(a=a, b=b)
    for _ in script.sync.epochs(3):
        for loader in (a, b):
            for x in loader:
                script.train(x)


def gathering(script: Script) -> None:
    """Four batches make an update."""
    loader = script.loader(16, shuffle=True)
    script.track(loader=loader)
    for _ in script.sync.epochs(3):
        for number, x in enumerate(loader):
            if number % 4 < 3:
                with script.sync.accumulate():
                    script.backward(x[0])
                script.note(x[0].flatten().tolist())
            else:
                script.train(x)


def two_phases(script: Script) -> None:
    """The first ends early; a pass of its own stands before each."""
    a, b = script.loader(6, shuffle=True), script.loader(4, shuffle=True)
    script.track(a=a, b=b)
    for x in a:
        script.train(x)
    for epoch in script.sync.epochs(5):
        if epoch == 1:
            break
        for x in b:
            script.train(x)
    for x in a:
        script.train(x)
    for _ in script.sync.epochs(2):
        for x in b:
            script.train(x)
    for _ in range(3):
        for x in b:
            script.train(x)


def steps_after_epochs(script: Script) -> None:
    a = script.loader(4, shuffle=True)
    script.track(a=a)
    for _ in script.sync.epochs(2):
        for x in a:
            script.train(x)
    for step in script.sync.steps(5):
        script.train([torch.full((1, 1), step / 10, dtype=torch.float64)])


def epochs_after_a_stream(script: Script) -> None:
    """The stream is left in the middle of a pass."""
    a = script.loader(10, shuffle=True)
    script.track(a=a)
    stream = iter(a)
    for _ in script.sync.steps(3):
        script.train(next(stream))
    for _ in script.sync.epochs(2):
        for x in a:
            script.train(x)


def steps_in_epochs(script: Script) -> None:
    script.track()
    for epoch in script.sync.epochs(3):
        for part in (4, 2):
            for step in script.sync.steps(part):
                script.train([torch.full((1, 1), epoch + step / 10, dtype=torch.float64)])


def a_critic(script: Script) -> None:
    """The generator's pass leaves a gradient there that nobody uses, and top-k a part of it."""
    critic = nn.Linear(40, 40, bias=False)
    optimizer = torch.optim.SGD(critic.parameters(), lr=1.0)
    scaler = torch.amp.GradScaler("cpu", 2.0**10, growth_interval=2)
    exchange = Topk(gives="gradient", density=0.1, dense_below=0, hierarchy=False)
    attached = attach(critic, optimizer, exchange, script.comm, scaler=scaler)
    script.track(scaler=scaler)
    for step in script.sync.steps(8):
        random = torch.Generator().manual_seed(2 * step + script.comm.rank)
        optimizer.zero_grad()
        scaler.scale((critic.weight * torch.randn(40, 40, generator=random)).sum()).backward()
        scaler.step(optimizer)
        scaler.update()
        scaler.scale((critic.weight * 10.0).sum()).backward()
        script.note(critic.weight.tolist())
    attached.join()


@pytest.mark.ci_cases(
    "a_critic-5",
    "two_phases-6",
    "two_phases-8",
    "steps_after_epochs-6",
    "epochs_after_a_stream-5",
    "steps_in_epochs-6",
)
@pytest.mark.parametrize(
    ("loop", "stop_at"),
    [
        (a_critic, 5),
        *((two_phases, stop_at) for stop_at in (2, 4, 6, 8, 13, 16)),
        *((steps_after_epochs, stop_at) for stop_at in (3, 6)),
        *((epochs_after_a_stream, stop_at) for stop_at in (3, 5)),
        *((steps_in_epochs, stop_at) for stop_at in (5, 6, 15)),
    ],
)
def test_several_loops_each_resume_at_their_position(tmp_path, loop, stop_at):
    assert_resumes(loop, tmp_path, stop_at)


@pytest.mark.ci_cases(
    "side_by_side-3",
    "one_again_and_again-6",
    "one_inside_the_other-1",
    "many_inside_one-105",
    "one_after_the_other-6",
)
@pytest.mark.parametrize(
    ("loop", "stop_at"),
    [
        *((side_by_side, stop_at) for stop_at in (3, 6)),
        *((one_again_and_again, stop_at) for stop_at in (2, 6)),
        *((one_inside_the_other, stop_at) for stop_at in (1, 6)),
        (many_inside_one, 105),
        *((one_after_the_other, stop_at) for stop_at in (3, 6)),
    ],
)
def test_a_loop_with_several_loaders_resumes_exactly(tmp_path, loop, stop_at):
    assert_resumes(loop, tmp_path, stop_at)


@pytest.mark.parametrize("stop_at", [4, 6])
def test_it_stops_only_when_no_gradient_is_pending(tmp_path, stop_at):
    assert_resumes(gathering, tmp_path, stop_at)


def test_an_old_checkpoint_with_a_single_loop_position_resumes():
    loops = ResumableLoopCounters([])
    parts = upgrade_checkpoint({"loop": State(counters={"position": 2})}, version=1)
    loops.load_record(parts["loop"].counters)
    assert (
        list(loops.resumable_range(0, 4)),
        list(loops.resumable_range(0, 3)),
        loops.n_iterations,
    ) == (
        [2, 3],
        [0, 1, 2],
        7,
    )
