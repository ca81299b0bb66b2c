"""A model can use each token of a text table's batches, and learn those of its answers."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

import hpctrain
from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import load_config_from_dict
from hpctrain.errors import ConfigError, DataError
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from tests.support.text_tables import CHATML, make_config, make_tokenizer, write_jsonl

pytestmark = pytest.mark.frameworks("transformers", "peft")

END = 2
TOKENS = torch.arange(1, 9)[None]


@pytest.fixture(autouse=True)
def _table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("HPCTRAIN_DATA", raising=False)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    write_jsonl("lines.jsonl", [{"line": "the king", "reply": "ok"}] * 20)


def train(config, out="run"):
    loaded = load_config_from_dict(config)
    options = TrainCommandOptions(out=Path(out), resume="auto")
    try:
        run_threads(1, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))
    except RankError as error:
        raise error.__cause__ from None


def weights(run):
    return hpctrain.load(run).state_dict()


def save_decoder(*, is_end_trained=True, is_tied=False, dtype=torch.float32):
    import transformers

    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = transformers.LlamaConfig(
        vocab_size=259, num_hidden_layers=1, tie_word_embeddings=is_tied, **sizes
    )
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = transformers.LlamaForCausalLM(config)
    if not is_end_trained:
        model.lm_head.weight.data[END] = model.lm_head.weight.data[0]
    model.to(dtype).save_pretrained("gpt")
    make_tokenizer(chat_template=CHATML).save_pretrained("gpt")


def with_function(name, **data):
    config = make_config("gpt", **data)
    config["model"]["kind"] = f"{__name__}:{name}"
    return config


def grown(**args):
    import transformers

    model = transformers.AutoModelForCausalLM.from_pretrained(**args)
    model.resize_token_embeddings(260)
    return model


def adapted(**args):
    import peft
    import transformers

    model = transformers.AutoModelForCausalLM.from_pretrained(**args)
    return peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM"))


@pytest.mark.parametrize(("is_tied", "dtype"), [(False, torch.bfloat16), (True, torch.float32)])
def test_lora_learns_an_untrained_end_token_and_resumes(is_tied, dtype):
    import transformers

    save_decoder(is_end_trained=False, is_tied=is_tied, dtype=dtype)
    config = make_config("gpt") | {"lora": {"r": 2}}
    train(config, "whole")
    train(config | {"train": {"steps": 3}}, "parts")
    train(config, "parts")
    torch.testing.assert_close(weights("parts"), weights("whole"), rtol=0, atol=0)
    logits = hpctrain.load("whole")(TOKENS).logits
    assert (logits[..., END] - logits[..., 0]).abs().max() > 0.1
    assert run_command_line(["export", "whole", "merged"]) == 0
    for folder in "whole", "merged":  # The run folder loads in the base's dtype.
        published = transformers.AutoModelForCausalLM.from_pretrained(folder)
        torch.testing.assert_close(published(TOKENS).logits.float(), logits, rtol=0, atol=0.02)


@pytest.mark.parametrize(
    ("is_end_trained", "lora"), [(True, {}), (False, {"modules_to_save": ["lm_head"]})]
)
def test_lora_trains_no_rows_without_need(is_end_trained, lora):
    save_decoder(is_end_trained=is_end_trained)
    train(make_config("gpt") | {"lora": lora, "train": {"steps": 1}})
    assert not [name for name in weights("run") if "trainable_tokens" in name]


def test_a_frozen_untrained_end_token_is_refused():
    save_decoder(is_end_trained=False)
    with pytest.raises(ConfigError, match=r"the token <\|end\|>.*modules_to_save"):
        train(with_function("adapted"))
    assert not Path("run").exists()


@pytest.mark.parametrize("added", [{"extra_special_tokens": ["king"]}, {"pad_token": "[PAD]"}])
def test_added_tokens_need_embeddings_in_the_built_model(added):
    save_decoder()
    make_tokenizer(**added).save_pretrained("more")
    with pytest.raises(ConfigError, match="token 259, but the model has only 259.*resize_token"):
        train(make_config("gpt", tokenizer="more"))
    train(with_function("grown", tokenizer="more") | {"train": {"steps": 1}})
    assert len(weights("run")["lm_head.weight"]) == 260


def test_an_end_token_that_a_tokenizer_does_not_split_is_refused_for_a_classifier():
    import transformers

    vocab = [(piece, -1.0) for piece in ("<pad>", "</s>", "<unk>", "▁", "a", "b")]
    transformers.T5Tokenizer(vocab=vocab, extra_ids=0).save_pretrained("t5")
    sizes = {"d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "decoder_start_token_id": 0}
    transformers.T5Model(transformers.T5Config(vocab_size=6, **sizes)).save_pretrained("t5")
    config = make_config("t5", "SequenceClassification", inputs="line", targets="speaker")
    rows = [{"line": "ab", "speaker": speaker} for speaker in "xy" * 10]
    write_jsonl("lines.jsonl", [*rows, {"line": "a </s> b", "speaker": "x"}])
    with pytest.raises(DataError, match="1 row.* </s>"):
        train(config)
    write_jsonl("lines.jsonl", rows)
    train(config | {"train": {"steps": 1}})
