"""Configured runs and scripts train and resume with top-k's low-rank part."""

from __future__ import annotations

import json
import shutil
from contextlib import nullcontext

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import hpctrain
from hpctrain.config.loader import load_config, load_config_from_dict
from hpctrain.config.resume_check import is_run_complete
from hpctrain.custom_loop.handles.base_loop_handle import get_training_services
from hpctrain.errors import EXIT_STOPPED, ConfigError, UsageError
from hpctrain.exchange import Topk
from hpctrain.exchange.residual_clipping import ResidualClipping
from hpctrain.exchange.topk.low_rank import LowRankPart
from hpctrain.optimizer.sparse_adamw import SparseAdamWOptimizer
from hpctrain.params import autograd_gradients
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import (
    ProcessGroupInfo,
    TrainCommandOptions,
    build_or_resume_trainer,
)
from hpctrain.transport.threads import run_threads
from tests.support.golden_run import MLP
from tests.support.low_rank_model import EXCHANGE, Layers, assert_whole, compute_loss
from tests.support.recorded import lines, losses
from tests.support.stored_runs import stored_path
from tests.support.trained import assert_equal_checkpoints, checkpoint, trained

TREE = MLP | {
    "model": {"kind": "mlp", "widths": [160, 140]},
    "optimiser": {"kind": "adamw", "clip_norm": 1.0},
    "lr": {"base": 0.003},
    "exchange": {"kind": "topk", "dense_steps": 2},
    "train": {"steps": 8},
    "checkpoint": {"every_steps": 6},
}
THREE = [0, 1, 2]


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch):
    """Ranks as threads take turns, so one that sleeps between two polls holds up all others."""
    monkeypatch.setattr("hpctrain.exchange.bucket_pipeline.pause_after", lambda waited_s: 0.0)
    monkeypatch.setattr("os.fsync", lambda _: None)


def train(config, node_of, folder):
    loaded = load_config_from_dict(config) if isinstance(config, dict) else load_config(config)
    options = TrainCommandOptions(out=folder, resume="auto")
    run_threads(
        len(node_of),
        lambda comm: run_training(ProcessGroupInfo(comm), loaded, options),
        node_of=node_of,
    )


def stopped_at(step, reference, folder):
    reference.left_at(step, folder)
    (folder / "status.json").unlink()  # it is that of the complete run
    return folder


def saved_bases(folder, step):
    """Return each copy of the bases in a checkpoint."""
    files = map(load_file, sorted(checkpoint(folder, step).glob("*.safetensors")))
    return [tensor for file in files for key, tensor in file.items() if "low_rank" in key]


def test_a_run_on_many_nodes_chooses_the_part():
    folder = trained(TREE, THREE).folder
    assert load_config(folder / "config.toml").run.exchange.low_rank > 0
    assert saved_bases(folder, 8)[0].any()
    assert losses(folder)[8] < losses(folder)[1]
    assert is_run_complete(folder, load_config_from_dict(TREE))
    without = TREE | {"exchange": TREE["exchange"] | {"low_rank": 0}}
    with pytest.raises(UsageError, match="low_rank"):
        is_run_complete(folder, load_config_from_dict(without))


def test_the_part_is_refused_if_top_k_sends_updates():
    tables = {"optimiser": {"kind": "sgd"}, "exchange": {"kind": "topk", "low_rank": 2}}
    with pytest.raises(ConfigError, match="drop low_rank, or set"):
        load_config_from_dict(TREE | tables)


ALL_METHODS = {
    "exchange": TREE["exchange"] | {"dense_backend": "horovod"},
    "topology": {"groups": "nodes:2"},
    "batch": {"kind": "diversity", "batch_global": 48, "batch_max": 192, "micro_batch": 8},
}
REPLICAS = {
    "exchange": TREE["exchange"] | {"scope": "group"},
    "topology": {"groups": [[0, 1], [2, 3, 4]]},
    "sync": [{"kind": "average", "every": 3}],
}
FIVE = [0, 1, 2, 3, 4]


