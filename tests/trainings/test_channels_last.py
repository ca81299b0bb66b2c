"""Channels-last weights keep their memory format, and gradients and optimizer state follow it."""

from __future__ import annotations

import copy

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from hpctrain import attach, reconcile, track
from hpctrain.config.loader import load_config_from_dict
from hpctrain.exchange import Dense, Topk
from hpctrain.params.flat import FlatModel
from hpctrain.sync import Average, Elastic
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport import threads
from hpctrain.transport.mpi_reducer import MpiReducer
from hpctrain.transport.threads import run_threads
from tests.support.fake_gpu import one_gpu

LAST, FIRST = torch.channels_last, torch.contiguous_format
SPARSE = {"density": 0.2, "dense_below": 20, "hierarchy": False}
ALONE = {"exchange": {"kind": "none"}}
AS_IN_ANY_ORDER = {
    "sgd": {},
    "adamw": {"optimiser": {"kind": "adamw"}, "lr": {"base": 0.01}},
    "sharded": {"optimiser": {"kind": "adamw", "sharded": True}, "lr": {"base": 0.01}},
    "fused": {"optimiser": {"kind": "torch.optim:SGD", "args": {"momentum": 0.9, "fused": True}}},
    "delayed": {"exchange": {"kind": "delayed"}},
    "elastic": ALONE | {"sync": [{"kind": "elastic", "every": 2}]},
    "spectral": {"regulariser": [{"kind": "spectral", "strength": 0.1}]},
    "average": {"train": {"average": 0.9}},
}
CASES = AS_IN_ANY_ORDER | {  # these take neighbours together, or draw a number for each place
    "int4": {"exchange": {"wire_dtype": "int4"}},
    "topk": {"exchange": {"kind": "topk", **SPARSE}},
    "powersgd": {"exchange": {"kind": "powersgd", "start_step": 2}},
    "qsparse": ALONE | {"sync": [{"kind": "qsparse", "every": 2}]},
}


def net(spec=None, *, last):
    layers = nn.Conv2d(1, 4, 3), nn.Tanh(), nn.Conv2d(4, 8, 3), nn.Tanh(), nn.Conv2d(8, 10, 1)
    pooled = nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten())
    return pooled.to(memory_format=LAST if last else FIRST)


def train(folder, case, *, last, steps=6, device="cpu"):
    """Train on two ranks, resuming from the folder; return the final weights."""
    tree = {
        "data": {"kind": "digits"},
        "model": {"kind": ordered},
        "optimiser": {"kind": "sgd", "momentum": 0.9},
        "lr": {"base": 0.2},
        "batch": {"batch_global": 32},
        "evaluate": {"every_epochs": 0},
        "record": {"progress": "none"},
    } | CASES[case]
    tree["train"] = tree.get("train", {}) | {"steps": steps, "device": device, "share_gpus": True}
    ordered.last = last
    loaded, options = load_config_from_dict(tree), TrainCommandOptions(out=folder, resume="auto")
    run_threads(
        2, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options), only_waits=True
    )
    return load_file(folder / "model.safetensors")


def ordered(spec):
    """The same configuration in either order, as where the user's function has changed."""
    return net(last=ordered.last)


@pytest.fixture(autouse=True)
def quick_and_as_with_mpi(monkeypatch):
    monkeypatch.setattr(threads, "ThreadReducer", MpiReducer)
    monkeypatch.setattr("os.fsync", lambda _: None)


@pytest.mark.parametrize(
    ("layer", "order"),
    [
        (nn.Conv2d(3, 4, 3), LAST),
        (nn.Conv2d(1, 4, 3), LAST),
        (nn.Conv2d(3, 4, 1), LAST),
        (nn.Conv2d(3, 4, 1), FIRST),
        (nn.ConvTranspose2d(3, 4, 2), LAST),
        (nn.Conv3d(3, 4, 2), torch.channels_last_3d),
    ],
)
def test_weights_and_gradients_keep_their_strides(layer, order):
    source = layer.to(memory_format=order)
    flat = FlatModel(copy.deepcopy(source))
    images = torch.randn(2, source.in_channels, *[5] * len(source.kernel_size))
    outputs = [module(images) for module in (source, flat.module)]
    sum(output.square().sum() for output in outputs).backward()
    weight = flat.module.weight
    assert weight.stride() == weight.grad.stride() == source.weight.stride()
    assert outputs[0].stride() == outputs[1].stride()
    assert torch.equal(flat.views(flat.params_P)[0], source.weight)
    assert torch.equal(flat.views(flat.grads_P)[0], source.weight.grad)


