"""Code between two loops takes effect exactly once, wherever a job ends."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
import torch
from torch.utils.data import DataLoader

import hpctrain
from hpctrain.control.stop_request import StopRequestWatcher
from hpctrain.runs.resume_warnings import read_resume_warnings
from hpctrain.transport.threads import run_threads


class KilledError(Exception):
    """Ends a job without a checkpoint."""


def train(out, kinds, *, lengths=(2, 2, 2), kill_at=None, stop_at=None, probe=lambda _: None):
    """Train a stage of each kind; return the weights and the rate, or None if interrupted."""

    def program(comm):
        torch.manual_seed(0)
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
        loader = DataLoader(torch.randn(4, 2), 2, shuffle=True)
        track = hpctrain.track(model, optimizer, loader=loader, out=out, comm=comm)
        manager = track._context.resume_manager._run_manager

        def update(batch):
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()

        def reach(*place):
            if place == kill_at:
                raise KilledError
            if place == stop_at:
                manager.stop._stop_file_seen = True

        with suppress(KilledError, SystemExit), track:
            for stage, kind in enumerate(kinds):
                torch.nn.init.normal_(model.bias)
                optimizer.param_groups[0]["lr"] /= 2
                update(torch.ones(1, 2))
                loop = {"steps": track.steps, "plain": range}.get(kind, track.epochs)
                for index in loop(9 if kind == "break" else lengths[stage]):
                    optimizer.param_groups[0]["lr"] *= 0.9
                    for batch in [torch.randn(2, 2)] if kind == "steps" else loader:
                        update(batch)
                        reach(stage, index)
                    if kind == "break" and index == 1:
                        break
                reach(stage, "end")
            probe(manager)
            return [p.tolist() for p in model.parameters()], optimizer.param_groups[0]["lr"]

    return run_threads(1, program)[0]


@pytest.mark.parametrize(
    "stages",
    ["epochs epochs epochs", "steps break steps", "break steps break", "plain epochs plain"],
)
def test_every_interruption_gives_the_uninterrupted_result(stages, tmp_path):
    kinds = stages.split()
    expected = train(tmp_path / "whole", kinds)
    assert train(tmp_path / "whole", kinds) == expected
    faults = [{"kill_at": place} for place in [(1, 0), (2, 0), (2, "end")]]
    faults += [{"stop_at": place} for place in [(0, "end"), (2, 0)]]
    for number, fault in enumerate(faults):
        out = tmp_path / str(number)
        assert train(out, kinds, **fault) is None
        assert train(out, kinds) == expected, fault


def run_script(out, script, ranks=1):
    """Run `script(track, model, loader)`; return its result and the weights after `join`."""

    def program(comm):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.ones_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader = DataLoader(range(5))
        track = hpctrain.track(model, optimizer, loader=loader, out=out, comm=comm)
        result = None
        with suppress(KilledError), track:
            result = script(track, model, loader)
        return result, model.weight.item()

    return run_threads(ranks, program)


@pytest.mark.cross_product
@pytest.mark.parametrize("factor", [1.0, 0.5])
@pytest.mark.parametrize("is_plain", [False, True])
def test_a_weight_change_after_the_loop_is_applied_once_across_relaunches(
    factor, is_plain, tmp_path
):
    def script(track, model, loader):
        for _ in range(9) if is_plain else track.epochs(9):
            list(loader)
            break
        model.weight.data *= factor

    for _ in range(3):
        assert run_script(tmp_path, script, ranks=2) == [(None, factor)] * 2
    assert ("changed" in dict(read_resume_warnings(tmp_path))) == (factor != 1)


@pytest.mark.parametrize("reader", ["new", "shared", "generator"])
def test_a_second_loop_resumes_exactly_with_a_shared_or_a_new_iterator(reader, tmp_path):
    def generate(loader):
        yield from loader

    def script(track, model, loader, is_killed=False):
        shared = generate(loader) if reader == "generator" else iter(loader)
        for _stage in range(2):
            seen = []
            for _ in track.epochs(1):
                batches = iter(loader) if reader == "new" else shared
                for batch in batches:
                    seen.append(batch.item())
                    if len(seen) == 2:
                        break
            if is_killed:
                raise KilledError
        return seen

    run_script(tmp_path / "run", partial(script, is_killed=True))
    assert run_script(tmp_path / "run", script) == run_script(tmp_path / "whole", script)


@pytest.mark.parametrize("kind", ["epochs", "steps"])
def test_a_complete_run_gets_a_longer_last_stage(kind, tmp_path):
    kinds = ["epochs", kind]
    expected = train(tmp_path / "whole", kinds, lengths=(2, 3))
    train(tmp_path / "run", kinds)
    assert train(tmp_path / "run", kinds, lengths=(2, 3)) == expected


def test_lengthening_a_finished_earlier_stage_warns_and_changes_nothing(tmp_path):
    kinds = ["epochs", "epochs"]
    expected = train(tmp_path, kinds)
    assert train(tmp_path, kinds, lengths=(3, 2)) == expected
    assert "has 3 epochs, but stays at 2" in dict(read_resume_warnings(tmp_path))["changed"]


@pytest.mark.parametrize(
    ("kind", "pause_s", "is_signaled", "warns"),
    [
        ("break", 40, False, True),
        ("break", 10, False, False),
        ("break", 10, True, True),
        ("epochs", 40, True, False),  # the loop's end has saved everything
    ],
)
def test_a_long_pause_with_unsaved_work_warns(kind, pause_s, is_signaled, warns, tmp_path):
    def pause(manager):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(StopRequestWatcher, "pause_s", pause_s)
            patch.setattr(StopRequestWatcher, "is_signaled", is_signaled)
            manager.stop._on_file_poll(1000.0)

    train(tmp_path, [kind], probe=pause)
    assert ("pause" in dict(read_resume_warnings(tmp_path))) == warns
