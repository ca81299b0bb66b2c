"""A run survives what Lustre, GPFS and NFS do: purges, outages, late errors and missing calls."""

from __future__ import annotations

import errno
import io
import json
import logging
import os
import shutil
import sys
import threading
from collections import Counter
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import hpctrain
from hpctrain.cli import run_status
from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import load_config_from_dict
from hpctrain.control.stop_request import StopRequestWatcher
from hpctrain.data.node_staging import _copy_atomically, _is_copy_up_to_date
from hpctrain.errors import (
    EXIT_CANNOT_WRITE,
    EXIT_PROCESS_LOST,
    HpctrainError,
    WriteError,
    explain_outage,
    is_transient_io_error,
)
from hpctrain.launch.frozen_code import freeze_code
from hpctrain.runs import log_files
from hpctrain.runs.checkpoint import checkpointer, manifest, tensor_writer
from hpctrain.runs.checkpoint.restore import load_checkpoint_scalars
from hpctrain.runs.lock.select_run_folder import select_run_folder
from hpctrain.runs.metrics.jsonl import JsonlWriter, read_jsonl
from hpctrain.runs.saved_model import read_best_entry
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer import Trainer
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.failure_detection.failure_kinds import exit_code_for_exception
from hpctrain.transport.threads import RankError, run_threads
from tests.support.recorded import lines

NO_PROCESS = 2**22 + 1  # above the largest process id of Linux
BEST = {"keep_best": "loss", "every_steps": 2}


def error(outputs, targets):
    return {"distance": (outputs - targets).abs().mean()}


WORSENING = BEST | {"metrics": error, "keep_best": "+distance"}
"""The highest distance counts as the best, so the first evaluation stays the best."""


def data():
    inputs = torch.randn(80, 4, generator=torch.Generator().manual_seed(0))
    return [TensorDataset(part, part.sum(1, keepdim=True)) for part in inputs.split(64)]


def model(spec):
    return nn.Linear(4, 1)


def train(folder, steps=None, resume="auto", **tables):
    tree = {
        "data": {"kind": data},
        "model": {"kind": model},
        "optimizer": {"kind": "sgd"},
        "lr": {"base": 0.05, "schedule": "constant"},
        "batch": {"batch_global": 16},
        "train": {"steps": steps, "device": "cpu"},
        "checkpoint": {"every_steps": 100},
        "record": {"every_steps": 1, "progress": "none"},
    }
    for name, table in tables.items():
        tree[name] = tree.get(name, {}) | table
    loaded, options = load_config_from_dict(tree), TrainCommandOptions(out=folder, resume=resume)
    try:
        return run_threads(1, lambda c: run_training(ProcessGroupInfo(c), loaded, options))[0]
    except RankError as error:
        raise error.__cause__ from None


def purge(folder):
    for path in folder.rglob("*"):
        if path.is_file():
            path.unlink()


def fail(number, file=None):
    raise OSError(number, os.strerror(number), file)


def saved_steps(run):
    return [int(path.name[5:]) for path in manifest.list_checkpoints(run / "checkpoints")]


@pytest.fixture
def run(tmp_path, monkeypatch):

    monkeypatch.setattr(checkpointer, "_RETRY_WAIT_S", 0)
    return tmp_path / "run"


@pytest.fixture
def stop_at(monkeypatch):
    """Return a function that makes the next run stop after the given step, as at a time limit."""
    wanted = {"step": None}
    choose = Trainer.choose_next_batch_size

    def choose_and_stop(trainer):
        if trainer.ctx.clock.step + 1 == wanted["step"]:
            wanted["step"] = None
            monkeypatch.setattr(trainer.ctx.run_manager.stop, "poll_stop_reason", lambda *_: 1)
        return choose(trainer)

    monkeypatch.setattr(Trainer, "choose_next_batch_size", choose_and_stop)
    return lambda step: wanted.update(step=step)


def test_after_a_purge_a_run_says_so_and_keeps_its_new_checkpoints(run, capsys):
    train(run, 8)
    train(run, 12)
    purge(run)
    assert manifest.find_newest_step(run / "checkpoints") == 0
    train(run, 4)
    assert capsys.readouterr().err.count("step-00000012 are gone") == 1
    assert os.listdir(run / "checkpoints") == ["step-00000004"]


