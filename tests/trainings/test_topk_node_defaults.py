"""Runs of top-k with AdamW choose their settings for the nodes, and keep them once begun."""

from __future__ import annotations

import ctypes
import json
import math
import mmap
import shutil
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpctrain
from hpctrain.batch import Replay
from hpctrain.config.loader import load_config, load_config_from_dict
from hpctrain.config.resume_check import is_run_complete
from hpctrain.custom_loop.handles.base_loop_handle import get_training_services
from hpctrain.errors import EXIT_STOPPED, UsageError
from hpctrain.exchange import Topk
from hpctrain.exchange.topk.adam_rule import AdamRule
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import (
    ProcessGroupInfo,
    TrainCommandOptions,
    build_or_resume_trainer,
)
from hpctrain.transport.threads import run_threads
from tests.support.golden_run import MLP
from tests.support.recorded import lines, losses
from tests.support.trained import assert_equal_checkpoints, trained

TOPK = {"kind": "topk", "dense_below": 300}
TREE = MLP | {
    "optimiser": {"kind": "adamw", "clip_norm": 1.0},
    "lr": {"base": 0.01},
    "exchange": TOPK,
    "train": {"steps": 20},
}
EARLIER = (0.01, "block16", "float16", None)
THREE = [0, 1, 2]


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch):
    """Ranks as threads take turns, so one that sleeps between two polls holds up all others."""
    monkeypatch.setattr("hpctrain.exchange.bucket_pipeline.pause_after", lambda waited_s: 0.0)
    monkeypatch.setattr("os.fsync", lambda _: None)


def train(config, nodes, folder):
    loaded = load_config_from_dict(config) if isinstance(config, dict) else load_config(config)
    given = TrainCommandOptions(out=folder, resume="auto")
    run_threads(
        nodes,
        lambda comm: run_training(ProcessGroupInfo(comm), loaded, given),
        node_of=list(range(nodes)),
    )


def start_without_a_step(tree, folder):
    loaded, options = load_config_from_dict(tree), TrainCommandOptions(out=folder)

    def start(comm):
        with build_or_resume_trainer(loaded, ProcessGroupInfo(comm), options):
            pass

    run_threads(3, start, node_of=THREE)


def saved_settings(folder):
    exchange = load_config(folder / "config.toml").run.exchange
    return exchange.density, exchange.index, exchange.values, exchange.dense_steps


def count_dense_steps(folder):
    densities = {line["step"]: line["density"] for line in lines(folder)}
    return list(densities.values()).count(1.0)


def stopped_at(step, reference, folder):
    reference.left_at(step, folder)
    (folder / "status.json").unlink()  # it is that of the complete run
    return folder


def test_a_run_says_and_saves_what_it_chose():
    folder = trained(TREE, THREE).folder
    assert saved_settings(folder) == (0.03, "elias_fano", "log4", 2)
    assert count_dense_steps(folder) == 2
    said = "owner of 0.03 of the elements per node, elias_fano and log4, after 2 dense steps in 4"
    assert said in (folder / "env.json").read_text()
    assert losses(folder)[20] < 0.8 * losses(folder)[1]


@pytest.mark.parametrize(
    ("tables", "steps"),
    [
        ({"train": {"steps": 1000}}, 30),
        ({"train": {"epochs": 10}, "data": {"kind": "digits", "limit_train": 500}}, 10),
        ({"train": {"steps": 1000}, "lr": {"base": 0.01, "warmup_samples": 3000}}, 80),
    ],
)
def test_the_start_follows_the_length_and_the_warm_up(tables, steps, tmp_path, capfd):
    start_without_a_step(TREE | tables | {"record": {}}, tmp_path)
    assert f"after {steps} dense steps" in capfd.readouterr().out


def test_sgd_keeps_the_earlier_defaults():
    tables = {"optimiser": {"kind": "sgd"}, "exchange": TOPK | {"gives": "gradient"}}
    folder = trained(TREE | tables, THREE).folder
    assert (saved_settings(folder), count_dense_steps(folder)) == (EARLIER, 0)


