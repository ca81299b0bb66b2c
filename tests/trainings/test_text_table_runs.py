"""Whole runs on a text table: a resume, the kept tokens, and the choice of the model."""

from __future__ import annotations

import json
import random
import shutil
from pathlib import Path

import pytest
import safetensors.torch
import torch
from torch.nn.utils.rnn import pad_sequence

from hpctrain.config.loader import load_config, load_config_from_dict
from hpctrain.config_base import find_external_functions
from hpctrain.data.text_file_validation import check_csv_and_libsvm_files
from hpctrain.data.text_table import source
from hpctrain.errors import ConfigError, DataError, DataMismatchError
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from tests.support.text_tables import (
    SENTENCES,
    SPEAKERS,
    make_config,
    save_models_and_table,
    write_jsonl,
)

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


def train(config, out="run", ranks=1, node_of=None):
    loaded = load_config_from_dict(config) if isinstance(config, dict) else config
    options = TrainCommandOptions(out=Path(out), resume="auto")
    try:
        run_threads(
            ranks,
            lambda comm: run_training(ProcessGroupInfo(comm), loaded, options),
            node_of=node_of,
        )
    except RankError as error:
        raise error.__cause__ from None


def weights(run):
    return safetensors.torch.load_file(f"{run}/model.safetensors")


def encode_plainly(name, tokenizer, rows):
    """Return all rows as the batch of a plain Transformers loop."""
    lines = [row["line"] for row in rows]
    if name == "gpt":
        tokenizer.pad_token = tokenizer.eos_token
        prompts = [f"User: {line}\nAssistant:" for line in lines]
        answers = [f" {row['reply']}<|end|>" for row in rows]
        lines = [prompt + answer for prompt, answer in zip(prompts, answers, strict=True)]
        labels = [
            [-100] * len(tokenizer.encode(prompt)) + tokenizer.encode(answer)
            for prompt, answer in zip(prompts, answers, strict=True)
        ]
    elif name == "t5":
        labels = [tokenizer.encode(row["reply"]) for row in rows]
    else:
        labels = [[SPEAKERS.index(row["speaker"])] for row in rows]
    padded = pad_sequence([torch.tensor(row) for row in labels], True, -100)
    return {**tokenizer(lines, padding=True, return_tensors="pt"), "labels": padded}


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("bert", {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}),
        ("gpt", {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}),
        ("t5", {"dropout_rate": 0.0}),
    ],
)
def test_ten_steps_equal_a_plain_loop_on_any_ranks(name, settings):
    import transformers

    rows = [json.loads(line) for line in Path("lines.jsonl").read_text().splitlines()[:8]]
    write_jsonl("lines.jsonl", rows)
    # With five classes, the pretrained head is kept.
    classes = {"classes": [*SPEAKERS, "knight", "page"]} if name == "bert" else {}
    config = make_config(name, args=settings, test="lines.jsonl", **classes)
    config |= {"optimizer": {"kind": "sgd"}, "train": {"steps": 10}}
    config["lr"]["base"] = 0.1
    auto_class = config["model"]["kind"].removeprefix("transformers:").partition(".")[0]
    plain = getattr(transformers, auto_class).from_pretrained(name, **settings)
    batch = encode_plainly(name, transformers.AutoTokenizer.from_pretrained(name), rows)
    optimizer = torch.optim.SGD(plain.parameters(), 0.1)
    for _ in range(10):
        optimizer.zero_grad()
        plain(**batch).loss.backward()
        optimizer.step()

    for ranks, micro_batch in ((1, 8), (3, 2)):
        config["batch"]["micro_batch"] = micro_batch
        train(config, f"run{ranks}", ranks)
        trained = type(plain).from_pretrained(f"run{ranks}")
        torch.testing.assert_close(trained.state_dict(), plain.state_dict(), rtol=0, atol=2e-5)


@pytest.mark.parametrize("form", ["alpaca", "sharegpt", "parquet"])
def test_data_as_people_have_them_train_like_a_plain_loop(form):
    import pandas
    import transformers

    pairs = [(f"Say.\n\n{line}" if n % 2 else "Say.", line) for n, line in enumerate(SENTENCES[:8])]
    if form == "alpaca":
        rows = [{"i": "Say.", "x": ask[6:], "o": reply} for ask, reply in pairs]
        Path("a.json").write_text(json.dumps(rows, indent=2))
        keys = {"train": "a.json", "test": "a.json", "prompt": ["i", "x"], "answer": "o"}
    elif form == "sharegpt":
        chats = [[{"from": "human", "value": q}, {"from": "gpt", "value": a}] for q, a in pairs]
        write_jsonl("1.jsonl", [{"c": chat} for chat in chats[:3]])
        write_jsonl("2.jsonl", [{"c": chat} for chat in chats[3:]])
        keys = {"train": ["1.jsonl", "2.jsonl"], "test": "1.jsonl", "messages": "c"}
    else:
        for name, part in {"train-0": pairs[:5], "train-1": pairs[5:], "test": ["ab"]}.items():
            pandas.DataFrame(map(list, part), columns=["line", "reply"]).to_parquet(f"{name}.pq")
        keys = {"train": "*.pq", "test": "*.pq"}
    settings = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
    config = make_config("gpt", args=settings, **keys)
    train(config | {"optimizer": {"kind": "sgd"}, "lr": {"base": 0.1, "schedule": "constant"}})

    plain = transformers.AutoModelForCausalLM.from_pretrained("gpt", **settings)
    tokenizer = transformers.AutoTokenizer.from_pretrained("gpt")
    batch = encode_plainly("gpt", tokenizer, [{"line": q, "reply": a} for q, a in pairs])
    optimizer = torch.optim.SGD(plain.parameters(), 0.1)
    for _ in range(6):
        optimizer.zero_grad()
        plain(**batch).loss.backward()
        optimizer.step()
    trained = type(plain).from_pretrained("run")
    torch.testing.assert_close(trained.state_dict(), plain.state_dict(), rtol=0, atol=2e-5)


