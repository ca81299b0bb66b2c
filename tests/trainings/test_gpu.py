"""Full runs on a simulated GPU match the CPU's results and have no unintended host syncs."""

from __future__ import annotations

import contextlib
import importlib
import json
import math
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

from hpctrain import attach, reconcile
from hpctrain.builders.models import build_module
from hpctrain.config.loader import load_config_from_dict
from hpctrain.config.toml_read import tomllib
from hpctrain.data.config import Source
from hpctrain.data.spec import Spec
from hpctrain.exchange import Dense, Topk
from hpctrain.models import Mlp
from hpctrain.optimizer import muon
from hpctrain.optimizer.sgd import SgdOptimizer
from hpctrain.params.flat import FlatModel
from hpctrain.sync import Average, DiLoCo
from hpctrain.trainer import trainer_builder
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport import gpu_assignment, threads
from hpctrain.transport.mpi_reducer import MpiReducer
from hpctrain.transport.threads import ThreadReducer, run_threads
from hpctrain.transport.threads.rank_thread_scheduler import RankError
from tests.support.device_training import SPARSE, TREE, train
from tests.support.fake_gpu import FakeGpu, one_gpu
from tests.support.fake_gpu_nccl import with_nccl
from tests.support.recorded import lines

CASES: dict[str, dict[str, Any]] = {
    "dense": {},
    "int4": {"exchange": {"wire_dtype": "int4"}},
    "topk": {"exchange": {"kind": "topk", **SPARSE}},
    "owner": {"exchange": {"kind": "topk", "algorithm": "owner", **SPARSE}},
    "exclusive": {"exchange": {"kind": "topk", "algorithm": "exclusive", **SPARSE}},
    "powersgd": {"exchange": {"kind": "powersgd", "start_step": 2}},
    "quantise": {"exchange": {"kind": "quantise"}},
    "delayed": {"exchange": {"kind": "delayed"}},
    "auto": {"exchange": {"kind": "auto"}},
    **{
        kind: {"exchange": {"kind": "none"}, "sync": [{"kind": kind, "every": 3} | extra]}
        for kind, extra in {
            "average": {},
            "leader": {},
            "elastic": {},
            "downpour": {"every": 1},
            "gossip": {},
            "fedaware": {},
            "qsparse": {},
        }.items()
    },
    "sparseloco": {
        "exchange": {"kind": "none"},
        "sync": [
            {"kind": "qsparse", "every": 3, "chunk": 64, "mean_over": "senders"}
            | {"residual_decay": 0.9, "outer_lr": 0.8, "clip_to_median": True},
            {"kind": "average", "every": 7},
        ],
    },
    **{
        kind: {"batch": {"kind": kind, "batch_global": 64, "batch_max": 128}}
        for kind in ("goodput", "divebatch", "normtest")
    },
    **{
        table["kind"]: {"regulariser": [table]}
        for table in (
            {"kind": "sam"},
            {"kind": "spectral"},
            {"kind": "wasserstein"},
            {"kind": "noise", "variance": 0.01},
        )
    },
    "sharded": {"optimiser": {"kind": "adamw", "clip_norm": 0.5, "sharded": True}},
    "adamw": {"optimiser": {"kind": "adamw", "clip_norm": 0.5}},
    "seesaw": {
        "lr": {"base": 0.2, "schedule": "step", "milestones": [0.1, 0.3], "gamma": 0.5},
        "batch": {"kind": "seesaw", "batch_global": 64, "batch_max": 256},
    },
    "listed": {"batch": {"kind": "replay", "plan": [[0, 64], [192, 128], [600, 32]]}},
}


@pytest.fixture(autouse=True)
def gradients_travel_as_with_mpi(monkeypatch):
    """The threads' own reducer knows host memory only."""
    monkeypatch.setattr(threads, "ThreadReducer", MpiReducer)


def place(device, monkeypatch):
    return one_gpu(monkeypatch) if device == "cuda" else contextlib.nullcontext()


