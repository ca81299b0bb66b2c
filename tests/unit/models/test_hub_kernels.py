"""In offline mode, a pretrained model needs no kernels from the hub when it reaches a GPU."""

import pytest
import torch
from torch import nn

from hpctrain.builders.models import build_module
from hpctrain.data.spec import Spec
from hpctrain.models import CustomModel

pytestmark = pytest.mark.frameworks("transformers", "kernels")

SPEC = Spec("language", (8,), "int64", 16)
LOADED = {
    "kind": "transformers:AutoModelForCausalLM.from_pretrained",
    "args": {"pretrained_model_name_or_path": "llama"},
}


@pytest.fixture(autouse=True)
def offline_with_a_model(tmp_path, monkeypatch):
    import transformers

    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("USE_HUB_KERNELS", raising=False)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=16, num_hidden_layers=1, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained("llama")


def wrapped():
    import transformers

    return nn.Sequential(transformers.AutoModelForCausalLM.from_pretrained("llama"))


@pytest.mark.parametrize(
    "keys", [LOADED, {"kind": f"{__name__}:wrapped"}], ids=["loaded", "a user's function"]
)
def test_changing_the_mode_on_a_gpu_loads_no_kernel(keys, monkeypatch):
    module = build_module(CustomModel(**keys), SPEC)
    monkeypatch.setattr("transformers.integrations.hub_kernels.get_device_type", lambda _: "cuda")
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda *_: (9, 0))
    module.eval()
    module.train()
    module(torch.arange(8)[None]).logits.sum().backward()


@pytest.mark.parametrize("reason", ["online", "variable", "argument"])
def test_kernels_stay_if_they_are_reachable_or_wanted(reason, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", reason != "online")
    if reason == "variable":
        monkeypatch.setenv("USE_HUB_KERNELS", "YES")
    args = LOADED["args"] | ({"use_kernels": True} if reason == "argument" else {})
    assert build_module(CustomModel(kind=LOADED["kind"], args=args), SPEC).use_kernels
