"""However a script ends its training, the checkpoint holds that model, and only a finite one."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader
from typer.testing import CliRunner

import hpctrain
from hpctrain.cli.main import app
from hpctrain.custom_loop.core import env_vars
from hpctrain.custom_loop.handles.base_loop_handle import get_training_services
from hpctrain.errors import NonFinite, UsageError
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.model_export import export_model
from hpctrain.runs.run_folder import RunFolder
from hpctrain.runs.status import read_status
from hpctrain.sync import Average
from hpctrain.transport.threads import RankError, run_threads

pytestmark = pytest.mark.slow

DATA = torch.linspace(-1, 1, 16).reshape(8, 2)


class Script:
    """Model, optimizer, loader and handle of one rank."""

    def __init__(self, comm, out, entry_point="track", model=None, **options):
        torch.manual_seed(0)
        self.comm, self.model = comm, model or nn.Linear(2, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)
        self.loader = DataLoader(DATA, 2)
        options = {"out": out, "loader": self.loader} | options
        if entry_point == "track":
            self.handle = hpctrain.track(self.model, self.optimizer, comm=comm, **options)
            return
        if entry_point == "attach":
            self.handle = hpctrain.attach(self.model, self.optimizer, comm=comm)
        else:
            self.handle = hpctrain.reconcile(self.model, self.optimizer, Average(), comm=comm)
        self.handle.track(**options)

    def step(self, x):
        self.optimizer.zero_grad()
        (self.model(x) - 1).square().mean().backward()
        self.optimizer.step()

    def epoch(self):
        for x in self.loader:
            self.step(x)

    def request_stop(self):
        get_training_services(self.comm).resume_manager._run_manager.stop._stop_file_seen = True


def by_break(script):
    for epoch in script.handle.epochs(9):
        script.epoch()
        if epoch == 1:
            break


def by_return(script):
    for _ in script.handle.epochs(9):
        for x in script.loader:
            script.step(x)
            if script.loader.batch == 3:
                return


def by_while(script):
    while script.model.bias < 0.9:
        script.epoch()


def with_steps_after_the_loop(script):
    for _ in script.handle.epochs(1):
        script.epoch()
    script.step(DATA)


def saved_weight(run):
    export_model(
        manifest.find_latest_checkpoint(run / "checkpoints").path, run / "model.safetensors"
    )
    return load_file(run / "model.safetensors")["weight"]


def failure(ranks, program):
    with pytest.raises(RankError) as caught:
        run_threads(ranks, program)
    return caught.value.__cause__


@pytest.mark.cross_product
@pytest.mark.parametrize("entry_point", ["track", "attach", "reconcile"])
@pytest.mark.parametrize("loop", [by_break, by_return, by_while, with_steps_after_the_loop])
def test_every_successful_ending_writes_a_checkpoint(loop, entry_point, tmp_path):
    def program(comm):
        script = Script(comm, tmp_path, entry_point)
        loop(script)
        script.handle.join()
        return script.model.weight.detach()

    weight, _ = run_threads(2, program)
    assert torch.equal(saved_weight(tmp_path), weight)
    run_threads(2, program)
    assert torch.equal(saved_weight(tmp_path), weight), "a complete run stays as it is"


def test_the_final_checkpoint_needs_no_new_thread(tmp_path, monkeypatch):
    """Python 3.12 cannot start a thread in an atexit handler."""

    def refuse(thread):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    def program(comm):
        script = Script(comm, tmp_path)
        by_break(script)
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", refuse)
            script.handle.join()
        return script.model.weight.detach()

    (weight,) = run_threads(1, program)
    assert torch.equal(saved_weight(tmp_path), weight)


def test_a_rank_that_leaves_its_loop_early_causes_an_error(tmp_path):
    def program(comm):
        script = Script(comm, tmp_path)
        with script.handle:
            for _ in range(1 + comm.rank):
                script.epoch()

    error = failure(2, program)
    assert isinstance(error, UsageError)
    assert "another rank has left its loop" in str(error)


def test_a_script_that_makes_a_new_loader_in_each_epoch_stops_between_epochs(tmp_path, capfd):
    def program(comm, out, stop_in=None):
        script = Script(comm, out)
        torch.rand(3)
        with script.handle:
            for epoch in script.handle.epochs(4):
                for x in DataLoader(DATA, 2, shuffle=True):
                    script.step(x)
                if epoch == stop_in:
                    script.request_stop()
        return script.model.weight.tolist()

    expected = run_threads(1, lambda comm: program(comm, tmp_path / "whole"))
    assert capfd.readouterr().err.count("an epoch has not read the tracked loader") == 1
    assert failure(1, lambda comm: program(comm, tmp_path / "parts", 1)).code == 75
    assert read_status(tmp_path / "parts").step == 2
    assert run_threads(1, lambda comm: program(comm, tmp_path / "parts")) == expected


def diverge_weight(script):
    script.model[0].weight.data[0, 0] = torch.inf


def diverge_momentum(script):
    script.optimizer.state[script.model[0].bias]["momentum_buffer"][0] = torch.nan


def diverge_statistics(script):
    script.model[1].running_var[0] = torch.inf


@pytest.mark.parametrize("diverge", [diverge_weight, diverge_momentum, diverge_statistics])
@pytest.mark.parametrize("end", ["stop", "complete"])
def test_a_diverged_state_is_not_checkpointed(end, diverge, tmp_path, capfd):
    def program(comm):
        script = Script(comm, tmp_path, model=nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2)))
        with script.handle:
            for _ in script.handle.epochs(1):
                script.epoch()
            script.epoch()
            diverge(script)
            if end == "stop":
                script.request_stop()
                script.epoch()

    error = failure(1, program)
    assert isinstance(error, NonFinite)
    assert "The checkpoint of step 4 is good on disk" in str(error)
    assert "its checkpoint is good" not in capfd.readouterr().err
    assert [path.name for path in (tmp_path / "checkpoints").iterdir()] == ["step-00000004"]
    assert (read_status(tmp_path).state, read_status(tmp_path).exit_code) == ("failed", 70)


def test_values_that_are_infinite_by_design_are_saved(tmp_path):
    def program(comm):
        model = nn.Linear(2, 1)
        model.forbidden = nn.Parameter(torch.tensor([0.0, -torch.inf]))
        model.register_buffer("unknown", torch.tensor([torch.nan]))
        script = Script(comm, tmp_path, model=model, held={"best": torch.tensor(torch.inf)})
        with script.handle:
            script.epoch()

    run_threads(1, program)
    assert manifest.find_latest_checkpoint(tmp_path / "checkpoints").step == 4


def test_export_warns_where_the_checkpoint_is_older_than_the_run(tmp_path):
    def program(comm):
        with (script := Script(comm, tmp_path)).handle:
            script.epoch()

    run_threads(1, program)
    assert "warning" not in CliRunner().invoke(app, ["export", str(tmp_path)]).output
    RunFolder(tmp_path).write_final_status("failed", 50, 100, 12.5, 70)
    output = CliRunner().invoke(app, ["export", str(tmp_path)]).output
    assert "the run reached step 50, but its newest good checkpoint is of step 4" in output


def test_a_folder_with_only_hidden_files_is_accepted_as_a_new_run_folder(tmp_path):
    (tmp_path / ".DS_Store").write_bytes(b"\0")
    (tmp_path / "Thumbs.db").write_bytes(b"\0")
    run_threads(1, lambda comm: Script(comm, tmp_path).handle.join())
    assert read_status(tmp_path).state == "complete"


@pytest.mark.parametrize("out", ["runs/a", None])
@pytest.mark.parametrize("begun_in", ["start", "changed"])
def test_a_run_is_found_after_a_change_of_directory(begun_in, out, tmp_path, monkeypatch, capfd):
    """A run below the script's new directory is not continued, but named, and `out` finds it."""

    def program(comm, stops, out=out):
        script = Script(comm, out)
        os.chdir(tmp_path)  # also later
        with script.handle:
            if stops:
                script.request_stop()
            script.epoch()

    for name in ("start", "changed"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv(env_vars.START_FOLDER_VAR, str(tmp_path / begun_in))
    monkeypatch.chdir(tmp_path / "changed")
    assert failure(1, lambda comm: program(comm, stops=True)).code == 75
    monkeypatch.setenv(env_vars.START_FOLDER_VAR, str(tmp_path / "start"))
    monkeypatch.chdir(tmp_path / "changed")
    run_threads(1, lambda comm: program(comm, stops=False))
    (status,) = (tmp_path / begun_in / "runs").rglob("status.json")
    is_named = f'give track out="{status.parent}"' in capfd.readouterr().err
    assert is_named == (begun_in == "changed")
    if is_named:
        run_threads(1, lambda comm: program(comm, stops=False, out=status.parent))
    else:
        assert list(tmp_path.rglob("status.json")) == [status]
    assert read_status(status.parent).attempt == 2


def test_abort_s_also_ends_a_hung_run_of_a_single_rank(tmp_path, monkeypatch, capfd):
    codes = []
    monkeypatch.setattr(os, "_exit", codes.append)

    def program(comm):
        with Script(comm, tmp_path, abort_s=0.2).handle:
            while not codes:
                time.sleep(0.01)

    run_threads(1, program)
    assert codes == [71]
    assert "ending all ranks after 0.2 s (abort_s)" in capfd.readouterr().err


def test_a_forked_process_starts_in_the_directory_of_the_fork(tmp_path):
    code = (
        "import os, sys; from hpctrain.custom_loop.core.env_vars import get_initial_working_dir\n"
        "os.chdir(sys.argv[1])\n"
        "if os.fork(): os.wait()\n"
        "else: os.chdir('/'); print(get_initial_working_dir(interactive=False))"
    )
    stdout = subprocess.check_output([sys.executable, "-c", code, tmp_path], text=True)
    assert stdout.strip() == str(tmp_path)