@pytest.mark.ci_cases("dense", "int4", "topk", "owner", "wasserstein", "seesaw")
@pytest.mark.parametrize("case", CASES)
def test_a_run_on_a_gpu_ends_as_on_the_cpu_and_resumes(case, tmp_path, monkeypatch):
    tree = TREE | CASES[case]
    expected = train(tree | {"train": {"steps": 8, "device": "cpu"}}, tmp_path / "cpu")
    with one_gpu(monkeypatch):
        train(tree | {"train": TREE["train"] | {"steps": 5}}, tmp_path / "gpu")
        loss = train(tree, tmp_path / "gpu", "auto")
    # A rule that never waits takes what has come, which a stop changes.
    assert loss == pytest.approx(expected, rel=0.1 if case == "downpour" else 1e-4)


@pytest.mark.ci_cases("adamw", "sketch")
@pytest.mark.parametrize(
    "tables",
    [
        {"optimiser": {"kind": "adamw", "clip_norm": 0.5}},
        {"optimiser": {"kind": "adamw", "group": [{"kind": "muon", "match": ["*.weight"]}]}},
        {"optimiser": {"kind": "torch.optim:AdamW"}},
        {"optimiser": {"kind": "adamw"}, "exchange": {"wire_dtype": "int4"}},
    ],
    ids=["adamw", "muon", "class", "sketch"],
)
def test_noise_in_the_optimizers_metric_is_as_on_the_cpu(tables, tmp_path, monkeypatch):
    batch = {"batch_global": 64, "measure": "on", "metric": "optimizer"}
    tree, steps = TREE | tables | {"lr": {"base": 0.003}, "batch": batch}, 14
    if "exchange" in tables:
        steps = 42  # a sketch is taken at every fourth step
    monkeypatch.setattr(muon, "_COEFFICIENTS", muon._DAMPED_COEFFICIENTS)  # as on a GPU
    train(tree | {"train": {"steps": steps, "device": "cpu"}}, tmp_path / "cpu")
    with one_gpu(monkeypatch):
        train(tree | {"train": TREE["train"] | {"steps": steps}}, tmp_path / "gpu")
    expected, found = (lines(tmp_path / device)[-1]["noise_s2"] for device in ("cpu", "gpu"))
    assert expected > 0.0
    assert found == pytest.approx(expected, rel=0.05)


@pytest.mark.parametrize(
    "tables",
    [
        CASES["adamw"],
        CASES["sharded"],
        CASES["int4"],
        {"exchange": {"wire_dtype": "bfloat16"}},
        {"batch": {"batch_global": 1, "measure": "off"}},  # the other rank reaches no bucket
    ],
    ids=["dense", "sharded", "int4", "bfloat16", "alone"],
)
def test_an_nccl_allreduce_gives_the_loss_of_the_cpu_run(tables, tmp_path, monkeypatch):
    tree = TREE | tables
    expected = train(tree | {"train": {"steps": 8, "device": "cpu"}}, tmp_path / "cpu")
    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        loss = train(tree, tmp_path / "gpu")
    assert loss == pytest.approx(expected, rel=0.02 if "exchange" in tables else 1e-4)


def test_the_full_example_sums_by_nccl_in_place_of_horovod(tmp_path, monkeypatch, capfd):
    tree = tomllib.loads((Path(__file__).parents[2] / "configs/full.toml").read_text())
    tree |= {key: TREE[key] for key in ("data", "model", "evaluate")}
    tree["train"] = {"samples": 384, "device": "cuda", "share_gpus": True}
    tree["exchange"]["dense_below"] = 20
    loaded, options = load_config_from_dict(tree), TrainCommandOptions(out=tmp_path / "run")
    monkeypatch.delattr("hpctrain.builders.exchange.register_horovod_process_sets")

    def rank_program(comm):
        return run_training(ProcessGroupInfo(comm), loaded, options).complete

    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        assert all(run_threads(8, rank_program, node_of=[0, 0, 1, 1, 2, 2, 3, 3], only_waits=True))
    log = " ".join("".join(capfd.readouterr()).split())
    assert "dense sums by NCCL (top-k does not use Horovod on GPUs)" in log
    assert "slice leaders in groups of 2+2 nodes" in log
    assert "between groups" in log


