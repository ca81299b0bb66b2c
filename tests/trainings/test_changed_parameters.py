"""A loop that unfreezes layers or adds parameter groups resumes bitwise, with every exchange."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import hpctrain
from hpctrain.custom_loop.handles.base_loop_handle import get_training_services
from hpctrain.errors import EXIT_STOPPED
from hpctrain.exchange import Delayed, Dense, PowerSgd, Quantize, Topk, wire_autotune
from hpctrain.transport.threads import RankError, run_threads

pytestmark = pytest.mark.slow

STEPS = 9
CHANGE = 4
"""The step that begins with the change."""
EXCHANGES = {
    "dense": Dense(dense_backend="mpi"),
    "float16": Dense(dense_backend="mpi", wire_dtype="float16"),
    "bfloat16": Dense(dense_backend="mpi", wire_dtype="bfloat16"),
    "int4": Dense(dense_backend="mpi", wire_dtype="int4"),
    "auto": Dense(dense_backend="mpi", wire_dtype="auto"),
    "topk": Topk(dense_below=100, density=0.1),
    "plain_topk": Topk(dense_below=100, density=0.1, rule="plain"),
    "topk_defaults": Topk(dense_below=100, dense_steps=2),
    "powersgd": PowerSgd(start_step=1),
    "quantize": Quantize(),
    "delayed": Delayed(),
}
CHANGES = ["unfrozen", "added", "unfrozen_and_added", "added_later", "refrozen", "created"]


@pytest.fixture(autouse=True)
def no_timing_trials(monkeypatch):
    """Keep "auto" at its first format, since its trials depend on timing and on the resumes."""
    monkeypatch.setattr(wire_autotune, "_SETTLING_STEPS", STEPS + 1)


def train(out, exchange, change, last_step=None):
    """Train on three nodes, stop after `last_step`, and return the weights."""

    def program(comm):
        generator = torch.Generator().manual_seed(0)
        layers = [nn.Linear(8, 64), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 64)]
        model = nn.Sequential(*layers)
        for parameter in model.parameters():
            parameter.data.normal_(0, 0.2, generator=generator)
        model[0].requires_grad_(False)
        body = model[1].requires_grad_(change == "added")
        optimizer = torch.optim.AdamW((model[3] if "added" in change else model).parameters(), 0.01)
        samples = torch.randn(STEPS, 4, 8, generator=generator.manual_seed(comm.rank))
        try:
            with hpctrain.attach(model, optimizer, EXCHANGES[exchange], comm) as sync:
                if change == "created":  # between `attach` and `track`
                    model.append(nn.LayerNorm(64))
                    optimizer.add_param_group({"params": model[4].parameters()})
                sync.track(out=out)
                stop = get_training_services(comm).resume_manager._run_manager.stop
                for step in sync.steps(STEPS):
                    if step == CHANGE:
                        body.requires_grad_(True)
                    if step == CHANGE + 1 and change == "refrozen":
                        body.requires_grad_(False)
                    if step == CHANGE + (change == "added_later") and "added" in change:
                        optimizer.add_param_group({"params": body.parameters(), "lr": 0.003})
                    model.zero_grad()
                    (model(samples[step]) - samples[step].repeat(1, 8)).square().mean().backward()
                    optimizer.step()
                    stop._stop_file_seen |= step == last_step
        except SystemExit as end:
            if end.code != EXIT_STOPPED:
                raise
            return None
        return [parameter.tolist() for parameter in model.parameters()]

    results = run_threads(3, program, node_of=[0, 1, 2])
    assert all(result == results[0] for result in results)
    return results[0]


@pytest.mark.ci_cases(
    "topk_defaults-unfrozen_and_added", "int4-unfrozen", "powersgd-refrozen", "topk-created"
)
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("exchange", EXCHANGES)
def test_stops_before_at_and_after_the_change_keep_the_weights(exchange, change, tmp_path):
    # The loop discards gradients that were sent before the optimizer had their parameters.
    if exchange == "delayed" and change in ("added", "added_later"):
        with pytest.raises(RankError, match="has discarded gradients"):
            train(tmp_path, exchange, change)
        return
    for last_step in range(CHANGE - 3, CHANGE + 3):
        assert train(tmp_path / "parts", exchange, change, last_step) is None
    weights = train(tmp_path / "parts", exchange, change)
    assert weights == train(tmp_path / "whole", exchange, change)