@pytest.mark.parametrize(
    ("tables", "node_of", "step", "file"),
    [
        ({"checkpoint": {"every_steps": 1, "keep": 8}}, THREE, 1, "saved"),
        ({}, THREE, 6, "own"),
        (ALL_METHODS, [0, 0, 1, 2], 6, "saved"),
        (REPLICAS, FIVE, 6, "own"),
    ],
    ids=["in the start", "after it", "all methods", "replicas"],
)
def test_a_resume_is_bitwise(tables, node_of, step, file, tmp_path):
    reference = trained(TREE | tables, node_of)
    folder = stopped_at(step, reference, tmp_path / "run")
    train(TREE | tables if file == "own" else folder / "config.toml", node_of, folder)
    assert_equal_checkpoints(folder, reference.folder, 8)
    assert [bases.any() for bases in saved_bases(folder, 8)] == [True] * (1 + ("sync" in tables))


@pytest.mark.ci_cases("other nodes")
@pytest.mark.parametrize(
    ("tables", "before", "after"),
    [({}, THREE, [0, 1]), (REPLICAS, FIVE, FIVE)],
    ids=["other nodes", "replicas"],
)
def test_a_compact_checkpoint_keeps_the_bases(tables, before, after, tmp_path, monkeypatch):
    loaded = []
    load_state = LowRankPart.load_state

    def record(part, state):
        load_state(part, state)
        loaded.append(part.powers_F)

    monkeypatch.setattr(LowRankPart, "load_state", record)
    tree = TREE | tables | {"checkpoint": {"compact": True}}
    train(tree | {"train": {"steps": 3}}, before, tmp_path)
    (saved_F,) = saved_bases(tmp_path, 3)
    assert saved_F.any()
    train(tree | {"train": {"steps": 4}}, after, tmp_path)
    torch.testing.assert_close(loaded, [saved_F] * len(after), rtol=0, atol=0)


def test_a_released_run_continues_without_the_part(tmp_path, monkeypatch):
    # The run's matrices are too small to get a part otherwise.
    monkeypatch.setattr("hpctrain.exchange.topk.low_rank.choose_ranks", lambda s, _: [1] * len(s))
    release = stored_path("0.11.0")
    folder = shutil.copytree(release / "topk-after-dense-start", tmp_path / "run")
    config = release / "inputs/topk-after-dense-start.toml"
    stopped = (folder / "status.json").read_text()
    (folder / "status.json").write_text(json.dumps(json.loads(stopped) | {"state": "complete"}))
    assert is_run_complete(folder, load_config(config))
    assert is_run_complete(folder, load_config(folder / "config.toml"))

    (folder / "status.json").write_text(stopped)
    train(config, THREE, folder)
    exchange = load_config(folder / "config.toml").run.exchange
    assert (exchange.density, exchange.low_rank, saved_bases(folder, 60)) == (0.05, None, [])
    assert lines(folder)[-1]["density"] == lines(folder)[29]["density"]


class Awkward(nn.Module):
    """Has channels-last, complex and unused weights, and gradients that share their memory."""

    def __init__(self, spec):
        super().__init__()
        self.never = nn.Linear(120, 120)
        self.conv = nn.Conv2d(16, 120, 2).to(memory_format=torch.channels_last)
        self.spread = nn.Linear(120, 120)
        self.offsets = nn.ParameterList(torch.randn(120, 120) / 8 for _ in range(2))
        self.waves = nn.Parameter(torch.randn(120, 60, dtype=torch.cfloat) / 8)
        self.head = nn.Linear(60, 10)

    def forward(self, x):
        hidden = self.conv(x.reshape(-1, 16, 2, 2)).flatten(1)
        square = hidden[:, :, None] * self.spread(hidden)[:, None]
        # With a single sample, both offsets and `square` get views of one gradient.
        square = self.offsets[0][None] + (self.offsets[1][None] + square)
        return self.head((square.tanh().mean(1).cfloat() @ self.waves).abs())


