"""A gradient that is inf or NaN while the loss is finite: no exchange lets it into the model."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest
import torch
from contract.rig import ExchangeCase, ExchangeRig, gradient
from safetensors.torch import load_file
from torch import nn

from hpctrain.builders.models import build_module
from hpctrain.config.loader import load_config_from_dict
from hpctrain.exchange import Delayed
from hpctrain.models import Mlp
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport import threads
from hpctrain.transport.mpi_reducer import MpiReducer
from hpctrain.transport.threads import run_threads
from hpctrain.transport.threads.rank_thread_scheduler import RankError
from tests.support.fake_gpu import one_gpu
from tests.support.golden_run import MLP, step_losses
from tests.support.recorded import lines

pytestmark = pytest.mark.slow

SPOILED: set[int] = set()
"""Steps at which every rank's gradient has entries that are NaN."""
PASSES = iter(range(1000))
"""Counts the forward passes of all ranks."""
CASES: dict[str, tuple[int, dict[str, Any]]] = {
    "one rank": (1, {}),
    "unmeasured": (2, {"batch": {"batch_global": 50, "measure": "off"}}),
    "sharded": (3, {"optimiser": {"kind": "sgd", "momentum": 0.9, "sharded": True}}),
    "alone": (1, {"exchange": {"kind": "none"}, "sync": [{"kind": "average"}]}),
    "delayed": (2, {"exchange": {"kind": "delayed", "delay": 2}}),
}


def spoiled(spec: Any) -> nn.Module:
    module = build_module(Mlp(widths=[24]), spec)
    steps = iter(range(1000))

    def spoil(grad):
        if next(steps) in SPOILED:
            grad = grad.clone()
            grad[0] = math.nan
        return grad

    def watch(_module, _inputs, outputs):
        if outputs.requires_grad:
            outputs.register_hook(spoil)

    module.register_forward_hook(watch)
    return module


def train(folder: Path, ranks: int, resume: str = "never", **tables: Any) -> list[float]:
    tree = MLP | {
        "model": {"kind": f"{__name__}:spoiled"},
        "train": {"steps": 8, "dtype": "float64"},
        "checkpoint": {"every_steps": 1},
    }
    loaded, options = (
        load_config_from_dict(tree | tables),
        TrainCommandOptions(out=folder, resume=resume),
    )
    run_threads(
        ranks, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options), only_waits=True
    )
    return step_losses(folder)


@pytest.mark.parametrize(("ranks", "tables"), CASES.values(), ids=CASES)
def test_a_non_finite_step_fails_and_the_run_resumes_from_its_checkpoint(
    ranks, tables, tmp_path, monkeypatch
):
    uninterrupted = train(tmp_path / "whole", ranks, **tables)
    with monkeypatch.context() as patch:
        patch.setattr(f"{__name__}.SPOILED", {4})
        with pytest.raises(RankError, match="a gradient of step 4 is inf or NaN"):
            train(tmp_path / "run", ranks, **tables)
    assert train(tmp_path / "run", ranks, "auto", **tables) == uninterrupted


def test_leader_sgd_ends_with_finite_weights_after_a_replica_skips_a_non_finite_update(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(f"{__name__}.SPOILED", {4})
    train(tmp_path / "run", 2, exchange={"kind": "none"}, sync=[{"kind": "leader", "every": 3}])
    model = load_file(tmp_path / "run" / "model.safetensors")
    assert all(values.isfinite().all() for values in model.values())
    assert any("skip updates" in note["text"] for note in lines(tmp_path / "run", "note"))


def overflowing(spec: Any) -> nn.Module:
    """Its activations overflow in the passes `SPOILED`, counted over all ranks."""
    norm = nn.BatchNorm1d(math.prod(spec.input_shape))

    def overflow(module, inputs):
        spoils = module.training and torch.is_grad_enabled() and next(PASSES) in SPOILED
        return (inputs[0] * math.inf,) if spoils else inputs

    norm.register_forward_pre_hook(overflow)
    return nn.Sequential(nn.Flatten(), norm, build_module(Mlp(widths=[24]), spec))


def test_a_skipped_step_leaves_the_running_statistics_finite(tmp_path, monkeypatch):
    monkeypatch.setattr(f"{__name__}.SPOILED", {8})
    rule = {"kind": "leader", "every": 3, "buffers": "own"}
    model = {"kind": f"{__name__}:overflowing"}
    train(tmp_path / "run", 2, exchange={"kind": "none"}, sync=[rule], model=model)
    saved = load_file(tmp_path / "run" / "model.safetensors")
    assert all(values.isfinite().all() for values in saved.values())


def test_a_diverged_replica_without_a_leader_ends_the_run_after_the_pending_save(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(f"{__name__}.SPOILED", {4})
    tables = {"exchange": {"kind": "none"}, "sync": [{"kind": "average", "every": 3}]}
    with pytest.raises(RankError, match="a gradient of an update up to step 8 was inf or NaN"):
        train(tmp_path / "run", 2, checkpoint={"every_steps": 7}, **tables)
    assert [path.name for path in (tmp_path / "run/checkpoints").iterdir()] == ["step-00000007"]


def test_a_checkpoint_of_release_0_1_with_a_delayed_nan_gradient_resumes():
    def rank_program(comm):
        rig = ExchangeRig(comm, ExchangeCase("delayed", Delayed()))
        assert rig.step([gradient(comm.rank, 0, rig.n)])
        state = rig.exchange.state()
        state.tensors["sum.0"].tensor[3] = math.nan
        rig.exchange.load_state(state)
        assert rig.step([gradient(comm.rank, 1, rig.n)])
        assert not rig.flat.grads_P.any(), "what was refused changes nothing"

    run_threads(2, rank_program)


def test_a_non_finite_gradient_on_a_gpu_ends_a_run_with_a_torch_optimizer(tmp_path, monkeypatch):
    monkeypatch.setattr(threads, "ThreadReducer", MpiReducer)
    SPOILED.add(3)
    try:
        with one_gpu(monkeypatch), pytest.raises(RankError, match="inf or NaN"):
            train(
                tmp_path / "run", 2, optimiser={"kind": "torch.optim:SGD"},
                train={"steps": 8, "device": "cuda", "share_gpus": True},
                batch={"batch_global": 50, "measure": "off"},
            )  # fmt: skip
    finally:
        SPOILED.clear()
    assert max(lines(tmp_path / "run"), key=lambda line: line["step"])["step"] == 3