@pytest.mark.parametrize(("optimiser", "lr"), [("sgd", 0.5), ("adamw", 0.02)])
def test_an_outer_optimizer_acts_with_one_replica(optimiser, lr, tmp_path, monkeypatch):
    """Both ranks are on one node, so they exchange gradients and are one replica."""
    rule = {"kind": "average", "every": 3, "outer": {"kind": "slowmo", "momentum": 0.6}}
    tree = TREE | {"optimiser": {"kind": optimiser}, "lr": {"base": lr}}
    synced = tree | {"exchange": {"scope": "node"}, "sync": [rule]}
    on_cpu = {"train": {"steps": 8, "device": "cpu"}}
    expected = train(synced | on_cpu, tmp_path / "cpu")
    assert expected != pytest.approx(train(tree | on_cpu, tmp_path / "plain"), rel=1e-3)
    with one_gpu(monkeypatch):
        train(synced | {"train": TREE["train"] | {"steps": 5}}, tmp_path / "gpu")
        assert train(synced, tmp_path / "gpu", "auto") == pytest.approx(expected, rel=1e-4)


def test_two_models_stay_identical_across_ranks_with_nccl(monkeypatch):
    """One backward pass goes through both models, as in a GAN."""

    def rank_program(comm):
        torch.manual_seed(0)
        models = [nn.Linear(3, 3).to("cuda") for _ in range(2)]
        optimizers = [torch.optim.SGD(model.parameters(), lr=0.1) for model in models]
        with (
            attach(models[0], optimizers[0], Dense(), comm=comm) as first,
            attach(models[1], optimizers[1], Dense(), comm=comm) as second,
        ):
            for step in range(3):
                inputs = torch.full((2, 3), float(step + comm.rank)).to("cuda")
                models[1](models[0](inputs)).square().mean().backward()
                first.step()
                second.step()
        return [p.detach().cpu() for model in models for p in model.parameters()]

    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        first, second = run_threads(2, rank_program, only_waits=True)
    assert all(map(torch.equal, first, second))


def test_a_checkpoint_goes_from_the_gpu_to_the_cpu_and_back(tmp_path, monkeypatch):
    folder, steps = tmp_path / "run", TREE | CASES["adamw"]
    expected = train(steps | {"train": {"steps": 9, "device": "cpu"}}, tmp_path / "cpu")
    with one_gpu(monkeypatch):
        train(steps | {"train": TREE["train"] | {"steps": 3}}, folder)
    train(steps | {"train": {"steps": 6, "device": "cpu"}}, folder, "auto")
    with one_gpu(monkeypatch):
        loss = train(steps | {"train": TREE["train"] | {"steps": 9}}, folder, "auto")
    assert loss == pytest.approx(expected, rel=1e-4)


def custom_loop(device, exchange):
    """On two ranks that each see their half; the first layer's weights at the end."""

    def rank_program(comm):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1)).to(device)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        scaler = SimpleNamespace(step=0, get_scale=lambda: 2.0**scaler.step)
        with attach(model, optimizer, exchange, comm=comm, scaler=scaler) as sync:
            for scaler.step in range(6):
                random = torch.Generator().manual_seed(2 * scaler.step + comm.rank)
                inputs = torch.randn(5, 6, generator=random).to(device)
                optimizer.zero_grad()
                (model(inputs).square().mean() * scaler.get_scale()).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                optimizer.step()
                model(inputs).sum().backward()  # thrown away
            sync.mean(1.0)
        return model[0].weight.detach().cpu()

    return run_threads(2, rank_program, only_waits=True)


@pytest.mark.parametrize(
    "exchange", [Dense(dense_backend="mpi"), Topk(gives="gradient", **SPARSE)], ids=lambda e: e.kind
)
def test_a_custom_loop_ends_as_on_the_cpu(exchange, monkeypatch):
    expected, _ = custom_loop("cpu", exchange)
    with one_gpu(monkeypatch):
        for result in custom_loop("cuda", exchange):
            torch.testing.assert_close(result, expected, rtol=1e-4, atol=1e-6)


