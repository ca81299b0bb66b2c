"""A run on a GPU chooses the memory format, the compiled graphs and the measuring interval."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import hpctrain
from hpctrain.config.loader import load_config_from_dict
from hpctrain.data.spec import Spec
from hpctrain.models.config import Gpt
from hpctrain.models.gpt import make_gpt
from hpctrain.models.loss import per_sample_loss
from hpctrain.noise.gradient_sketches import GradientRandomProjection
from hpctrain.trainer import trainer_builder
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.fake_gpu import one_gpu


class Net(nn.Module):
    """Flattens its features with `view` in the modes that `views_in` lists."""

    def __init__(self, views_in=(), custom_loss=False):
        super().__init__()
        self.features = nn.Sequential(nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.Conv2d(4, 4, 3))
        self.head = nn.Linear(64, 10)
        self.views_in = views_in
        if custom_loss:
            self.per_sample_loss = lambda images, _: self.features(images).square().mean((1, 2, 3))

    def forward(self, images):
        features = self.features(images)
        views = ("train" if self.training else "eval") in self.views_in
        return self.head(features.view(-1, 64) if views else features.flatten(1))


class ViewingSgd(torch.optim.SGD):
    def step(self):
        self.param_groups[0]["params"][4].grad.view(-1)
        super().step()


def train(folder, *, args=None, optimizer="sgd", **keys):
    """Train on one rank; return the final weights, and whether they were stored channels-last."""
    keys = {"steps": 4, "device": "cuda", "precision": "tf32"} | keys
    tree = {
        "data": {"kind": "digits"},
        "model": {"kind": Net, "args": args or {}},
        "optimizer": {"kind": optimizer},
        "lr": {"base": 0.05},
        "batch": {"batch_global": 16},
        "train": keys,
        "evaluate": {"every_epochs": 0},
        "record": {"progress": "none"},
    }
    loaded, options = load_config_from_dict(tree), TrainCommandOptions(out=folder, resume="auto")
    run_threads(1, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))
    state = (folder / f"checkpoints/step-{keys['steps']:08}/state.json").read_text()
    return load_file(folder / "model.safetensors"), '"channels_last.' in state


def test_a_network_with_batch_normalization_trains_channels_last_on_a_gpu(tmp_path, monkeypatch):
    expected, is_last = train(tmp_path / "cpu", device="cpu", precision="float32")
    assert not is_last
    with one_gpu(monkeypatch):
        whole, is_last = train(tmp_path / "whole")
        train(tmp_path / "resumed", steps=2)
        resumed, _ = train(tmp_path / "resumed")
    assert is_last
    torch.testing.assert_close(whole, expected, rtol=1e-3, atol=1e-4)
    torch.testing.assert_close(resumed, whole, rtol=0, atol=0)


@pytest.mark.parametrize(
    "keys",
    [
        {"args": {"views_in": ["train"]}},
        {"args": {"views_in": ["eval"]}},
        {"args": {"custom_loss": True}},
        {"optimizer": f"{__name__}:ViewingSgd"},
        {"precision": "float32"},
    ],
    ids=["view in training", "view in validation", "custom loss", "custom optimizer", "float32"],
)
def test_a_run_that_channels_last_could_hurt_keeps_its_format(keys, tmp_path, monkeypatch):
    with one_gpu(monkeypatch):
        _, is_last = train(tmp_path / "run", steps=1, **keys)
    assert not is_last


@pytest.mark.parametrize(
    ("device", "custom_loss", "is_whole"),
    [("cuda", False, True), ("cuda", True, False), ("cpu", False, False)],
)
def test_a_single_gpu_compiles_the_whole_model(
    device, custom_loss, is_whole, tmp_path, monkeypatch
):
    compiled = []
    compile_layers = trainer_builder.compile_layers

    def compile_and_note(module, **options):
        monkeypatch.setattr(nn.Module, "compile", lambda layer, **_: compiled.append(layer))
        compile_layers(module, **options)

    monkeypatch.setattr(trainer_builder, "compile_layers", compile_and_note)
    monkeypatch.setattr(torch, "compile", lambda function, **_: function)
    keys = {"device": device, "precision": "float32", "compile": True, "steps": 1}
    with one_gpu(monkeypatch) if device == "cuda" else nullcontext():
        train(tmp_path / "run", args={"custom_loss": custom_loss}, **keys)
    assert [type(layer) for layer in compiled] == [Net] * is_whole


@pytest.mark.filterwarnings("ignore:The .grad attribute")  # dynamo looks, and is not to say so
@pytest.mark.parametrize("whole", [False, True])
def test_the_logits_of_a_compiled_gpt_stay_inside_one_graph(whole, monkeypatch, request):
    """A graph may overwrite its own tensors with their gradients, but not its inputs."""
    spec = Spec("language", (6,), "int64", 50)
    model = make_gpt(Gpt(n_layer=2, n_head=1, d_model=8), spec)
    tokens = torch.randint(50, (4, 6))
    expected = per_sample_loss(model, spec, tokens, tokens)
    input_shapes = []
    compile_function = torch.compile

    def backend(graph, inputs):
        input_shapes.append([tuple(tensor.shape) for tensor in inputs])
        return graph.forward

    def compile_for_test(function, **_):
        return compile_function(function, backend=backend, fullgraph=True, dynamic=False)

    request.addfinalizer(torch.compiler.reset)
    monkeypatch.setattr(torch, "compile", compile_for_test)
    monkeypatch.setattr("hpctrain.models.loss._compile_loss", compile_for_test)
    trainer_builder.compile_layers(model, whole=whole)
    for _ in range(2):
        result = per_sample_loss(model, spec, tokens.clone(), tokens.clone(), compiles=True)
    torch.testing.assert_close(result, expected)
    assert len(input_shapes) == (1 if whole else 2)
    assert (4, 6, 50) not in input_shapes[-1]


@pytest.mark.parametrize(("device", "measured"), [("cpu", 32), ("cuda", 4)])
def test_a_script_on_a_gpu_begins_by_measuring_an_eighth_of_its_updates(
    device, measured, tmp_path, monkeypatch
):
    sketched = []
    add = GradientRandomProjection.add_parameter_gradient
    monkeypatch.setattr(
        GradientRandomProjection,
        "add_parameter_gradient",
        lambda *args: sketched.append(args[1]) or add(*args),
    )

    def script(comm):
        model = nn.Linear(4, 1, bias=False).to(device)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        out = tmp_path / "run"
        with hpctrain.track(model, optimizer, out=out, comm=comm, diversity=True) as track:
            for _ in track.steps(32):
                model(torch.randn(8, 4, device=device)).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()

    with one_gpu(monkeypatch):
        run_threads(1, script)
    assert len(sketched) == measured
