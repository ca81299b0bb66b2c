"""Whole runs on a text table: a resume, the kept tokens, and the choice of the model."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import safetensors.torch
import torch

from hpctrain.config.loader import load_config, load_config_from_dict
from hpctrain.data.text_table import source
from hpctrain.errors import ConfigError, DataMismatchError
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from tests.support.text_tables import SPEAKERS, make_config, save_models_and_table

pytestmark = pytest.mark.frameworks("transformers")


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return save_models_and_table(tmp_path_factory.mktemp("files"))


@pytest.fixture(autouse=True)
def tokenized(files, tmp_path, monkeypatch):
    """Work in a copy of the files, and return a list with an entry for each tokenization."""
    monkeypatch.chdir(shutil.copytree(files, tmp_path / "work"))
    monkeypatch.delenv("HPCTRAIN_DATA", raising=False)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    calls = []
    tokenize = source.tokenize_table
    monkeypatch.setattr(source, "tokenize_table", lambda *a: calls.append(a) or tokenize(*a))
    return calls


def train(config, out="run", ranks=1, **options):
    loaded = load_config_from_dict(config) if isinstance(config, dict) else config
    options = TrainCommandOptions(out=Path(out), resume="auto", **options)
    try:
        run_threads(ranks, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))
    except RankError as error:
        raise error.__cause__ from None


def weights(run):
    return safetensors.torch.load_file(f"{run}/model.safetensors")


@pytest.mark.parametrize("exchange", ["dense", "topk"])
@pytest.mark.parametrize("name", ["bert", "gpt", "t5"])
def test_a_resume_is_bitwise_and_tokenizes_nothing(name, exchange, tokenized):
    config = make_config(name) | {"exchange": {"kind": exchange}}
    train(config, "whole", ranks=2)
    train(config | {"train": {"steps": 3}}, "parts", ranks=2)
    Path(name, "tokenizer.json").unlink()  # The run has its own copy.
    train(load_config(Path("parts/config.toml"), ["train.steps=6"]), "parts", ranks=2)
    assert len(tokenized) == 2
    torch.testing.assert_close(weights("parts"), weights("whole"), rtol=0, atol=0)


def test_damaged_tokens_are_made_again_and_changed_texts_are_refused(tokenized):
    config = make_config("bert")
    train(config)
    Path("run/tokens.npz").write_bytes(Path("run/tokens.npz").read_bytes()[:900])
    train(config | {"train": {"steps": 7}})
    assert len(tokenized) == 2
    table = Path("lines.jsonl")
    table.write_text(table.read_text().replace("the king", "the kong"))
    with pytest.raises(DataMismatchError, match="training tokens"):
        train(config | {"train": {"steps": 8}})


@pytest.mark.parametrize("name", ["bert", "gpt"])
def test_the_head_follows_the_classes(name):
    train(make_config(name, "SequenceClassification", inputs=["line", "reply"], targets="speaker"))
    saved = json.loads(Path("run/config.json").read_text())
    assert list(saved["id2label"].values()) == SPEAKERS
    assert saved["problem_type"] == "single_label_classification"


@pytest.mark.frameworks("transformers", "peft")
def test_a_bfloat16_decoder_with_lora_is_found_to_be_causal(capsys):
    train(make_config("gpt", args={"dtype": "bfloat16"}) | {"lora": {"r": 2}})
    assert "causality" not in capsys.readouterr().err


def test_a_pipeline_predicts_numbers_in_their_unit():
    import transformers

    train(make_config("bert", targets="price"))
    [answer] = transformers.pipeline("text-classification", "run")("the king")
    assert 5000 < answer["score"] < 9300


@pytest.mark.parametrize(
    ("config", "message"),
    [
        (make_config("bert", "CausalLM"), "AutoModelForSequenceClassification.from_pretrained"),
        (make_config("t5", "CausalLM"), "AutoModelForSeq2SeqLM.from_pretrained"),
        (make_config("gpt", "Seq2SeqLM"), "AutoModelForCausalLM.from_pretrained"),
        (make_config("bert", "CausalLM", prompt="line", answer="reply"), "sees the answer"),
        (make_config("bert", args={"num_labels": 7}), "need 3 output"),
        (make_config("bert", max_tokens=65), "at most 64 tokens"),
    ],
)
def test_a_model_that_does_not_fit_is_refused(config, message):
    with pytest.raises(ConfigError, match=message):
        train(config)
    assert not Path("run").exists()