def test_a_new_numbered_run_names_the_purged_one(tmp_path, capsys):
    (tmp_path / "job-001/checkpoints/step-00000100").mkdir(parents=True)
    assert select_run_folder("job", None, "auto", tmp_path).folder.path.name == "job-002"
    assert "step-00000100 are gone" in capsys.readouterr().err


def test_a_folder_whose_manifest_shows_late_is_neither_counted_nor_deleted(tmp_path):
    for step, name in [(1, "manifest.json"), (2, "manifest.json"), (3, "state.json")]:
        (tmp_path / manifest.step_folder_name(step)).mkdir()
        (tmp_path / manifest.step_folder_name(step) / name).touch()
    manifest.remove_partial_checkpoints(tmp_path)
    manifest.prune_checkpoints(tmp_path, keep=1, attempt=1, spared="step-00000001")
    assert len(os.listdir(tmp_path)) == 3
    assert manifest.find_newest_step(tmp_path) == 2


def restore_backup(run):
    backup = run.with_name("backup")
    shutil.copytree(run / "checkpoints", backup / "checkpoints")
    for name in ("config.toml", "best.safetensors"):
        shutil.copy(run / name, backup)
    return backup


def test_a_backup_keeps_the_best_model_the_patience_and_the_node_hours(run, stop_at, monkeypatch):
    budget = {"budget": "1000000 node-hours"}
    tables = {"evaluate": WORSENING | {"patience": 4}, "lr": {"schedule": "wsd"}, "train": budget}
    monkeypatch.setattr("hpctrain.runs.node_hours.sum_node_seconds", lambda _: 7200.0)
    stop_at(7)
    train(run, **tables)
    backup = restore_backup(run)
    monkeypatch.setattr("hpctrain.runs.node_hours.sum_node_seconds", lambda _: 0.0)
    train(backup, **tables)
    assert (backup / "best.safetensors").read_bytes() == (run / "best.safetensors").read_bytes()
    evaluations = [(line["step"], line["best_step"]) for line in lines(backup, "eval")]
    assert evaluations == [(8, 2), (10, 2)]
    state = load_checkpoint_scalars(manifest.list_checkpoints(backup / "checkpoints")[0])
    assert state["evaluation"].counters["used_node_s"] >= 7200


def test_a_best_model_that_is_newer_than_the_checkpoint_stays(run):
    train(run, 4, evaluate=BEST)
    train(run, 12, evaluate=BEST)
    shutil.rmtree(run / "checkpoints/step-00000012")
    train(run, 8, evaluate=BEST)
    assert read_best_entry(run / "best.safetensors")["step"] == 12
    assert lines(run, "eval")[-1]["best_step"] == 8, "early stopping counts as it did before"


def test_a_purged_best_model_is_reported_and_replaced(run, capsys):
    train(run, 4, evaluate=WORSENING)
    (run / "best.safetensors").unlink()
    train(run, 8, evaluate=WORSENING)
    assert "the model of step 2, is missing" in capsys.readouterr().err
    assert read_best_entry(run / "best.safetensors")["step"] == 6


def test_lines_reach_the_file_once_although_it_went_stale(tmp_path):
    with JsonlWriter(tmp_path / "log") as writer:
        writer.append({"step": 1})
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(os, "write", lambda *_: fail(errno.ESTALE))
            writer.append({"step": 2})
            with pytest.raises(OSError, match="Stale"):
                writer.raise_if_outage()
        writer.append({"step": 3})
    assert [line["step"] for line in read_jsonl(tmp_path / "log")] == [1, 2, 3]


def test_lines_that_fsync_reports_as_lost_are_written_again(tmp_path):
    with JsonlWriter(tmp_path / "log") as writer:
        writer.append({"step": 1})
        writer.flush_to_disk()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(os, "write", lambda _, block: len(block))
            patch.setattr(os, "fsync", lambda _: fail(errno.EDQUOT))
            writer.append({"step": 2})
            writer.flush_to_disk()
        writer.append({"step": 3})
    assert [line["step"] for line in read_jsonl(tmp_path / "log")] == [1, 2, 3]