@pytest.mark.ci_cases("sharded", "fused", "spectral", "topk")
@pytest.mark.parametrize("case", CASES)
def test_a_resumed_run_keeps_its_memory_format(case, tmp_path):
    reference = {last: train(tmp_path / f"whole-{last}", case, last=last) for last in (True, False)}
    for last, expected in reference.items():
        folder = tmp_path / f"broken-{last}"
        train(folder, case, last=last, steps=3)
        torch.testing.assert_close(train(folder, case, last=not last), expected, rtol=0, atol=0)
        state = (folder / "checkpoints/step-00000006/state.json").read_text()
        assert ('"channels_last.' in state) == last
    if case in AS_IN_ANY_ORDER:
        torch.testing.assert_close(reference[True], reference[False], rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("case", ["sharded", "fused", "topk"])
def test_a_run_goes_from_the_gpu_to_the_cpu_and_back(case, tmp_path, monkeypatch):
    expected = train(tmp_path / "cpu", case, last=True)
    with one_gpu(monkeypatch):
        train(tmp_path / "run", case, last=True, steps=2, device="cuda")
    train(tmp_path / "run", case, last=True, steps=4)
    with one_gpu(monkeypatch):
        result = train(tmp_path / "run", case, last=True, device="cuda")
    torch.testing.assert_close(result, expected, rtol=1e-3, atol=1e-4)


def step(model, optimizer, seed):
    optimizer.zero_grad()
    images = torch.randn(3, 1, 8, 8, generator=torch.Generator().manual_seed(seed))
    model(images).square().mean().backward()
    optimizer.step()


def started_training(*, last):
    torch.manual_seed(0)
    model = net(last=last)
    return model, torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9, fused=True)


def custom_loop(entry_point, folder, steps, *, last):
    def rank_program(comm):
        model, optimizer = started_training(last=last)
        if entry_point is None:
            sync = track(model, optimizer, out=folder, comm=comm)
        else:
            sync = entry_point[0](model, optimizer, entry_point[1], comm=comm)
            sync.track(out=folder)
        with sync:
            for number in sync.steps(steps):
                step(model, optimizer, 2 * number + comm.rank)
        return model.state_dict()

    return run_threads(1 if entry_point is None else 2, rank_program, only_waits=True)[0]


@pytest.mark.cross_product
@pytest.mark.parametrize("last", [True, False])
@pytest.mark.parametrize(
    "entry_point",
    [None, (attach, Topk(gives="gradient", **SPARSE)), (reconcile, Elastic(every=3))],
    ids=["track", "attach", "reconcile"],
)
def test_a_fused_optimizer_resumes_with_each_elements_moments(entry_point, last, tmp_path):
    expected = custom_loop(entry_point, tmp_path / "whole", 8, last=last)
    custom_loop(entry_point, tmp_path / "broken", 3, last=last)
    custom_loop(entry_point, tmp_path / "broken", 6, last=last)
    result = custom_loop(entry_point, tmp_path / "broken", 8, last=not last)
    torch.testing.assert_close(result, expected, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("when", ["before", "after", "on rank 0", "broadcast"])
@pytest.mark.parametrize("entry_point", [(attach, Dense()), (reconcile, Average(every=1))])
def test_optimizer_state_loaded_by_the_script_matches_the_memory_format(entry_point, when):
    model, optimizer = started_training(last=False)
    step(model, optimizer, 0)
    weights, memory = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    step(model, optimizer, 1)

    def rank_program(comm):
        script_model, script_optimizer = started_training(last=True)
        script_model.load_state_dict(weights)
        if when == "before" or (when == "on rank 0" and comm.rank == 0):
            script_optimizer.load_state_dict(copy.deepcopy(memory))
        with entry_point[0](script_model, script_optimizer, entry_point[1], comm=comm) as sync:
            if when == "after" or (when == "broadcast" and comm.rank == 0):
                script_optimizer.load_state_dict(copy.deepcopy(memory))
            if when == "broadcast":
                sync.broadcast(script_optimizer)
            step(script_model, script_optimizer, 1)
        return script_model.state_dict()

    for result in run_threads(2, rank_program, only_waits=True):
        torch.testing.assert_close(result, model.state_dict())


@pytest.mark.parametrize("entry_point", [(attach, Dense()), (reconcile, Average(every=1))])
def test_all_ranks_take_the_memory_format_of_rank_0(entry_point):
    model, optimizer = started_training(last=False)
    step(model, optimizer, 0)

    def rank_program(comm):
        script_model, script_optimizer = started_training(last=comm.rank == 0)
        with entry_point[0](script_model, script_optimizer, entry_point[1], comm=comm):
            step(script_model, script_optimizer, 0)
        return script_model.state_dict()

    for result in run_threads(2, rank_program, only_waits=True):
        assert result["2.weight"].is_contiguous(memory_format=LAST)
        torch.testing.assert_close(result, model.state_dict())


def test_residuals_stay_with_their_elements_when_a_layer_is_unfrozen():
    """Plain SGD without new gradients drains the residuals, and so ends as if dense."""

    def rank_program(comm, exchange):
        model, _ = started_training(last=True)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        pulls = [torch.randn(p.shape) for p in model.parameters()]
        model[0].requires_grad_(False)
        with attach(model, optimizer, exchange, comm=comm):
            for number in range(12):
                optimizer.zero_grad()
                pairs = zip(model.parameters(), pulls, strict=True)
                (sum((p * pull).sum() for p, pull in pairs) * (number == 0)).backward()
                optimizer.step()
                model[0].requires_grad_(True)
        return model.state_dict()

    sparse = Topk(gives="gradient", **SPARSE)
    (result,) = run_threads(1, lambda comm: rank_program(comm, sparse), only_waits=True)
    (expected,) = run_threads(1, lambda comm: rank_program(comm, Dense()), only_waits=True)
    torch.testing.assert_close(result, expected, rtol=0, atol=0.01)  # entries travel in 16 bits
