"""A library's model class trains by its name, and a user's builder still receives the spec."""

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import hpctrain
from hpctrain.builders.models import build_module
from hpctrain.config.loader import load_config_from_dict
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError
from hpctrain.models import CustomModel
from hpctrain.params.state_serialization import deserialize, serialize
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads

SPEC = Spec("regression", (7,), "float32", 3)
CONV_ARGS = {"in_channels": 1, "out_channels": 1, "kernel_size": 1}
FNO_ARGS = {"n_modes": [4, 4], "in_channels": 1, "out_channels": 1, "hidden_channels": 4}


def renamed(data, width):
    return nn.Linear(width, data.n_outputs)


def optional(description=None, width=1):
    return renamed(description, width)


def forwarding(*args, **kwargs):
    return renamed(*args, **kwargs)


class Forwarding(nn.Linear):
    def __init__(self, *args, width):
        super().__init__(width, args[0].n_outputs)


class UnbiasedConv(nn.Conv2d):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, bias=False, **kwargs)


def with_defaults(outputs=3, width=1):
    return nn.Linear(width, outputs)


def keywords_only(*, width):
    return nn.Linear(width, 3)


def wrapped_fno(spec, **args):
    from neuralop.models import FNO

    return nn.Sequential(FNO(**args))


@pytest.mark.parametrize(
    "builder", [renamed, optional, forwarding, Forwarding, with_defaults, keywords_only]
)
def test_a_builder_receives_the_spec_if_it_has_a_parameter_for_it(builder):
    model = CustomModel(kind=f"{__name__}:{builder.__name__}", args={"width": 5})
    assert build_module(model, SPEC).weight.shape == (3, 5)


@pytest.mark.parametrize("kind", ["torch.nn:Conv2d", f"{__name__}:UnbiasedConv"])
def test_a_library_class_is_built_from_its_args_alone(kind):
    assert isinstance(build_module(CustomModel(kind=kind, args=CONV_ARGS), SPEC), nn.Conv2d)


@pytest.mark.parametrize("missing", CONV_ARGS)
def test_a_missing_argument_of_a_library_class_is_named(missing):
    args = {name: value for name, value in CONV_ARGS.items() if name != missing}
    with pytest.raises(ConfigError, match=f"missing .*{missing}"):
        build_module(CustomModel(kind="torch.nn:Conv2d", args=args), SPEC)


def test_a_layer_class_in_saved_state_is_taken_from_the_running_script():
    text, tensors = serialize({"layer": nn.Linear, "width": 4}, "state", objects=True)
    restored = deserialize(text, tensors, {"layer": nn.Linear, "width": 0})
    assert restored == {"layer": nn.Linear, "width": 4}


def train(folder, model, steps):
    tree = {
        "data": {"kind": "arrays", "root": str(folder.parent)},
        "model": model,
        "optimizer": {"kind": "adamw"},
        "lr": {"base": 0.01},
        "batch": {"batch_global": 4},
        "train": {"steps": steps, "device": "cpu"},
        "record": {"progress": "none"},
    }
    tree["data"] |= dict.fromkeys(["inputs", "targets", "test_inputs", "test_targets"], "x.npy")
    loaded = load_config_from_dict(tree)
    options = TrainCommandOptions(folder, "auto")
    return run_threads(1, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))[0]


def fno_case(kind):
    return pytest.param({"kind": kind, "args": FNO_ARGS}, marks=pytest.mark.frameworks("neuralop"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "model",
    [
        {"kind": "unet", "channels": [2, 4]},
        fno_case("neuralop.models:FNO"),
        fno_case("neuralop.models:TFNO"),
        fno_case(f"{__name__}:wrapped_fno"),
    ],
    ids=["unet", "fno", "tfno", "wrapped_fno"],
)
def test_a_field_model_resumes_bitwise_loads_and_predicts(model, tmp_path):
    fields = np.random.default_rng(0).normal(size=(12, 1, 8, 8)).astype("float32")
    np.save(tmp_path / "x.npy", fields)
    whole = train(tmp_path / "whole", model, steps=4)
    train(tmp_path / "resumed", model, steps=2)
    resumed = train(tmp_path / "resumed", model, steps=4)
    weights = [load_file(run.folder / "model.safetensors") for run in (whole, resumed)]
    torch.testing.assert_close(*weights, rtol=0, atol=0)

    predicted = hpctrain.predict(resumed.folder, tmp_path / "x.npy")
    outputs = hpctrain.load(resumed.folder)(torch.from_numpy(fields))
    np.testing.assert_allclose(predicted, outputs.detach().numpy(), atol=1e-5)
    rmse = np.sqrt(np.mean((predicted - fields) ** 2))
    assert rmse == pytest.approx(whole.results["rmse"], rel=1e-5)