@pytest.mark.parametrize(
    ("number", "code"),
    [(errno.ENODEV, EXIT_PROCESS_LOST), (errno.EDQUOT, EXIT_CANNOT_WRITE)],
)
def test_lines_that_stay_unwritten_end_the_run_with_their_cause(number, code, tmp_path):
    writer = JsonlWriter(tmp_path / "log")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "write", lambda *_: fail(number))
        writer.append({"step": 1})
        with pytest.raises(WriteError, match=os.strerror(number)) as raised:
            writer.close()
    assert raised.value.exit_code == code


def test_a_missing_device_address_is_no_outage():
    assert not is_transient_io_error(OSError(errno.ENXIO, os.strerror(errno.ENXIO)))


def test_a_log_file_is_opened_again_after_an_outage(tmp_path, monkeypatch):
    class Stale(io.FileIO):
        is_down = False

        def write(self, block):
            return fail(errno.ESTALE) if Stale.is_down else super().write(block)

    monkeypatch.setattr(log_files, "FileIO", Stale)
    with log_files.log_to_file(tmp_path / "log", rank=1, size=2, attempt=1):
        for word in ("during", "after"):
            Stale.is_down = word == "during"
            logging.getLogger("hpctrain").info(word)
    words = [line.split()[-1] for line in (tmp_path / "log").read_text().splitlines()]
    assert words[1:] == ["during", "after"]


@pytest.mark.parametrize("number", [errno.ENODEV, errno.EDQUOT])
def test_a_final_checkpoint_is_retried_after_a_pause(number, run, monkeypatch):
    has_paused = threading.Event()
    monkeypatch.setattr(checkpointer.time, "sleep", lambda _: has_paused.set())
    monkeypatch.setattr(tensor_writer, "fsync", lambda _: has_paused.is_set() or fail(number))
    train(run, 4)
    assert saved_steps(run) == [4]


@pytest.mark.parametrize("number", [errno.ENOTSUP, errno.ENOSYS])
def test_a_run_needs_no_fsync(number, run, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: fail(number))
    train(run, 4)
    assert (saved_steps(run), len(lines(run))) == ([4], 4)