def test_a_language_model_on_two_nodes_takes_only_the_start_and_keeps_that(tmp_path):
    np.save(tmp_path / "tokens.npy", np.random.default_rng(0).integers(2000, size=900, dtype="u2"))
    data = {"kind": "text", "root": str(tmp_path), "train": "tokens.npy", "tokens": "uint16"}
    tree = TREE | {
        "data": data | {"vocabulary_size": 2000, "context": 4},
        "model": {"kind": "gpt", "n_layer": 1, "n_head": 1, "d_model": 8},
        "batch": {"batch_global": 6},
    }
    folder = tmp_path / "run"
    for nodes, steps in ((2, 6), (3, 8)):
        train(tree | {"train": {"steps": steps}}, nodes, folder)
        assert saved_settings(folder) == (0.01, "block16", "float16", 1)
        assert count_dense_steps(folder) == 1
        assert is_run_complete(folder, load_config_from_dict(tree | {"train": {"steps": steps}}))


def test_replicas_of_unequal_size_share_the_choice_of_the_largest(tmp_path):
    groups = {
        "topology": {"groups": [[0, 1], [2, 3, 4]]},
        "sync": [{"kind": "average", "every": 1}],
    }
    tree = TREE | groups | {"exchange": TOPK | {"scope": "group"}, "train": {"steps": 6}}
    train(tree, 5, tmp_path)
    assert saved_settings(tmp_path) == (0.03, "elias_fano", "log4", 1)
    # Rank 0, which logs the density, belongs to the replica of two nodes.
    assert lines(tmp_path)[-1]["density"] == lines(trained(TREE, THREE).folder)[-1]["density"]


@pytest.mark.ci_cases("1-saved", "2-own")
@pytest.mark.parametrize(("step", "file"), [(1, "own"), (1, "saved"), (2, "own"), (17, "saved")])
def test_a_resume_is_bitwise_in_and_after_the_start(step, file, tmp_path):
    reference = trained(TREE | {"checkpoint": {"every_steps": step, "keep": 20}}, THREE)
    folder = stopped_at(step, reference, tmp_path / "run")
    train(TREE if file == "own" else folder / "config.toml", 3, folder)
    assert_equal_checkpoints(folder, reference.folder, 20)


@pytest.mark.parametrize("file", ["own", "saved"])
def test_a_run_that_ended_before_its_first_step_continues_bitwise(file, tmp_path):
    start_without_a_step(TREE, tmp_path)
    train(TREE if file == "own" else tmp_path / "config.toml", 3, tmp_path)
    assert_equal_checkpoints(tmp_path, trained(TREE, THREE).folder, 20)


@pytest.mark.ci_cases("8-2", "2-8")
@pytest.mark.parametrize(("before", "after"), [(8, 2), (2, 8), (4, 8)])
def test_a_run_keeps_its_settings_on_other_nodes_and_at_another_length(before, after, tmp_path):
    short = TREE | {"train": {"steps": 6}}
    train(short, before, tmp_path)
    begun = saved_settings(tmp_path)
    assert begun[0] == {8: 0.05, 2: 0.02, 4: 0.04}[before]
    train(short | {"train": {"steps": 8}}, after, tmp_path)
    assert saved_settings(tmp_path) == begun
    sixth, _, last = lines(tmp_path)[5:]
    assert last["density"] == sixth["density"]


@pytest.mark.parametrize("by_plan", [False, True])
def test_a_replay_is_bitwise(by_plan, tmp_path):
    reference = trained(TREE, THREE).folder
    replayed = TREE | {"batch": {"kind": "replay", "plan": str(reference), "batch_global": 50}}
    copy = shutil.copy(reference / "config.toml", tmp_path)
    train(replayed if by_plan else copy, 3, tmp_path / "run")
    assert losses(tmp_path / "run") == losses(reference)


def with_batches(*plan, **keys):
    """Return a run whose first batch size alone would give it 10 dense steps."""
    return TREE | {
        "batch": {"kind": "replay", "plan": [list(entry) for entry in plan]},
        "exchange": TOPK | keys,
        "train": {"samples": 100 * plan[0][1]},
    }


GROWING = (0, 12), (24, 48)


@pytest.mark.parametrize(
    ("tree", "dense", "steps"),
    [
        (with_batches(*GROWING), 2, 27),
        (with_batches(*GROWING, dense_steps=6), 6, 27),
        (with_batches(*GROWING) | {"train": {"steps": 30}}, 3, 30),
    ],
    ids=["chosen", "written", "a length in steps"],
)
def test_a_growing_batch_keeps_the_chosen_start_to_a_tenth(tree, dense, steps):
    folder = trained(tree, THREE).folder
    assert (count_dense_steps(folder), lines(folder)[-1]["step"]) == (dense, steps)