def tracked_loop(device, entry_point, folder, steps):
    """Run a tracked loop on two ranks, resuming from the folder; return steps and weights."""

    def rank_program(comm):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1)).to(device)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        steps_taken = []
        with entry_point(model, optimizer, comm=comm) as sync:
            sync.track(out=folder)
            for step in sync.steps(steps):
                random = torch.Generator().manual_seed(2 * step + comm.rank)
                optimizer.zero_grad()
                model(torch.randn(5, 6, generator=random).to(device)).square().mean().backward()
                optimizer.step()
                steps_taken.append(step)
        return steps_taken, model[0].weight.detach().cpu()

    return run_threads(2, rank_program, only_waits=True)[0]


ENTRY_POINTS = {
    "attach": lambda *args, comm: attach(*args, Dense(dense_backend="mpi"), comm=comm),
    "int4": lambda *args, comm: attach(*args, Dense(wire_dtype="int4"), comm=comm),
    "reconcile": lambda *args, comm: reconcile(*args, Average(every=2), comm=comm),
    "diloco": lambda *args, comm: reconcile(*args, DiLoCo(every=3), comm=comm),
}


@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
def test_a_custom_loop_resumes_and_ends_as_on_the_cpu(entry_point, tmp_path, monkeypatch):
    _, expected = tracked_loop("cpu", ENTRY_POINTS[entry_point], tmp_path / "cpu", 8)
    with one_gpu(monkeypatch):
        tracked_loop("cuda", ENTRY_POINTS[entry_point], tmp_path / "gpu", 4)
        steps_taken, result = tracked_loop("cuda", ENTRY_POINTS[entry_point], tmp_path / "gpu", 8)
    assert steps_taken == [4, 5, 6, 7]
    torch.testing.assert_close(result, expected, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize(("batch", "fixed"), [({}, True), (CASES["goodput"], False)])
def test_layers_are_compiled_for_fixed_shapes_only_with_a_constant_batch_size(
    batch, fixed, tmp_path, monkeypatch
):
    requested = []

    def compile_layers(module, *, fixed_shapes, whole):
        assert not whole  # the gradients of two ranks travel during the backward pass
        requested.append((fixed_shapes, torch.backends.cudnn.benchmark))

    monkeypatch.setattr(trainer_builder, "compile_layers", compile_layers)
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", False)
    monkeypatch.setattr(torch, "compile", lambda function, **_: function)
    with one_gpu(monkeypatch):
        train(TREE | batch | {"train": TREE["train"] | {"compile": True}}, tmp_path / "run")
    assert requested == [(fixed, fixed)] * 2


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_the_loss_of_tokens_is_compiled_on_a_gpu(device, tmp_path, monkeypatch):
    """It is compiled for both training and validation samples."""
    with_gradient = set()

    def compiled(loss):
        def call(outputs, *rest, **named):
            with_gradient.add(outputs.requires_grad)
            return loss(outputs, *rest, **named)

        return call

    monkeypatch.setattr(trainer_builder, "compile_layers", lambda *_, **__: None)
    monkeypatch.setattr("hpctrain.models.loss._compile_loss", compiled)
    arguments = {"count": 16, "context": 4, "vocabulary": 16}
    tree = TREE | {
        "data": {"kind": "benchmarks.gpu.models:tokens", "args": arguments, "n_outputs": 16},
        "model": {"kind": "gpt", "n_layer": 1, "n_head": 1, "d_model": 8},
        "batch": {"batch_global": 4, "measure": "off"},
        "train": TREE["train"] | {"steps": 2, "device": device, "compile": True},
    }
    with place(device, monkeypatch):
        train(tree, tmp_path / "run")
    assert with_gradient == ({True, False} if device == "cuda" else set())


@pytest.mark.parametrize(("device", "readers"), [("cpu", []), ("cuda", [3, 3])])
def test_spare_cores_of_a_gpu_run_become_data_workers(device, readers, tmp_path, monkeypatch):
    """Eight cores for two ranks, of which each keeps one for itself."""
    requested = []
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)))
    monkeypatch.setattr(
        Source, "with_default_workers", lambda table, count: requested.append(count) or table
    )
    with place(device, monkeypatch):
        train(TREE | {"train": TREE["train"] | {"steps": 1, "device": device}}, tmp_path / "run")
    assert requested == readers


