"""A script that has its own start, checkpoints and arguments, and what it is told about them."""

from __future__ import annotations

import copy
import json

import pytest
import torch
from torch import nn

import hpctrain
from hpctrain.custom_loop.resume import run_lock
from hpctrain.errors import UsageError
from hpctrain.exchange import Dense
from hpctrain.runs.resume_warnings import read_resume_warnings
from hpctrain.runs.status_text import format_status
from hpctrain.sync import Average, OrthoLoCo
from hpctrain.transport.threads import RankError, run_threads

pytestmark = pytest.mark.slow


def job(out, loop, *, stop_at=None, lr=0.1, momentum=0.0, own=None):
    """Run one job with a hand-written schedule, and return the indices of its loop."""
    seen = []

    def program(comm):
        model = nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=momentum)
        if own:
            optimizer.load_state_dict(own[0])
        with hpctrain.track(model, optimizer, out=out, comm=comm) as track:
            for index in loop(track):
                optimizer.param_groups[0]["lr"] = lr / (2 + index)
                model(torch.ones(1)).backward()
                optimizer.step()
                seen.append(index)
                if own is not None:
                    own.append(copy.deepcopy(optimizer.state_dict()))
                if index == stop_at:
                    track._context.resume_manager._run_manager.stop._stop_file_seen = True

    if stop_at is None:
        run_threads(1, program)
    else:
        with pytest.raises(RankError, match="SystemExit"):
            run_threads(1, program)
    return seen


def four(track):
    return track.epochs(count=4)


@pytest.mark.parametrize(("method", "start"), [("epochs", 0), ("steps", 5)])
def test_the_start_argument_applies_only_until_there_is_a_checkpoint(
    tmp_path, capsys, method, start
):
    assert job(tmp_path, lambda track: getattr(track, method)(2, 6), stop_at=3) == [2, 3]
    assert job(tmp_path, lambda track: getattr(track, method)(start, count=6)) == [4, 5]
    assert ("start at step 5, but continues at 4" in capsys.readouterr().err) == (start == 5)


def test_a_range_with_a_stride_is_refused(tmp_path):
    with pytest.raises(RankError, match=r"steps\(start, count\)") as caught:
        job(tmp_path, lambda track: track.steps(0, 6, 2))
    assert isinstance(caught.value.__cause__, UsageError)


@pytest.mark.parametrize("momentum", [0.0, 0.9])
@pytest.mark.parametrize(("lr", "loads"), [(0.1, True), (0.2, True), (0.2, False)])
def test_only_a_real_change_of_optimizer_settings_causes_a_warning(tmp_path, momentum, lr, loads):
    own = []
    job(tmp_path, four, stop_at=1, momentum=momentum, own=own)
    job(tmp_path, four, lr=lr, momentum=momentum, own=own if loads else None)
    warnings = "".join(text for _, text in read_resume_warnings(tmp_path))
    assert "lr was 0.1 and is now 0.2. " in warnings if lr == 0.2 else not warnings


def test_new_arguments_for_a_complete_run_cause_a_warning_that_leaks_no_secret(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.setenv("HPCTRAIN_CONTINUE", str(tmp_path))

    def warns(token, lr, epochs=2):
        monkeypatch.setattr(run_lock, "find_own_arguments", lambda: ["--token", token, lr])
        job(tmp_path, lambda track: track.epochs(epochs))
        printed = capsys.readouterr().err
        assert token not in printed
        return "nothing was trained" in printed

    assert not warns("secret1", "0.1")
    assert not warns("secret2", "0.1")
    assert warns("secret2", "0.2")
    assert not warns("secret3", "0.3", epochs=3)  # the run was extended
    assert not warns("secret3", "0.3", epochs=3)
    for file in tmp_path.rglob("*"):
        if file.is_file() and file.stat().st_mode & 0o044:
            assert b"secret" not in file.read_bytes(), file
    assert json.loads((tmp_path / "status.json").read_text())["exit_code"] == 0
    assert "0 at the end of training" in format_status(tmp_path)


@pytest.mark.parametrize(
    ("start", "method", "expected"),
    [
        (hpctrain.attach, Dense(wire_dtype="bfloat16"), "Dense(wire_dtype='bfloat16')"),
        (hpctrain.reconcile, [Average(every=3)], "average"),
    ],
)
def test_the_methods_in_use_are_printed_once(tmp_path, capsys, start, method, expected):
    def program(comm):
        model = nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        if start is hpctrain.attach:
            handle = start(model, optimizer, exchange=method, comm=comm)
        else:
            handle = start(model, optimizer, method, comm=comm)
        with handle:
            handle.track(out=tmp_path)

    run_threads(2, program)
    (line,) = (line for line in capsys.readouterr().err.splitlines() if "methods on 2" in line)
    assert expected in line


def test_a_resumed_run_prints_the_rule_that_it_was_started_with(tmp_path, capsys):
    def program(comm, rule, epochs):
        model = nn.Linear(1, 1)
        optimizer = torch.optim.AdamW(model.parameters())
        with hpctrain.reconcile(model, optimizer, rule, comm=comm) as handle:
            handle.track(out=tmp_path)
            for _ in handle.epochs(epochs):
                model(torch.ones(1)).sum().backward()
                optimizer.step()
                optimizer.zero_grad()

    run_threads(2, lambda comm: program(comm, OrthoLoCo(rule="fixed"), 1))
    run_threads(2, lambda comm: program(comm, OrthoLoCo(), 2))
    lines = [line for line in capsys.readouterr().err.splitlines() if "methods on 2" in line]
    assert lines[-1] == lines[0]