@pytest.mark.ci_cases("1-saved", "4-own")
@pytest.mark.parametrize(("step", "file"), [(1, "saved"), (4, "own"), (0, "saved")])
def test_a_start_that_ends_early_is_resumed_and_repeated_bitwise(step, file, tmp_path):
    tree = with_batches(*GROWING) | {"checkpoint": {"every_steps": step or 4, "keep": 20}}
    reference = trained(tree, THREE)
    folder = stopped_at(step, reference, tmp_path / "run") if step else tmp_path / "run"
    saved = shutil.copy(reference.folder / "config.toml", tmp_path)
    train(tree if file == "own" else saved, 3, folder)
    assert_equal_checkpoints(folder, reference.folder, 27)


def test_a_complete_run_conflicts_only_with_other_settings():
    folder = trained(TREE, THREE).folder
    assert is_run_complete(folder, load_config_from_dict(TREE))
    assert is_run_complete(folder, load_config(folder / "config.toml"))
    for keys in ({"density": 0.02}, {"dense_steps": 5}, {"index": "block16"}):
        with pytest.raises(UsageError, match="this run is complete"):
            is_run_complete(folder, load_config_from_dict(TREE | {"exchange": TOPK | keys}))


def run_script(out, nodes=3, *, loop="steps", length=20, stop_at=None, feature=None, **keys):
    """Train with `attach`. Return the weights, and the share of non-zeros in each gradient."""

    def program(comm):
        generator = torch.Generator().manual_seed(0)
        model = nn.Sequential(nn.Linear(40, 16), nn.Tanh(), nn.Linear(16, 40))
        for parameter in model.parameters():
            parameter.data.normal_(0, 0.2, generator=generator)
        model[0].requires_grad_(feature != "unfreezing")
        samples = torch.randn(20, 4, 40, generator=generator.manual_seed(comm.rank))
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        scaler = torch.amp.GradScaler("cpu", growth_interval=2, enabled=feature == "scaler")
        exchange = Topk(dense_below=100, **keys)
        loader = DataLoader(TensorDataset(samples[:10]), batch_size=None)
        shares = []
        try:
            with hpctrain.attach(model, optimizer, exchange, comm, scaler=scaler) as sync:
                tracked = {"loader": loader} if loop == "epochs" else {}
                sync.track(out=out, scaler=scaler, **tracked)
                tracking = get_training_services(comm).resume_manager
                tracking._run_manager.stop._stop_file_seen |= stop_at == 0
                if loop == "epochs":
                    batches = (batch for _ in sync.epochs(length // 10) for (batch,) in loader)
                else:
                    steps = sync.steps(length) if loop == "steps" else range(length)
                    batches = (samples[step % 20] for step in steps)
                for batch in batches:
                    if tracking.position.step >= 1:
                        model[0].requires_grad_(True)
                    optimizer.zero_grad()
                    for rows in batch.chunk(2 if feature == "accumulation" else 1):
                        scaler.scale((model(rows) - rows).square().mean()).backward()
                    shares.append((model[2].weight.grad != 0).float().mean().item())
                    scaler.step(optimizer)
                    scaler.update()
                    tracking._run_manager.stop._stop_file_seen |= tracking.position.step == stop_at
        except SystemExit as stop:
            if stop.code != EXIT_STOPPED:
                raise
        return [parameter.tolist() for parameter in model.parameters()], shares

    results = run_threads(nodes, program, node_of=list(range(nodes)))
    assert all(result == results[0] for result in results)
    return results[0]


def count_dense(shares):
    return sum(share > 0.3 for share in shares)


@pytest.mark.parametrize(
    ("keys", "steps"),
    [
        ({}, 2),
        ({"loop": "epochs"}, 2),
        ({"loop": "range", "length": 32}, 30),
        ({"dense_steps": 7}, 7),
    ],
    ids=str,
)
def test_a_script_fits_the_start_to_its_loop_and_says_so_once(keys, steps, tmp_path, capfd):
    _, shares = run_script(tmp_path, **keys)
    assert count_dense(shares) == steps
    said = f"0.03 of the elements per node, elias_fano and log4, after {steps} dense steps"
    assert capfd.readouterr().err.count(said) == 1


@pytest.mark.parametrize(
    ("feature", "stop_at", "dense_steps"),
    [(None, 0, None), (None, 2, 3), ("scaler", 2, 5), ("accumulation", 2, 5), ("unfreezing", 2, 4)],
)
def test_a_script_resumes_bitwise_in_the_start(feature, stop_at, dense_steps, tmp_path):
    keys = {"feature": feature, "length": 10} | ({"dense_steps": dense_steps} if stop_at else {})
    weights, shares = run_script(tmp_path / "whole", **keys)
    _, before = run_script(tmp_path / "parts", stop_at=stop_at, **keys)
    assert len(before) <= count_dense(shares) < 10
    assert run_script(tmp_path / "parts", **keys) == (weights, shares[len(before) :])


def test_unfreezing_repeats_the_start_because_it_restarts_the_running_means(tmp_path):
    _, shares = run_script(tmp_path, feature="unfreezing", length=10, dense_steps=3)
    assert count_dense(shares) == 2 + 3


@pytest.mark.parametrize(("before", "after"), [(4, 2), (2, 4)])
def test_a_script_keeps_its_settings_on_other_nodes_and_at_another_length(before, after, tmp_path):
    run_script(tmp_path, before, length=10, stop_at=2)
    _, shares = run_script(tmp_path, after, length=50, stop_at=5)
    assert count_dense(shares) == 0
    sent = math.ceil({4: 0.04, 2: 0.02}[before] * 1280) + 56  # of the matrices, and all biases
    assert lines(tmp_path)[-1]["density"] == pytest.approx(sent / (1280 + 56))


def run_accumulating_script(out, loop, way, stop_at=None, **keys):
    """Train on 120 batches, three for each update. Return results like those of `run_script`."""

    def program(comm):
        generator = torch.Generator().manual_seed(0)
        model = nn.Linear(40, 40)
        for parameter in model.parameters():
            parameter.data.normal_(0, 0.2, generator=generator)
        samples = torch.randn(120, 4, 40, generator=generator.manual_seed(comm.rank))
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        loader = DataLoader(samples[:60].flatten(0, 1), batch_size=4)
        tracked = {"loader": loader} if loop == "epochs" else {}
        if way == "policy":
            tracked["batch"] = Replay(plan=[[0, 36]])
        shares = []
        try:
            with hpctrain.attach(model, optimizer, Topk(dense_below=100, **keys), comm) as sync:
                sync.track(out=out, **tracked)
                stop = get_training_services(comm).resume_manager._run_manager.stop
                if loop == "epochs":
                    batches = (batch for _ in sync.epochs(2) for batch in loader)
                elif loop == "batches":
                    batches = (samples[index] for index in sync.steps(120))
                else:
                    batches = (batch for step in sync.steps(40) for batch in samples[step::40])
                for number, rows in enumerate(batches, start=1):
                    is_due = number % 3 == 0
                    with sync.accumulate() if way == "no_sync" and not is_due else nullcontext():
                        (model(rows) - rows).square().mean().backward()
                    if sync.update_due() if way == "policy" else is_due:
                        shares.append((model.weight.grad != 0).float().mean().item())
                        optimizer.step()
                        optimizer.zero_grad()
                        stop._stop_file_seen |= len(shares) == stop_at
        except SystemExit as stopped:
            if stopped.code != EXIT_STOPPED:
                raise
        return model.weight.tolist(), shares

    return run_threads(3, program, node_of=THREE)[0]


@pytest.mark.parametrize(
    ("loop", "way", "keys", "steps"),
    [
        *((loop, "every pass", {}, 4) for loop in ("updates", "batches", "epochs")),
        *((loop, "no_sync", {}, 4) for loop in ("updates", "batches", "epochs")),
        ("epochs", "policy", {}, 4),
        ("epochs", "every pass", {"dense_steps": 7}, 7),
    ],
    ids=str,
)
def test_the_start_does_not_depend_on_how_a_script_accumulates(loop, way, keys, steps, tmp_path):
    _, shares = run_accumulating_script(tmp_path, loop, way, **keys)
    assert [share > 0.3 for share in shares] == [True] * steps + [False] * (40 - steps)


@pytest.mark.ci_cases("epochs-every pass-1", "batches-no_sync-2")
@pytest.mark.parametrize(
    ("loop", "way", "stop_at"),
    [("epochs", "every pass", 1), ("batches", "no_sync", 2), ("epochs", "every pass", 4)],
)
def test_an_accumulating_script_resumes_bitwise_around_the_start(loop, way, stop_at, tmp_path):
    weights, shares = run_accumulating_script(tmp_path / "whole", loop, way)
    _, before = run_accumulating_script(tmp_path / "parts", loop, way, stop_at)
    assert len(before) <= stop_at + 1
    resumed = run_accumulating_script(tmp_path / "parts", loop, way)
    assert resumed == (weights, shares[len(before) :])


def test_the_wait_of_an_element_is_bounded_in_optimizer_steps(tmp_path, monkeypatch):
    bounds = set()
    record_sum = AdamRule.record_sum

    def record_bound(rule, arrivals, densities, step):
        bounds.add(step)
        record_sum(rule, arrivals, densities, step)

    monkeypatch.setattr(AdamRule, "record_sum", record_bound)
    run_accumulating_script(tmp_path, "updates", "every pass")
    assert bounds == set(range(36))


DDP_SCRIPT = """
import hashlib, json, os, sys

rank = int(os.environ["OMPI_COMM_WORLD_RANK"])
if rank:
    os.environ["ATEN_CPU_CAPABILITY"] = ["avx2", "default"][rank - 1]
import torch
import hpctrain
from hpctrain.exchange import Topk

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
layers = torch.nn.Linear(203, 117), torch.nn.Tanh(), torch.nn.Linear(117, 203)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(rank)
loader = torch.utils.data.DataLoader(torch.randn(40, 203), batch_size=4)
digest = hashlib.sha256()
with hpctrain.track(model, optimizer, exchange=Topk(hierarchy=False), loader=loader) as track:
    for _ in track.epochs(3):
        for rows in loader:
            optimizer.zero_grad()
            (model(rows) - rows).square().mean().backward()
            for parameter in model.parameters():
                digest.update(parameter.grad.numpy().tobytes())
            optimizer.step()
with open(f"{sys.argv[1]}/{rank}.json", "w") as file:
    json.dump([torch.backends.cpu.get_cpu_capability(), digest.hexdigest()], file)
torch.distributed.destroy_process_group()
"""


@pytest.mark.cold
def test_ddp_ranks_with_different_vector_units_decode_identical_bits(run_ranks, tmp_path):
    if not torch.backends.cpu.get_cpu_capability().startswith("AVX"):
        pytest.skip("torch has no second vector unit to choose on this processor")
    script = tmp_path / "train.py"
    script.write_text(DDP_SCRIPT)
    ended = run_ranks(3, "-m", "hpctrain", "run", "--ddp", "--out", "run", script, tmp_path)
    assert ended.returncode == 0, ended.stderr
    said = "per rank, elias_fano and log4, with a low-rank part of rank 8, after 3 dense steps"
    assert f"0.03 of the elements {said}" in ended.stderr
    results = [json.loads((tmp_path / f"{rank}.json").read_text()) for rank in range(3)]
    capabilities, digests = map(set, zip(*results, strict=True))
    assert (len(capabilities) > 1, len(digests)) == (True, 1)


def resident_share(vector):
    start = vector.data_ptr() // mmap.PAGESIZE * mmap.PAGESIZE
    pages = np.zeros(vector.nbytes // mmap.PAGESIZE, np.uint8)
    length = ctypes.c_size_t(len(pages) * mmap.PAGESIZE)
    assert not ctypes.CDLL(None).mincore(ctypes.c_void_p(start), length, pages.ctypes)
    return (pages & 1).mean()


def test_the_dense_start_returns_the_memory_of_its_sums(tmp_path):
    tree = TREE | {
        "model": {"kind": "mlp", "widths": [3072, 3072]},
        "exchange": {"kind": "topk", "dense_steps": 1},
        "lr": {"base": 1e-4},
        "train": {"steps": 2},
    }
    loaded, options = load_config_from_dict(tree), TrainCommandOptions(out=tmp_path)

    def program(comm):
        with build_or_resume_trainer(loaded, ProcessGroupInfo(comm), options) as trainer:
            trainer.train()
            return resident_share(trainer.ctx.flat.grads_P)

    assert max(run_threads(2, program, node_of=[0, 1])) < 0.5
