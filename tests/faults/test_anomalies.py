"""Every entry point names a slow rank and a loss spike, on the terminal and in metrics.jsonl."""

from __future__ import annotations

import json
import threading
from pathlib import Path

import pytest
import torch
from torch import nn

import hpctrain
from hpctrain.config.loader import load_config_from_dict
from hpctrain.control import slow_node_detection
from hpctrain.trainer import train_step
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from hpctrain.transport.threads.communicator import ThreadCommunicator
from tests.support.device_training import TREE
from tests.support.fake_gpu import FakeEvent, one_gpu
from tests.support.fake_gpu_nccl import with_nccl
from tests.support.needs import framework_params

TRAINING = Path(__file__).parents[2] / "benchmarks/faults/harness/slow_rank_training.py"
FAULTS = ["--steps=60", "--window-steps=5", "--wait-s=0.002", "--factor=15", "--spike-step=50"]
"""A rank so slow that a loaded machine does not hide it."""
SLOW, SPIKE = "(rank 1) is persistently slower", "loss spike at step 50 on rank 1 "


def notes(folder):
    rows = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return "\n".join(row["text"] for row in rows if row["kind"] == "note")


def test_train_attach_and_reconcile_report_a_slow_rank_and_a_loss_spike_once(run_ranks, tmp_path):
    tracked = ["train", "replicas", "attach", "reconcile"]
    done = run_ranks(2, TRAINING, "--out", tmp_path, *FAULTS, *tracked, "untracked")
    assert done.returncode == 0, done.stderr
    for entry in tracked:
        text = notes(tmp_path / entry)
        assert (text.count(SLOW), text.count(SPIKE)) == (1, 1), (entry, text)
    assert (done.stderr.count(SLOW), done.stderr.count(SPIKE)) == (5, 4), done.stderr


def test_a_slow_asynchronous_replica_is_reported(run_ranks, tmp_path):
    faults = ["--steps=120", "--window-steps=5", "--wait-s=0.01", "--factor=4"]
    done = run_ranks(2, TRAINING, "--out", tmp_path, *faults, "asynchronous")
    assert done.returncode == 0, done.stderr
    assert SLOW in notes(tmp_path / "asynchronous")


@pytest.mark.parametrize("entry", ["ddp", *framework_params("lightning", "transformers")])
def test_a_ddp_script_reports_a_slow_rank_and_a_loss_spike_once(entry, run_ranks, tmp_path):
    command = ["-m", "hpctrain", "run", "--ddp", "--out", tmp_path / entry, TRAINING]
    done = run_ranks(2, *command, "--out", tmp_path, *FAULTS, entry)
    assert done.returncode == 0, done.stderr
    for text in (notes(tmp_path / entry), done.stderr):
        assert (text.count(SLOW), text.count(SPIKE)) == (1, 1), text


@pytest.fixture
def slow_gpu(monkeypatch):
    """Simulated GPUs of threads that count as processes; each thread sets `slow_gpu.rank`."""
    here = threading.local()
    monkeypatch.setattr(ThreadCommunicator, "is_simulated", False)
    monkeypatch.setattr(slow_node_detection, "WINDOW_STEPS", 5)
    monkeypatch.setattr(FakeEvent, "elapsed_time", lambda *_: 1e5 * (1 + 0.3 * here.rank))
    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        yield here


def test_a_configured_run_on_gpus_reports_a_slow_node_and_a_loss_spike(
    slow_gpu, tmp_path, monkeypatch
):
    backward = train_step._backward_micro_batch

    def backward_with_spike(ctx, *arguments, **keywords):
        return backward(ctx, *arguments, **keywords) * (
            1000 if (ctx.comm.rank, ctx.clock.step) == (1, 49) else 1
        )

    def rank_program(comm):
        slow_gpu.rank = comm.rank
        run_training(ProcessGroupInfo(comm), loaded, TrainCommandOptions(out=tmp_path / "run"))

    monkeypatch.setattr(train_step, "_backward_micro_batch", backward_with_spike)
    monkeypatch.delattr(train_step, "BlockingStepRunner")
    loaded = load_config_from_dict(TREE | {"train": TREE["train"] | {"steps": 52}})
    run_threads(2, rank_program, node_of=[0, 1], only_waits=True)
    for expected in (f"node1 {SLOW}", "1.30 times", "--exclude=node1", SPIKE):
        assert expected in notes(tmp_path / "run")


@pytest.mark.parametrize("samples", [(4, 4), (4, 6)], ids=["equal", "larger batch"])
def test_attach_on_gpus_reports_a_loss_spike_and_with_equal_batches_a_slow_rank(
    samples, slow_gpu, tmp_path
):
    def rank_program(comm):
        slow_gpu.rank = comm.rank
        model = nn.Linear(4, 2).to("cuda")
        with hpctrain.attach(model, torch.optim.SGD(model.parameters(), 0.0), comm=comm) as sync:
            sync.track(out=tmp_path / "run")
            for step in sync.steps(52):
                loss = model(torch.ones(samples[comm.rank], 4).to("cuda")).square().mean()
                sync.backward(loss, samples[comm.rank])
                sync.step()
                sync.record(loss=loss * (1000 if (comm.rank, step) == (1, 49) else 1))
                sync.record(loss=loss * 1e6 * (step == 40))  # as of a validation
                loss.item()  # the simulated GPU works only when it is waited for

    run_threads(2, rank_program, node_of=[0, 1], only_waits=True)
    text = notes(tmp_path / "run")
    assert (text.count("loss spike"), SPIKE in text) == (1, True), text
    assert (SLOW in text) == (samples == (4, 4))
