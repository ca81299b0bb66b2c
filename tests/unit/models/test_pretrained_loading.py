"""A damaged or mismatched pretrained model gets a clear error, which no job retries."""

import json
import shutil
import sys

import pytest
import torch
from safetensors.torch import load_file, save_file

from hpctrain.builders.models import build_module
from hpctrain.data.spec import Spec
from hpctrain.errors import HpctrainError
from hpctrain.models import CustomModel
from hpctrain.transport.failure_detection.failure_kinds import classify_failure

pytestmark = [pytest.mark.frameworks("transformers"), pytest.mark.slow]

SPEC = Spec("classification", (8,), "int64", 3)
AUTO = "transformers:AutoModelForSequenceClassification.from_pretrained"


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    import transformers

    folder = tmp_path_factory.mktemp("bert")
    sizes = {"hidden_size": 8, "num_attention_heads": 2, "intermediate_size": 8}
    config = transformers.BertConfig(vocab_size=16, num_hidden_layers=3, num_labels=3, **sizes)
    transformers.BertForSequenceClassification(config).save_pretrained(folder)
    return folder


@pytest.fixture
def folder(original, tmp_path):
    return shutil.copytree(original, tmp_path / "bert")


def function(spec, **args):
    import transformers

    return transformers.AutoModelForSequenceClassification.from_pretrained(**args)


def build(folder, kind=AUTO, is_new_run=True, **args):
    config = CustomModel(kind=kind, args={"pretrained_model_name_or_path": str(folder), **args})
    return build_module(config, SPEC, is_new_run=is_new_run)


def check_refusal(code, message, *args, **keywords):
    with pytest.raises(HpctrainError, match=message) as caught:
        build(*args, **keywords)
    assert caught.value.exit_code == code
    assert classify_failure(caught.value) == "permanent"


def drop_tensors(folder, *parts):
    file = folder / "model.safetensors"
    kept = {k: v.clone() for k, v in load_file(file).items() if not any(p in k for p in parts)}
    save_file(kept, file, {"format": "pt"})


@pytest.mark.parametrize("kind", [AUTO, f"{__name__}:function"])
@pytest.mark.parametrize("name", ["model.safetensors", "pytorch_model.bin", "config.json"])
def test_a_damaged_file_is_refused(folder, name, kind):
    if name == "pytorch_model.bin":
        torch.save(load_file(folder / "model.safetensors"), folder / name)
        (folder / "model.safetensors").unlink()
    content = (folder / name).read_bytes()
    for damaged in (content[: len(content) // 2], b"", b"version 1\noid sha256:0\n"):
        (folder / name).write_bytes(damaged)
        check_refusal(65, "missing or damaged", folder, kind)


def test_a_folder_without_weights_is_refused(folder):
    (folder / "model.safetensors").unlink()
    check_refusal(65, "missing or damaged", folder)


def test_a_head_of_another_size_is_replaced_only_on_request(folder):
    check_refusal(78, r"classifier.bias .*\(3,\).*\(5,\).*ignore_mismatched", folder, num_labels=5)
    check_refusal(78, "other shapes", folder, f"{__name__}:function", num_labels=5)
    assert build(folder, num_labels=5, ignore_mismatched_sizes=True).classifier.out_features == 5


def test_another_architecture_is_refused(folder):
    check_refusal(78, "random", folder, "transformers:RobertaModel.from_pretrained")
    check_refusal(78, "random", folder, hidden_size=16, ignore_mismatched_sizes=True)
    check_refusal(78, "Unrecognized", folder, "transformers:AutoModelForCTC.from_pretrained")
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"hidden_size": "wide"}))
    check_refusal(78, "cannot load the model", folder)


def test_a_new_head_or_pooler_is_accepted_but_no_lost_layer(folder):
    drop_tensors(folder, "classifier", "pooler")
    build(folder)
    build(folder, num_hidden_layers=1)
    build(folder, num_hidden_layers=12)
    build(folder, vocab_size=5000, ignore_mismatched_sizes=True)
    build(folder, "transformers:AutoModel.from_pretrained")
    drop_tensors(folder, "layer.2.")
    check_refusal(78, "some of the 3 layers in encoder.layer", folder)
    build(folder, is_new_run=False)


def test_a_subclass_may_add_a_head_that_is_larger_than_its_body(folder, monkeypatch):
    import transformers

    class Tagger(transformers.BertModel):
        def __init__(self, config):
            super().__init__(config)
            self.head = torch.nn.Linear(8, 5000)

    monkeypatch.setattr(sys.modules[__name__], "Tagger", Tagger, raising=False)
    build(folder, f"{__name__}:Tagger.from_pretrained")


def test_a_missing_library_is_named(folder, monkeypatch):
    monkeypatch.setitem(sys.modules, "transformers", None)
    check_refusal(69, "pip install transformers", folder)