@pytest.mark.parametrize(
    ("node_of", "batch", "kernel"),
    [([0, 1], {"batch_global": 2}, "numba"), ([0, 0, 1], {"batch_global": 8}, "numpy")],
    ids=["single samples", "shared memory"],
)
def test_the_built_in_adamw_equals_the_dense_route(node_of, batch, kernel, tmp_path, monkeypatch):
    """Every step is clipped, so the moments agree only if the gradients' norms do."""
    monkeypatch.setattr(autograd_gradients, "_MIN_ELEMENTS", 1000)
    keys = {"density": 0.02, "low_rank": 2, "values": "float32", "dense_below": 1000}
    keys |= {"bucket_mib": 0.01}  # each matrix starts during the backward pass
    tables = {
        "model": {"kind": f"{__name__}:Awkward"},
        "optimiser": {"kind": "adamw", "clip_norm": 0.01},
        "lr": {"base": 1e-4},
        "exchange": {"kind": "topk", "kernel": kernel, **keys},
        "batch": batch | {"micro_batch": 2, "measure": "on"},
        "train": {"steps": 4},
        "checkpoint": {},
    }
    loaded = load_config_from_dict(TREE | tables)

    def run(name):
        def program(comm):
            options = TrainCommandOptions(out=tmp_path / name)
            with build_or_resume_trainer(loaded, ProcessGroupInfo(comm), options) as trainer:
                ctx = trainer.ctx
                assert isinstance(ctx.optimizer, SparseAdamWOptimizer) == (name == "sparse")
                initial_P = ctx.flat.params_P.clone()
                trainer.train()
                assert len(ctx.exchange.low_rank_parts) == 6 * (name == "sparse")
                return [ctx.flat.params_P - initial_P, *ctx.optimizer.vectors.values()]

        first, *others = run_threads(len(node_of), program, node_of=node_of)
        assert all(torch.equal(first[0], other[0]) for other in others)
        return first

    found = run("sparse")
    monkeypatch.setattr("hpctrain.builders.optimizer._as_builtin_topk", lambda run, exchange: None)
    monkeypatch.setattr("hpctrain.builders.exchange.has_private_gradient", lambda run: False)
    for found_P, expected_P in zip(found, run("dense"), strict=True):
        assert (found_P - expected_P).norm() < 2e-3 * expected_P.norm()


FEATURES = ["plain", "passes", "no_sync", "scaler", "autocast", "bfloat16", "unused", "no loss"]


@pytest.mark.parametrize("feature", FEATURES)
def test_a_script_gets_a_mean_gradient_of_low_rank_at_once(feature):
    passes = 2 if feature in ("passes", "no_sync") else 1
    with_loss = range(2 if feature == "no loss" else 3)

    def program(comm):
        model = Layers().to(torch.bfloat16 if feature == "bfloat16" else torch.float32)
        optimizer = torch.optim.AdamW(model.parameters())
        scaler = torch.amp.GradScaler("cpu", growth_interval=1, enabled=feature == "scaler")
        with hpctrain.attach(model, optimizer, Topk(**EXCHANGE), comm, scaler=scaler) as sync:
            for step in range(4):
                optimizer.zero_grad()
                skips = feature == "unused" and step == 2
                overflows = feature == "scaler" and step == 2
                for number in range(passes):
                    waits = feature == "no_sync" and number == 0
                    with (
                        sync.accumulate() if waits else nullcontext(),
                        torch.autocast("cpu", enabled=feature == "autocast"),
                    ):
                        loss = compute_loss(model, comm.rank, step, skips_linear=skips) / passes
                        loss = loss * torch.inf if overflows and comm.rank == 1 else loss
                        if feature == "no loss":
                            has_loss = comm.rank in with_loss
                            sync.backward(loss if has_loss else None, samples=int(has_loss))
                        else:
                            scaler.scale(loss).backward()
                scaler.unscale_(optimizer)
                assert (model.linear.weight.grad is None) == skips
                if step in (1, 3):
                    assert_whole(model, with_loss, step)
                scaler.step(optimizer)
                scaler.update()
        return [parameter.tolist() for parameter in model.parameters()]

    first, *others = run_threads(3, program, node_of=[0, 0, 1] if passes > 1 else THREE)
    assert others == [first] * 2


