"""The example of docs/examples/lora.py."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from hpctrain.config.loader import load_config_from_dict
from hpctrain.data.spec import Spec
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.golden_run import MLP

EXAMPLES = Path(__file__).parents[3] / "docs/examples"


@pytest.mark.frameworks("peft")
def test_the_adapters_are_trained_and_the_base_model_is_unchanged(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES)
    import lora

    spec = Spec("classification", (8, 8), "float32", 10)
    torch.manual_seed(3)
    plain = lora.model(spec).get_base_model()
    named = {name.replace("base_layer.", ""): value for name, value in plain.state_dict().items()}
    layers = {n: v for n, v in named.items() if n.split(".")[1] in ("weight", "bias")}
    layers |= {f"5.{key}": named[f"5.original_module.{key}"] for key in ("weight", "bias")}
    torch.save(layers, tmp_path / "start.pt")
    tree = MLP | {
        "model": {"kind": "lora:model", "args": {"start": str(tmp_path / "start.pt")}},
        "optimiser": {"kind": "adamw"},
        "lr": {"base": 0.01},
        "train": {"epochs": 3},
    }
    options = TrainCommandOptions(out=tmp_path / "run")
    done = run_threads(
        2, lambda comm: run_training(ProcessGroupInfo(comm), load_config_from_dict(tree), options)
    )
    assert done[0].results["accuracy"] > 0.8
    left = load_file(tmp_path / "run/model.safetensors")
    lora.model(spec).load_state_dict(left, strict=True)
    for layer in ("1", "3"):
        assert torch.equal(
            left[f"base_model.model.{layer}.base_layer.weight"], layers[f"{layer}.weight"]
        )
        assert left[f"base_model.model.{layer}.lora_B.default.weight"].any()
