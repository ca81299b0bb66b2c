"""Every entry point for a custom loop can be stopped, resumes bitwise, and logs metrics."""

from __future__ import annotations

import json

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpctrain
from hpctrain.errors import EXIT_STOPPED
from hpctrain.exchange import Dense
from hpctrain.exchange.topk import Topk
from hpctrain.research.sync.leader import Leader
from hpctrain.runs.checkpoint.manifest import find_latest_checkpoint
from hpctrain.runs.model_export import export_model
from hpctrain.runs.status_text import format_status
from hpctrain.sync.average import Average
from hpctrain.transport.threads import RankError, run_threads

EPOCHS, N = 8, 64


def dense(model, optimizer, comm):
    return hpctrain.attach(model, optimizer, comm=comm)


def few_bits(model, optimizer, comm):
    return hpctrain.attach(model, optimizer, Dense(wire_dtype="int4"), comm)


def topk(model, optimizer, comm):
    exchange = Topk(gives="gradient", density=0.1, hierarchy=False)
    return hpctrain.attach(model, optimizer, exchange, comm)


def average(model, optimizer, comm):
    return hpctrain.reconcile(model, optimizer, Average(every=3), comm=comm)


def leader(model, optimizer, comm):
    return hpctrain.reconcile(model, optimizer, Leader(every=2), comm=comm)


def script(comm, entry_point, out, stop_at=None):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Dropout(0.2), nn.Linear(8, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)
    inputs = torch.randn(N, 5)
    loader = DataLoader(TensorDataset(inputs, inputs.sum(1, keepdim=True)), 8, shuffle=True)
    loader = hpctrain.share(loader, comm=comm)
    sync = entry_point(model, optimizer, comm)
    sync.track(out=out, every=1000, loader=loader, schedule=schedule)
    losses = []
    for _ in sync.epochs(EPOCHS):
        for x, y in loader:
            loss = (model(x) - y).square().mean()
            if entry_point is leader:
                sync.observe(loss)
            optimizer.zero_grad()
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            sync.record(loss=loss)
            if comm.rank == 0:
                sync.record(largest=float(x.max()))
            losses.append(loss.item())
            if len(losses) == stop_at:
                sync._context.resume_manager._run_manager.stop._stop_file_seen = True
        sync.record(accuracy=0.5)
        schedule.step()
    sync.join()
    return losses, torch.cat([p.detach().flatten() for p in model.parameters()]).numpy().copy()


@pytest.mark.ci_cases("topk", "leader")
@pytest.mark.parametrize(
    "entry_point",
    [dense, few_bits, topk, average, leader],
    ids=lambda entry_point: entry_point.__name__,
)
def test_each_entry_point_resumes_bitwise_and_logs_metrics(tmp_path, entry_point):
    reference = run_threads(2, lambda comm: script(comm, entry_point, tmp_path / "whole"))
    with pytest.raises(RankError) as caught:
        run_threads(2, lambda comm: script(comm, entry_point, tmp_path / "parts", stop_at=11))
    assert caught.value.__cause__.code == EXIT_STOPPED
    parts = run_threads(2, lambda comm: script(comm, entry_point, tmp_path / "parts"))
    for expected, other in zip(reference, parts, strict=True):
        assert other[0] == expected[0][-len(other[0]) :]
        np.testing.assert_array_equal(expected[1], other[1])
    assert "complete (attempt 2)" in format_status(tmp_path / "parts")
    np.testing.assert_array_equal(parts[0][1], parts[1][1])

    export_model(
        find_latest_checkpoint(tmp_path / "whole" / "checkpoints").path,
        tmp_path / "model.safetensors",
    )
    saved = load_file(tmp_path / "model.safetensors")
    assert list(saved) == ["0.bias", "0.weight", "3.bias", "3.weight"]

    record = (tmp_path / "whole" / "metrics.jsonl").read_text()
    lines = [json.loads(line) for line in record.splitlines()]
    steps = [line for line in lines if line["kind"] == "step"]
    assert steps[0]["step"] == 1
    assert steps[-1]["step"] == EPOCHS * N // 8
    both = np.mean([losses for losses, _ in reference], axis=0)
    before = 0
    assert steps[-1]["accuracy"] == 0.5
    for line in steps:
        if line["step"] > before:  # else values logged after the last batch get a separate line
            mean = both[before : line["step"]].mean()
        assert line["loss"] == pytest.approx(mean, rel=1e-6)
        assert line["samples"] == 8 * line["step"]
        assert line["step_s"] > 0
        before = line["step"]
    assert any(line["metrics"] for line in steps)
    assert steps[-1]["lr"] == pytest.approx(0.01 * 0.5 ** (EPOCHS - 1))
    assert (steps[-1]["sync"] is None) == (entry_point in (dense, few_bits, topk))