def test_a_script_that_puts_all_ranks_on_the_first_gpu_is_refused(monkeypatch):
    with one_gpu(monkeypatch):
        monkeypatch.setattr(
            gpu_assignment, "visible_gpu_ids", lambda: [gpu_assignment.unique_gpu_id(0), "GPU-idle"]
        )
        with pytest.raises(RankError, match=r"ranks 0, 1 on .* compute on the same GPU"):
            custom_loop("cuda", Dense(dense_backend="mpi"))


class QueuedReducer(ThreadReducer):
    """All-reduces on the GPU like NCCL: the work is enqueued, and the host does not wait."""

    takes_s = 0.0

    def start_bucket_reduce(self, index, bucket):
        with torch._C.DisableTorchFunction():
            super().start_bucket_reduce(index, bucket.as_subclass(torch.Tensor))

    def wait_for_all_buckets(self):
        super().wait_for_all_buckets()
        if GPU:
            GPU[0].queue(self.takes_s)


@pytest.mark.ci_cases("tables0-1", "tables3-3")
@pytest.mark.parametrize(
    ("tables", "max_waits"),
    [
        ({}, 1),
        ({"optimiser": {"clip_norm": 0.5}}, 1),
        ({"exchange": {"kind": "topk", **SPARSE}}, 2),
        ({"exchange": {"kind": "topk", **SPARSE}, "optimiser": {"clip_norm": 0.5}}, 3),
    ],
)
def test_host_syncs_per_step_stay_within_their_limit(tables, max_waits, tmp_path, monkeypatch):
    """A dense all-reduce syncs once, also with clipping; top-k once more, to send.

    Top-k also waits for the norm by which it clips.
    """
    monkeypatch.setattr(threads, "ThreadReducer", QueuedReducer)
    tree = TREE | {table: TREE.get(table, {}) | keys for table, keys in tables.items()}
    waits = []
    for steps in (8, 24):
        with one_gpu(monkeypatch) as gpu:
            train(tree | {"train": TREE["train"] | {"steps": steps}}, tmp_path / str(steps))
            waits.append(gpu.waits)
    every_tenth = 0.1  # top-k looks at its residual then
    assert (waits[1] - waits[0]) / (2 * 16) <= max_waits + every_tenth


def late(spec: Spec, seconds: float) -> nn.Module:
    """An MLP whose passes take so long on the GPU, behind the host's back."""
    module = build_module(Mlp(widths=[8]), spec)
    module.register_forward_pre_hook(lambda *_: GPU[0].queue(seconds))
    return module


GPU: list[FakeGpu] = []


def test_waiting_for_the_gpu_does_not_count_as_noise_measurement_time(tmp_path, monkeypatch):
    tree = TREE | {
        "model": {"kind": f"{__name__}:late", "args": {"seconds": 0.01}},
        "train": TREE["train"] | {"steps": 60},
    }
    with one_gpu(monkeypatch) as gpu:
        monkeypatch.setattr(f"{__name__}.GPU", [gpu])
        train(tree, tmp_path / "run")
    lines = [json.loads(line) for line in (tmp_path / "run/metrics.jsonl").read_text().splitlines()]
    last = [line for line in lines if line["kind"] == "step"][-1]
    assert last["step_s"] > 0.01
    assert 0.0 < last["measure_share"] < 0.1