@pytest.mark.parametrize(("passes", "dtype"), [(1, "float32"), (2, "float32"), (1, "bfloat16")])
def test_the_correction_for_adam_moves_only_what_top_k_has_delivered(passes, dtype):
    def program(comm):
        model = Layers().to(getattr(torch, dtype))
        weight = model.linear.weight
        plain = nn.Parameter(weight.detach().clone())
        optimizers = [torch.optim.AdamW(p, lr=0.1) for p in (model.parameters(), [plain])]
        with hpctrain.attach(model, optimizers[0], Topk(**EXCHANGE), comm):
            for step in range(3):
                optimizers[0].zero_grad()
                for _ in range(passes):
                    compute_loss(model, comm.rank, step).backward()
                plain.grad = weight.grad.clone()
                for optimizer in optimizers:
                    optimizer.step()
        assert (plain.grad != 0).float().mean() > 0.9
        return ((weight - plain).abs() > 1e-5).float().mean()

    corrected, *_ = run_threads(3, program, node_of=THREE)
    assert 0 < corrected < 3 * passes * EXCHANGE["density"] * 1.5


def test_a_scripts_clipping_factor_is_inferred_with_the_part(monkeypatch):
    factors = []

    def record(clipping, before, limit):
        factors.append(float(limit / before))

    def program(comm):
        model = Layers()
        optimizer = torch.optim.AdamW(model.parameters())
        with hpctrain.attach(model, optimizer, Topk(**EXCHANGE), comm):
            for step in range(3):
                optimizer.zero_grad()
                compute_loss(model, comm.rank, step).backward()
                norm = nn.utils.clip_grad_norm_(model.parameters(), torch.inf)
                nn.utils.clip_grad_norm_(model.parameters(), norm * (0.25 if step == 2 else 2))
                optimizer.step()

    monkeypatch.setattr(ResidualClipping, "record_gradient_clipping", record)
    run_threads(2, program, node_of=[0, 1])
    assert sorted(factors) == pytest.approx([0.25] * 2 + [1.0] * 4, rel=1e-3)


@pytest.mark.ci_cases("0-2")
@pytest.mark.parametrize(("dense_steps", "stop_at"), [(2, 0), (0, 2)])
def test_a_script_that_discards_gradients_resumes_bitwise(dense_steps, stop_at, tmp_path):
    def program(comm, out, stop_at, discards):
        model = Layers()
        optimizer = torch.optim.AdamW(model.parameters())
        try:
            with hpctrain.attach(model, optimizer, Topk(dense_steps=dense_steps), comm) as sync:
                sync.track(out=out)
                stop = get_training_services(comm).resume_manager._run_manager.stop
                for step in sync.steps(5):
                    if discards and step:
                        compute_loss(model, comm.rank + 5, step).backward()
                    optimizer.zero_grad()
                    compute_loss(model, comm.rank, step).backward()
                    optimizer.step()
                    optimizer.zero_grad()
                    stop._stop_file_seen |= step == stop_at
        except SystemExit as stopped:
            if stopped.code != EXIT_STOPPED:
                raise
            return None
        return model.linear.weight.tolist()

    def run(name, stop_at=None, discards=True):
        arguments = tmp_path / name, stop_at, discards
        return run_threads(3, lambda comm: program(comm, *arguments), node_of=THREE)[0]

    assert run("parts", stop_at) is None
    assert run("parts") == run("whole", discards=False)
    assert saved_bases(tmp_path / "parts", 5)[0].any()