def test_submit_refuses_to_freeze_code_where_owners_are_mapped(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(WriteError, match="--no-freeze"):
        freeze_code(tmp_path / "job")
    assert not os.listdir(tmp_path / "job")


@pytest.mark.parametrize("resolution_ns", [100, 10**9])
def test_data_is_staged_to_a_file_system_that_cuts_times(resolution_ns, tmp_path, monkeypatch):
    source, copy = tmp_path / "source", tmp_path / "copy"
    source.write_text("data")
    changed_ns = 1_700_000_001_123_456_789
    os.utime(source, ns=(0, changed_ns))
    cut_ns = changed_ns - changed_ns % resolution_ns
    monkeypatch.setattr(shutil, "copystat", lambda _, path, **__: os.utime(path, ns=(0, cut_ns)))
    _copy_atomically(source, copy)
    assert _is_copy_up_to_date(source, copy)
    os.utime(source, ns=(0, changed_ns + resolution_ns))
    assert not _is_copy_up_to_date(source, copy)


def test_a_colleagues_private_run_is_skipped_or_named(tmp_path, monkeypatch):
    private = tmp_path / "runs/job-001"
    private.mkdir(parents=True)
    real = os.stat

    def refuse(path, **options):
        return fail(errno.EACCES) if f"{private}/" in str(path) else real(path, **options)

    monkeypatch.setattr(os, "stat", refuse)
    assert select_run_folder("job", None, "auto", private.parent).folder.path.name == "job-002"
    with pytest.raises(HpctrainError, match="Permission denied"):
        train(None, 4, resume=str(private))


def test_the_command_line_reports_an_outage_without_a_traceback(tmp_path, monkeypatch):
    printed = []
    monkeypatch.setattr("hpctrain.cli.main.print_to_real_stderr", lambda _, t: printed.append(t))
    monkeypatch.setattr(run_status, "find_current_training", lambda _: fail(errno.EIO, "a"))
    assert run_command_line(["status", str(tmp_path)]) == EXIT_PROCESS_LOST
    assert printed == ["a: Input/output error. The file system has failed, so try again"]


class SingleFault:
    """Lists the places at which hpctrain uses a run's files, and fails once at one of them."""

    PATH_CALLS = ("stat", "open", "listdir", "scandir", "mkdir", "rename", "replace", "unlink")
    DESCRIPTOR_CALLS = ("write", "fsync", "fstat")
    PACKAGE = str(Path(hpctrain.__file__).parent)

    def __init__(self, patch, folder, place=None, number=0):
        self.seen = Counter()
        self._folder, self._place, self._number = str(folder), place, number
        for name in (*self.PATH_CALLS, *self.DESCRIPTOR_CALLS):
            patch.setattr(os, name, self._wrap(name, getattr(os, name)))
        patch.setattr("builtins.open", self._wrap("open", open))
        patch.setattr(io, "open", self._wrap("open", io.open))

    def _wrap(self, name, call):
        def wrapped(file=".", *args, **options):
            is_open = isinstance(file, int) and os.path.islink(f"/proc/self/fd/{file}")
            path = os.readlink(f"/proc/self/fd/{file}") if is_open else str(file)
            if path.startswith(self._folder) and (callers := self._list_callers()):
                place = (name, *callers[:3])
                self.seen[place] += 1
                if place == self._place and self.seen[place] == 1:
                    fail(self._number, None if is_open else path)
            return call(file, *args, **options)

        return wrapped

    def _list_callers(self):
        frame, callers = sys._getframe(), []
        while frame := frame.f_back:
            if frame.f_code.co_filename.startswith(self.PACKAGE):
                callers.append(f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}")
        return callers


def train_script(folder, stop_step):
    def program(comm):
        net = model(None)
        optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
        with hpctrain.track(net, optimizer, out=folder, comm=comm) as track:
            for step in track.steps(80):
                optimizer.zero_grad()
                loss = net(torch.ones(4)).square().sum()
                loss.backward()
                optimizer.step()
                track.record(loss=loss)
                if step + 1 == stop_step:
                    patch.setattr(StopRequestWatcher, "poll_stop_reason", lambda *_: 1)

    with pytest.MonkeyPatch.context() as patch:
        try:
            run_threads(1, program)
        except RankError as error:
            if not isinstance(error.__cause__, SystemExit):
                raise error.__cause__ from None


@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("number", [errno.EIO, errno.ESTALE], ids=errno.errorcode.get)
@pytest.mark.parametrize("entry", ["train", "track"])
def test_one_error_at_any_file_call_of_a_resume_and_a_stop_loses_nothing(
    entry, number, run, stop_at
):
    unit = 10 if entry == "track" else 1  # a script logs every tenth step

    def launch(stop_step=0):
        if entry == "track":
            return train_script(run, stop_step * unit)
        stop_at(stop_step)
        return train(run, 8, evaluate=BEST, checkpoint={"keep": 1})

    def resume_and_stop(place):
        shutil.rmtree(run)
        shutil.copytree(stopped, run)
        with pytest.MonkeyPatch.context() as patch:
            fault = SingleFault(patch, run, place, number)
            try:
                launch(5)
            except Exception as error:
                has_traceback = not isinstance(explain_outage(error), HpctrainError)
                if has_traceback or exit_code_for_exception(error) != EXIT_PROCESS_LOST:
                    raise
        shutil.rmtree(run / "claims")  # a real process would end, and so give up its lease
        return fault.seen

    launch(2)
    owner = run / "claims/00000001/owner.json"  # a real first job would have ended by now
    owner.write_text(json.dumps(json.loads(owner.read_text()) | {"pid": NO_PROCESS}))
    stopped = shutil.copytree(run, run.with_name("stopped"))
    places = resume_and_stop(None)
    assert len(places) > 100
    assert 2 * unit < saved_steps(run)[0] < 8 * unit
    problems = {}
    for place in places:
        try:
            resume_and_stop(place)
            launch()
            assert saved_steps(run)[0] == 8 * unit
            logged = [line["step"] for line in lines(run) if line["step"] % unit == 0]
            assert logged == [step * unit for step in range(1, 9)]
            assert lines(run)[0]["attempt"] == 1, "the run has started over"
        except Exception as error:
            problems[place] = repr(error)[:200]
    assert not problems, "\n".join(f"{place}: {text}" for place, text in problems.items())
    print(f"{len(places)} places")
