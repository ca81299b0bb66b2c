"""Fine-tuning a Hugging Face model from a TOML file, and loading the result. No hub is asked."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch

from hpctrain.builders.models import build_module
from hpctrain.cli.main import run_command_line
from hpctrain.config.dict_conversion import to_toml_types
from hpctrain.config.example_configs import render_example_config
from hpctrain.config.loader import load_config
from hpctrain.config_base import import_user_function
from hpctrain.data import Text
from hpctrain.data.sources import tokenizer
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError, DataError
from hpctrain.models import CustomModel
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.data_files import load as load_data
from tests.support.tiny_pretrained import WORDS, overrides_for, save_tiny_model

pytestmark = pytest.mark.frameworks("transformers")

LINE = "the king and the queen of my lord is you\n"
SHORT = ["train.steps=4", "lr.base=0.02", "batch.batch_global=4", "record.progress=none"]
SPEC = Spec("language", (8,), "int64", len(WORDS))
CAUSAL = "transformers:AutoModelForCausalLM.from_pretrained"


@pytest.fixture(scope="module")
def tiny(tmp_path_factory):
    return save_tiny_model(tmp_path_factory.mktemp("tiny"))


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("HPCTRAIN_DATA", raising=False)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    Path("gpt2.toml").write_text(render_example_config("shakespeare-distilgpt2"))
    Path("text").mkdir()
    Path("text/tinyshakespeare.txt").write_text(LINE * 40)


def train(tiny, *overrides, out="run", resume="never"):
    loaded = load_config("gpt2.toml", [*overrides_for(tiny), *SHORT, *overrides])
    options = TrainCommandOptions(out=Path(out), resume=resume)
    return run_threads(2, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))[
        0
    ].results


def held_out_loss(folder):
    """Computed by transformers alone, from the files of the folder."""
    import transformers

    model, report = transformers.AutoModelForCausalLM.from_pretrained(
        folder, output_loading_info=True
    )
    assert not any(report.values())
    assert model.lm_head.weight is model.transformer.wte.weight
    tokens = transformers.AutoTokenizer.from_pretrained(folder).encode(LINE * 4)
    windows = torch.tensor(tokens).unfold(0, 9, 8)
    logits = model(windows[:, :-1]).logits.float()
    return torch.nn.functional.cross_entropy(logits.transpose(1, 2), windows[:, 1:]).item()


def custom_model(spec, pretrained_model_name_or_path):
    import transformers

    return transformers.GPT2LMHeadModel.from_pretrained(pretrained_model_name_or_path)


def width(outputs, targets):
    return {"width": outputs.shape[-1]}


def test_the_run_folder_and_an_export_load_with_the_loss_of_the_run(tiny, capsys):
    original = shutil.copytree(tiny, Path("original").absolute())
    loss = train(original, f"evaluate.metrics={__name__}:width")["loss"]
    shutil.rmtree(original)
    assert loss < held_out_loss(tiny) - 0.05
    assert held_out_loss("run") == pytest.approx(loss, rel=1e-6)
    records = map(json.loads, Path("run/metrics.jsonl").read_text().splitlines())
    assert [directory["metrics"] for directory in records if directory["kind"] == "eval"] == [
        {"width": 16}
    ]

    for name in ("model.safetensors", "config.json"):  # as in an unfinished run
        Path("run", name).unlink()
    for target, written in ([], "run"), (["a/b"], "a/b"), (["c/model.safetensors"], "c"):
        assert run_command_line(["export", "run", *target]) == 0
        assert f'from_pretrained("{written}")' in capsys.readouterr().out
        assert held_out_loss(written) == pytest.approx(loss, rel=1e-6)

    Path("config.json").write_text("{}")
    assert run_command_line(["export", "run", "."]) == 2
    assert Path("config.json").read_text() == "{}"


def test_the_model_of_a_custom_function_loads_too(tiny):
    Path("gpt2.toml").write_text(
        Path("gpt2.toml").read_text().replace(CAUSAL, f"{__name__}:custom_model")
    )
    loss = train(tiny, "checkpoint.at_end=false")["loss"]
    assert held_out_loss("run") == pytest.approx(loss, rel=1e-6)


def test_resuming_with_activation_checkpointing_gives_identical_weights(tiny):
    constant = "lr.schedule=constant"
    train(tiny, constant)
    train(tiny, constant, "train.steps=2", "train.recompute=true", out="other")
    train(tiny, constant, "train.recompute=true", out="other", resume="auto")
    assert (
        Path("other/model.safetensors").read_bytes() == Path("run/model.safetensors").read_bytes()
    )


def build(folder, spec=SPEC, kind=CAUSAL):
    return build_module(
        CustomModel(kind=kind, args={"pretrained_model_name_or_path": str(folder)}), spec
    )


def test_a_pretrained_model_is_built_in_training_mode(tiny):
    assert all(module.training for module in build(tiny).modules())


def test_data_that_do_not_fit_the_model_are_rejected(tiny):
    with pytest.raises(ConfigError, match="set data.context = 8 or less"):
        build(tiny, Spec("language", (9,), "int64", 12))
    with pytest.raises(ConfigError, match="17 different tokens and the model has only 16"):
        build(tiny, Spec("language", (8,), "int64", 17))
    with pytest.raises(ConfigError, match="GPT2Model is no causal language model"):
        build(tiny, kind="transformers:AutoModel.from_pretrained")
    with pytest.raises(ConfigError, match=r"called as \S+from_pretrained\(\*\*args\)"):
        build_module(CustomModel(kind="transformers:GPT2LMHeadModel.from_pretrained"), SPEC)
    with pytest.raises(ConfigError, match="missing .* 'pretrained_model_name_or_path'"):
        build_module(CustomModel(kind=CAUSAL), SPEC)
    with pytest.raises(DataError, match="without internet"):
        build(tiny / "absent")
    with pytest.raises(DataError, match="without internet"):
        tokenizer.load_tokenizer(str(tiny / "absent"))


def test_a_model_that_sees_the_next_token_is_refused():
    import transformers

    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.BertConfig(vocab_size=16, initializer_range=0.2, **sizes)
    transformers.BertForMaskedLM(config).save_pretrained("bert")
    with pytest.raises(ConfigError, match="no causal language model"):
        build("bert")


def test_a_folder_without_a_tokenizer_is_refused(tiny):
    shutil.copytree(tiny, "bare", ignore=shutil.ignore_patterns("tokenizer*", "special*"))
    with pytest.raises(DataError, match='data.tokenizer = "bare"'):
        tokenizer.load_tokenizer("bare")


@pytest.mark.parametrize("separator", ["\n", " "])
def test_chunked_tokenization_splits_neither_words_nor_characters(tiny, monkeypatch, separator):
    monkeypatch.setattr(tokenizer, "_CHUNK_BYTES", 16)
    Path("a.txt").write_text(f"the queen éé{separator}" * 20, encoding="utf-8-sig")
    sets = load_data(Text(train="a.txt", test="a.txt", tokenizer=str(tiny), context=4))
    assert sets.train.tokens.tolist() == [1, 4, 0] * 20
    Path("a.txt").write_bytes(b"the king " * 3 + b"\xff")
    with pytest.raises(DataError, match="not UTF-8 at byte 27"):
        load_data(Text(train="a.txt", tokenizer=str(tiny)))


def test_tokens_beyond_16_bits_are_kept(tiny):
    saved = json.loads((tiny / "tokenizer.json").read_text())
    saved["model"]["vocab"]["king"] = 70_000
    large = shutil.copytree(tiny, Path("large"))
    (large / "tokenizer.json").write_text(json.dumps(saved))
    sets = load_data(Text(train="text/tinyshakespeare.txt", tokenizer="large", context=2))
    assert sets.spec.n_outputs == 70_001
    assert sets.test.batch(np.arange(1), 0)[0].tolist() == [[1, 70_000]]


def test_a_pretrained_model_without_its_tokenizer_is_refused_by_check():
    text = Path("gpt2.toml").read_text()
    Path("gpt2.toml").write_text(text.replace("\ntokenizer =", "\n# tokenizer ="))
    with pytest.raises(ConfigError, match='write tokenizer = "distilbert/distilgpt2"'):
        load_config("gpt2.toml")


def test_a_class_written_as_a_module_gets_the_correct_spelling_suggested():
    with pytest.raises(ConfigError, match=f'write "{CAUSAL}"'):
        import_user_function("model", "transformers.AutoModelForCausalLM:from_pretrained")


def test_from_pretrained_can_be_given_as_a_python_object():
    import transformers

    method = transformers.AutoModelForCausalLM.from_pretrained
    assert import_user_function("model", to_toml_types({"kind": method})["kind"], "name") == method