def yield_rows():
    yield from map(json.loads, Path("lines.jsonl").read_text().splitlines())


def return_frame():
    import pandas

    return pandas.DataFrame(yield_rows()).assign(unused=object())


def shuffle_rows():
    return random.sample([*yield_rows()], 40)


def return_splits():
    return {"train": [*yield_rows()]}


def test_a_function_supplies_the_rows_as_a_file_does():
    train(make_config("bert", test="lines.jsonl"), "file")
    train(make_config("bert", train=f"{__name__}:yield_rows", test=f"{__name__}:return_frame"))
    torch.testing.assert_close(weights("run"), weights("file"), rtol=0, atol=0)
    with pytest.raises(DataError, match="return_splits\" gives 'train' as a row"):
        train(make_config("bert", train=f"{__name__}:return_splits"), "other")
    with pytest.raises(ConfigError, match=f"no column x in {__name__}:yield_rows, which has line"):
        train(make_config("gpt", train=f"{__name__}:yield_rows", messages="x"), "other")


def test_a_resume_compares_the_rows_of_a_function(tokenized):
    config = make_config("bert", train=f"{__name__}:shuffle_rows")
    assert "shuffle_rows" in check_csv_and_libsvm_files(load_config_from_dict(config).run.data)
    [notice] = find_external_functions({"data": config["data"]}, Path())
    assert notice.startswith("data.train = ")
    train(config, ranks=2)
    train(config | {"train": {"steps": 7}})
    assert len(tokenized) == 1
    table = Path("lines.jsonl")
    table.write_text(table.read_text().replace("the king", "the kong"))
    with pytest.raises(DataMismatchError, match="training tokens"):
        train(config | {"train": {"steps": 8}})


def test_a_resume_notices_a_change_of_the_training_split_only(tokenized):
    Path("d").mkdir()
    shutil.copy("lines.jsonl", "d/train-1.jsonl")
    config = make_config("bert", train=["d/*.jsonl", "lines.jsonl"])
    train(config)
    shutil.copy("lines.jsonl", "d/test-1.jsonl")
    train(load_config(Path("run/config.toml"), ["train.steps=7"]))
    assert len(tokenized) == 1
    Path("d/train-1.jsonl").write_text(Path("lines.jsonl").read_text().replace("good", "kind"))
    with pytest.raises(DataMismatchError, match="training tokens"):
        train(config | {"train": {"steps": 8}})


@pytest.mark.parametrize(
    "exchange",
    [{"kind": "dense"}, {"kind": "topk", "dense_below": 32, "density": 0.1}],
    ids=["dense", "topk"],
)
@pytest.mark.parametrize("name", ["bert", "gpt", "t5"])
def test_a_resume_is_bitwise_and_tokenizes_nothing(name, exchange, tokenized):
    config = make_config(name) | {"exchange": exchange}
    two_nodes = {"ranks": 2, "node_of": [0, 1]}  # Top-k compresses only between nodes.
    train(config, "whole", **two_nodes)
    train(config | {"train": {"steps": 3}}, "parts", **two_nodes)
    Path(name, "tokenizer.json").unlink()  # The run has its own copy.
    train(load_config(Path("parts/config.toml"), ["train.steps=6"]), "parts", **two_nodes)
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


@pytest.mark.parametrize("model_type", ["roberta", "esm"])
def test_texts_are_cut_to_the_positions_after_the_pad_token(model_type):
    import transformers

    sizes = {"vocab_size": 259, "hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    config = transformers.AutoConfig.for_model(
        model_type, **sizes, num_hidden_layers=1, max_position_embeddings=14, pad_token_id=0
    )
    transformers.AutoModelForSequenceClassification.from_config(config).save_pretrained("bert")
    train(make_config("bert"))
    assert transformers.AutoTokenizer.from_pretrained("run").model_max_length == 13


class Verbalizer(torch.nn.Module):
    """Classifies a text by a language model's logits for three tokens."""

    def __init__(self, **args):
        import transformers

        super().__init__()
        self.model = transformers.AutoModelForCausalLM.from_pretrained(**args)

    def forward(self, labels, **inputs):
        logits = self.model(**inputs).logits[:, 0, :3]
        return {"loss": torch.nn.functional.cross_entropy(logits, labels), "logits": logits}


def test_a_module_classifies_with_a_language_model_inside_it():
    config = make_config("gpt", inputs="line", targets="speaker")
    config["model"]["kind"] = f"{__name__}:Verbalizer"
    train(config)
    assert weights("run")


def test_many_numbered_classes_do_not_become_a_regression():
    rows = [{"line": line, "speaker": n % 24} for n, line in enumerate(SENTENCES)]
    write_jsonl("lines.jsonl", rows)
    with pytest.raises(ConfigError, match='24 different integers from 0 to 23.*task = "class'):
        train(make_config("bert", test="lines.jsonl"))
    train(make_config("bert", test="lines.jsonl", task="classification"), "classes")
    train(make_config("bert", args={"num_labels": 1}), "numbers")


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
        (make_config("bert", args={"problem_type": "multi_label_classification"}), "one label"),
        (make_config("bert", max_tokens=65), "at most 64 tokens"),
    ],
)
def test_a_model_that_does_not_fit_is_refused(config, message):
    with pytest.raises(ConfigError, match=message):
        train(config)
    assert not Path("run").exists()