def test_gpu_time_is_split_into_compute_and_exchange(tmp_path, monkeypatch):
    """The host enqueues 10 ms of computing and 20 ms of exchange, and waits for neither."""
    monkeypatch.setattr(threads, "ThreadReducer", QueuedReducer)
    monkeypatch.setattr(QueuedReducer, "takes_s", 0.02)
    monkeypatch.setattr(FakeGpu, "free_at", property(lambda gpu: gpu._free_at))  # always busy
    tree = TREE | {"model": {"kind": f"{__name__}:late", "args": {"seconds": 0.01}}}
    with one_gpu(monkeypatch) as gpu:
        monkeypatch.setattr(f"{__name__}.GPU", [gpu])
        train(tree, tmp_path / "run")
    lines = [json.loads(line) for line in (tmp_path / "run/metrics.jsonl").read_text().splitlines()]
    last = [line for line in lines if line["kind"] == "step"][-1]
    assert last["compute_s"] == pytest.approx(0.01)
    # Two ranks share the GPU, which may compute for the other one before the sums of both.
    assert last["exchange_s"] == pytest.approx(0.045, abs=0.0051)


def breaks(spec: Spec, after: int) -> nn.Module:
    """An MLP whose gradient is NaN from a step on, with a finite loss."""
    module = build_module(Mlp(widths=[8]), spec)
    calls = []

    def spoil(module, inputs, output):
        if output.requires_grad:
            calls.append(1)
            if len(calls) > after:
                output.register_hook(lambda grad: grad * math.nan)

    module.register_forward_hook(spoil)
    return module


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_a_gradient_that_is_not_finite_updates_nothing(device, tmp_path, monkeypatch):
    tree = TREE | {
        "model": {"kind": f"{__name__}:breaks", "args": {"after": 3}},
        "train": TREE["train"] | {"device": device},
    }
    observed = []
    stepped = SgdOptimizer.step

    def step(optimiser, *args):
        stepped(optimiser, *args)
        observed.append(bool(torch.isfinite(optimiser._flat.params_P).all()))

    monkeypatch.setattr(SgdOptimizer, "step", step)
    refused = pytest.raises(RankError, match="a gradient of step 3 is inf or NaN")
    with place(device, monkeypatch), refused:
        train(tree, tmp_path / "run")
    assert len(observed) >= 6
    assert all(observed)


@pytest.mark.parametrize(("width", "entry"), [(8, None), (3, 1)])
def test_unaligned_parameters_have_a_separate_storage(width, entry, monkeypatch):
    """Compiled code would otherwise assume that they are aligned."""
    with one_gpu(monkeypatch):
        flat = FlatModel(nn.Sequential(nn.Linear(8, width), nn.Linear(width, 4)).to("cuda"))
        flat.params_P.fill_(2.0)
        starts = [p.storage_offset() for p in flat.parameters]
        assert starts == [where.start if entry is None else entry for where in flat.slices]
        assert all(p.is_cuda and bool((p == 2).all()) for p in flat.parameters)


@pytest.mark.parametrize(("width", "resets"), [(8, 0), (3, 1)])
def test_the_compiler_cache_is_reset_when_parameters_become_unaligned(width, resets, monkeypatch):
    """A script may call its compiled model before `attach` moves the parameters."""
    calls = []
    importlib.import_module("torch._dynamo")
    monkeypatch.setattr(torch.compiler, "reset", lambda: calls.append(1))
    with one_gpu(monkeypatch):
        FlatModel(nn.Sequential(nn.Linear(8, width), nn.Linear(width, 4)).to("cuda"))
    assert len(calls) == resets


@pytest.mark.parametrize("order", [torch.channels_last, torch.contiguous_format])
def test_a_model_keeps_its_memory_format(order, monkeypatch):
    with one_gpu(monkeypatch):
        model = nn.Sequential(nn.Conv2d(3, 8, 3), nn.Conv2d(8, 8, 3)).to(
            "cuda", memory_format=order
        )
        FlatModel(model)
        for layer in model:
            assert layer.weight.is_contiguous(memory_format=order)
            assert layer.weight.grad.stride() == layer.weight.stride()
        assert model(torch.ones(2, 3, 8, 8, device="cuda")).is_contiguous(memory_format=order)


def test_an_operation_without_a_kernel_is_refused(monkeypatch):
    with one_gpu(monkeypatch):
        marks = torch.zeros(3, device="cuda")
        with pytest.raises(NotImplementedError, match=r"nonzero_static has no CUDA kernel"):
            torch.nonzero_static(marks, size=2)
        torch.nonzero_static(marks.cpu(), size=2)
