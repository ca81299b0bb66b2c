"""A Hugging Face model gets dictionary items by name, and trains as it does in Transformers."""

from __future__ import annotations

import math
from collections import UserList
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch.nn.utils.rnn import pad_sequence

import hpctrain
from hpctrain.analysis.evaluate_checkpoint import evaluate_checkpoint
from hpctrain.analysis.gradient_diversity import measure_gradient_diversity
from hpctrain.analysis.memory_estimate import estimate_rank_memory
from hpctrain.config.loader import load_config_from_dict
from hpctrain.data.spec import DataSets, Spec
from hpctrain.errors import ConfigError, DataError
from hpctrain.models.named_data import describe_wrong_pairs
from hpctrain.trainer import trainer_builder
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads

pytestmark = [pytest.mark.frameworks("transformers", "peft"), pytest.mark.slow]

N_ITEMS = 8
LR = 0.05
END_OF_TEXT = 1
PAIRS = {"inputs": "input_ids", "targets": "labels"}
TOKEN_PAIRS = PAIRS | {"ignore_index": -100, "n_outputs": 32}
SIZES = {
    "vocab_size": 32,
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "initializer_range": 0.2,
}
DECODER = SIZES | {"num_key_value_heads": 2, "bos_token_id": 1, "eos_token_id": END_OF_TEXT}
NO_DROPOUT = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
SETTINGS = {
    "Bert": SIZES | NO_DROPOUT,
    "ViT": SIZES | {"image_size": 4, "patch_size": 2},
    "Beit": SIZES | {"image_size": 4, "patch_size": 2},
    "Llama": DECODER,
    "Mixtral": DECODER | {"num_local_experts": 2, "output_router_logits": True},
    "GPT2": DECODER | {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0},
    "T5": SIZES | {"d_kv": 8, "d_ff": 16, "dropout_rate": 0.0, "decoder_start_token_id": 0},
    "Bart": {"vocab_size": 32, "d_model": 16, "decoder_layers": 1, "decoder_ffn_dim": 16},
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def build(name, adapted=False, **settings):
    import peft
    import transformers

    model_class = getattr(transformers, name)
    defaults = next(SETTINGS[family] for family in SETTINGS if name.startswith(family))
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = model_class(model_class.config_class(**defaults | settings))
        return (
            peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM")) if adapted else model
        )


def build_with_token_mean(name):
    model = build(name)
    model.per_sample_loss = lambda batch: model(**batch).loss.expand(len(batch["labels"]))
    return model


def build_with_own_loss(name, **settings):
    model = build(name, **settings)
    model.per_sample_loss = lambda tokens, tags: (model(tokens).logits - tags).abs().sum(1)
    return model


class Wrapper(torch.nn.Module):
    """A user's own module, which may shift the logits or make a mask."""

    def __init__(self, name, shifts=False, masks=False):
        super().__init__()
        self.model = build(name)
        self.shifts = shifts
        self.masks = masks

    def forward(self, tokens):
        logits = self.model(tokens, attention_mask=tokens != 0 if self.masks else None).logits
        return logits.roll(1, 1) if self.shifts else logits


def make_item(job, row):
    rng = np.random.default_rng(row)
    tokens = rng.integers(2, 32, 3 + row).tolist()
    # The first token counts only in some items, and two items have no target at all.
    n_skipped = len(tokens) if row in (1, 2) else row % 3
    answer = [-100] * n_skipped + tokens[n_skipped:]
    fields = {
        "answer": {"labels": answer},
        "shifted": {"labels": [*answer[1:], -100]},
        "window": {"labels": [*tokens[1:], END_OF_TEXT]},
        "last token": {"labels": [-100] * (len(tokens) - 1) + tokens[-1:]},
        "repeats": {"input_ids": [row + 2] * 4, "labels": [row + 2] * 4},
        "tags": {"labels": [label if label < 0 else label % 2 for label in answer]},
        "translation": {"labels": tokens[: 1 + row // 2]},
        "class": {"label": row % 2, "token_type_ids": [row % 2] * len(tokens)},
        "decoder class": {"labels": row % 2},
        "three classes": {"labels": row % 3},
        "several": {"labels": [row % 2, row // 4]},
        "number": {"label": row / 2 if row % 2 else row // 2},
        "numbers": {"labels": [row / 2, -1.0]},
        "span": {"start_positions": 99 if row == 1 else 1, "end_positions": 99 if row == 1 else 2},
        "nothing": {},
    }
    if job == "image":
        return {"pixel_values": rng.normal(size=(3, 4, 4)), "label": row % 2}
    return {"input_ids": tokens, "text": "a field that no model takes"} | fields[job]


def pad(items, side="right"):
    """Collate items as a plain Transformers loop would."""
    batch = {}
    for name in items[0].keys() - {"text"}:
        values = [torch.tensor(item[name]) for item in items]
        if values[0].ndim:
            padding = -100 if name == "labels" else 0
            column = pad_sequence(values, True, padding, side)
        else:
            column = torch.tensor([item[name] for item in items])
        name = "labels" if name == "label" else name
        batch[name] = column.float() if column.is_floating_point() else column
    if "input_ids" in batch:
        batch["attention_mask"] = (batch["input_ids"] != 0).long()
    return batch


def load(job, padding=""):
    items = [make_item(job, row) for row in range(N_ITEMS)]
    if padding:
        batch = pad(items, padding)
        items = [{name: batch[name][row] for name in batch} for row in range(N_ITEMS)]
    return items, items


def load_tensors(job):
    batch = pad(load(job)[0])
    pairs = torch.utils.data.TensorDataset(batch["input_ids"], batch["labels"])
    return pairs, pairs


def load_windows():
    tokens = torch.randint(32, (N_ITEMS, 6), generator=torch.Generator().manual_seed(0))
    pairs = torch.utils.data.TensorDataset(tokens[:, :-1], tokens[:, 1:])
    return pairs, pairs


def load_with_features(job):
    table = UserList(load(job)[0])
    table.features = {"label": SimpleNamespace(names=["bad", "good"])}  # as a ClassLabel
    return table, table


def token_accuracy(logits, labels):
    counts = labels[:, 1:] != -100
    return {"hits": (logits.argmax(-1)[:, :-1] == labels[:, 1:])[counts].double().mean()}


def configure(name, job, *, model=None, data=None, padding="", **tables):
    args = {"job": job} | ({"padding": padding} if padding else {})
    defaults = {
        "data": {"kind": f"{__name__}:load", "args": args} | (data or {}),
        "model": {"kind": f"{__name__}:build", "args": {"name": name} | (model or {})},
        "optimizer": {"kind": "sgd"},
        "lr": {"base": LR, "schedule": "constant"},
        "batch": {"batch_global": N_ITEMS},
        "train": {"steps": 10},
    }
    return load_config_from_dict(defaults | tables)


def on_ranks(ranks, body, **layout):
    try:
        return run_threads(ranks, lambda comm: body(ProcessGroupInfo(comm)), **layout)[0]
    except RankError as error:
        raise error.__cause__ from None


def train(loaded, ranks=1, out="run", **layout):
    options = TrainCommandOptions(out=Path(out), resume="auto")
    return on_ranks(ranks, lambda world: run_training(world, loaded, options), **layout).results


@pytest.mark.parametrize(
    ("name", "job", "settings"),
    [
        ("BertForSequenceClassification", "class", {}),
        ("BertForSequenceClassification", "several", {}),
        ("BertForSequenceClassification", "number", {"num_labels": 1}),
        ("BertForMaskedLM", "answer", {}),
        ("BertForTokenClassification", "tags", {}),
        ("BertForQuestionAnswering", "span", {}),
        ("LlamaForCausalLM", "answer", {}),
        ("LlamaForCausalLM", "answer", {"adapted": True}),
        ("GPT2LMHeadModel", "answer", {}),
        ("GPT2ForSequenceClassification", "decoder class", {}),
        ("T5ForConditionalGeneration", "translation", {}),
        ("ViTForImageClassification", "image", {}),
    ],
)
def test_ten_steps_equal_a_plain_loop_on_any_ranks(name, job, settings):
    plain = build(name, **settings)
    batch = pad(load(job)[0])
    if job == "several":
        batch["labels"] = batch["labels"].float()
    if job == "decoder class":
        plain.config.pad_token_id = 0
    optimizer = torch.optim.SGD(plain.parameters(), LR)
    for _ in range(10):
        optimizer.zero_grad()
        plain(**batch).loss.backward()
        optimizer.step()
    loss = plain(**batch).loss.item()

    for ranks, micro_batch in ((1, 8), (3, 1)):
        sizes = {"batch_global": N_ITEMS, "micro_batch": micro_batch}
        results = train(configure(name, job, model=settings, batch=sizes), ranks, f"run{ranks}")
        assert results["loss"] == pytest.approx(loss, abs=1e-4)
        assert ("accuracy" in results) == (job not in ("several", "number", "span"))
        trained = hpctrain.load(f"run{ranks}")
        torch.testing.assert_close(trained.state_dict(), plain.state_dict(), rtol=0, atol=2e-5)
        assert trained.config.problem_type == plain.config.problem_type
    if job == "number":
        assert results["rmse"] == pytest.approx(math.sqrt(loss), abs=1e-4)


def test_an_auxiliary_loss_is_trained_and_logged():
    settings = {"router_aux_loss_coef": 1.0}
    plain = build("MixtralForCausalLM", **settings)
    batch = pad(load("answer")[0])
    plain(**batch).loss.backward()
    torch.optim.SGD(plain.parameters(), LR).step()
    results = train(configure("MixtralForCausalLM", "answer", model=settings, train={"steps": 1}))
    assert results["loss"] == pytest.approx(plain(**batch).loss.item(), abs=1e-4)


@pytest.mark.parametrize("ignored", [{}, {"ignore_index": -100}])
def test_pairs_get_the_router_loss_and_no_second_shift(ignored):
    settings = {"router_aux_loss_coef": 1.0}
    plain = build("MixtralForCausalLM", **settings)
    tokens, following = load_windows()[0].tensors
    plain(tokens, labels=tokens, shift_labels=following.contiguous()).loss.backward()
    torch.optim.SGD(plain.parameters(), LR).step()
    data = {"kind": f"{__name__}:load_windows", "args": {}, "n_outputs": 32} | ignored
    train(configure("MixtralForCausalLM", "", model=settings, data=data, train={"steps": 1}))
    torch.testing.assert_close(hpctrain.load("run").state_dict(), plain.state_dict())


def test_a_run_that_gains_the_router_loss_is_told_once(monkeypatch):
    def count_notices(steps):
        data = {"kind": f"{__name__}:load_windows", "args": {}, "n_outputs": 32}
        train(configure("MixtralForCausalLM", "", data=data, train={"steps": steps}))
        return Path("run/metrics.jsonl").read_text().count("began without the load-balancing loss")

    with monkeypatch.context() as earlier:
        earlier.setattr("hpctrain.trainer.trainer.adds_router_loss", lambda *_: False)
        count_notices(1)
    assert [count_notices(2), count_notices(3)] == [1, 1]


def test_pairs_are_refused_for_another_problem_type_unless_the_loss_is_the_users():
    settings = {"problem_type": "multi_label_classification"}
    data = {"kind": f"{__name__}:load_tensors", "args": {"job": "several"}, "task": "regression"}
    loaded = configure("BertForSequenceClassification", "", model=settings, data=data)
    with pytest.raises(ConfigError, match='"multi_label_classification", but .* as "regression"'):
        train(loaded)
    model = loaded.run.model.model_copy(update={"kind": f"{__name__}:build_with_own_loss"})
    assert train(replace(loaded, run=loaded.run.model_copy(update={"model": model})))


@pytest.mark.parametrize("has_head", [False, True])
def test_pairs_are_refused_for_an_auxiliary_head(has_head):
    settings = {"use_auxiliary_head": has_head, "out_indices": [1, 2, 3, 4], "num_hidden_layers": 4}
    model = build("BeitForSemanticSegmentation", **settings)
    data = DataSets(None, None, Spec("classification", (3, 4, 4), "float32", 2, many_labels=True))
    assert ("use_auxiliary_head" in describe_wrong_pairs(model, data)) == has_head


@pytest.mark.parametrize(
    "data",
    [
        {"collate": f"{__name__}:pad"},
        {"inputs": ["input_ids", "attention_mask"], "targets": "labels"},
    ],
)
def test_a_collate_function_and_listed_inputs_go_by_name(data):
    expected = train(configure("LlamaForCausalLM", "answer"), out="plain")
    padding = "right" if "inputs" in data else ""
    results = train(configure("LlamaForCausalLM", "answer", data=data, padding=padding))
    assert results == pytest.approx(expected, abs=1e-4)


def test_a_hugging_face_dataset_gives_its_class_names():
    data = {"kind": f"{__name__}:load_with_features"}
    train(configure("BertForSequenceClassification", "class", data=data))
    assert hpctrain.load("run").config.id2label == {0: "bad", 1: "good"}


def test_workers_read_the_same_batches():
    expected = train(configure("LlamaForCausalLM", "answer"), out="plain")
    assert train(configure("LlamaForCausalLM", "answer", data={"workers": 1})) == expected


def test_metrics_and_the_other_commands():
    evaluate = {"metrics": f"{__name__}:token_accuracy", "keep_best": "accuracy", "batch": 3}
    loaded = configure("LlamaForCausalLM", "answer", evaluate=evaluate)
    results = train(loaded, 2)
    assert results["hits"] == pytest.approx(results["accuracy"])
    assert Path("run/best.safetensors").exists()
    evaluated = on_ranks(1, lambda world: evaluate_checkpoint(loaded, world, Path("run")))
    assert evaluated.results == pytest.approx(results)
    assert estimate_rank_memory(loaded, 2)
    assert on_ranks(1, lambda world: measure_gradient_diversity(loaded, world)).diversity.sum_sq > 0


@pytest.mark.parametrize(
    ("node_of", "tables"),
    [
        ([0], {"batch": {"kind": "diversity", "batch_global": 4, "batch_max": 8}}),
        ([0, 0, 1, 1], {"exchange": {"kind": "topk"}, "topology": {"groups": "auto"}}),
    ],
)
def test_methods_resume_bitwise_in_bfloat16(node_of, tables):
    def run(steps, out):
        training = {"steps": steps, "precision": "bfloat16", "device": "cpu"}
        loaded = configure("LlamaForCausalLM", "answer", train=training, **tables)
        train(loaded, len(node_of), out, node_of=node_of)
        return load_file(f"{out}/model.safetensors")

    run(3, "resumed")
    torch.testing.assert_close(run(6, "resumed"), run(6, "straight"), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("name", "job", "keys", "message"),
    [
        (
            "LlamaForCausalLM",
            "answer",
            {"data": TOKEN_PAIRS, "padding": "right"},
            "repeat its input",
        ),
        ("LlamaForCausalLM", "shifted", {"data": TOKEN_PAIRS, "padding": "left"}, "attention_mask"),
        (
            "BertForSequenceClassification",
            "class",
            {"data": PAIRS, "padding": "right"},
            "the padding",
        ),
        ("LlamaForCausalLM", "shifted", {}, 'add inputs = "input_ids"'),
        ("LlamaForCausalLM", "window", {"padding": "right"}, "already shifted"),
        ("LlamaForCausalLM", "last token", {"data": TOKEN_PAIRS, "padding": "left"}, "repeat its"),
        ("LlamaForCausalLM", "translation", {}, "3 input_ids and 1 labels"),
        ("LlamaForCausalLM", "nothing", {}, "computes its loss from labels"),
        ("LlamaForCausalLM", "image", {}, "takes input_ids"),
        ("BartForCausalLM", "answer", {}, "does not shift"),
        ("BertModel", "class", {}, "returned no loss"),
        ("BertForSequenceClassification", "three classes", {}, "item 2 has the label 2"),
        ("BertForSequenceClassification", "number", {}, "item 1 has the label 0.5"),
        ("BertForSequenceClassification", "numbers", {}, 'problem_type = "regression"'),
    ],
)
def test_what_would_train_wrongly_is_refused(name, job, keys, message):
    with pytest.raises((ConfigError, DataError), match=message):
        train(configure(name, job, **keys), 2)


def test_pairs_of_tensors_are_refused_only_if_nobody_shifts_them():
    data = {"kind": f"{__name__}:load_tensors", "ignore_index": -100, "n_outputs": 32}
    with pytest.raises(ConfigError, match="repeat its input"):
        train(configure("LlamaForCausalLM", "answer", data=data), out="refused")
    assert train(configure("LlamaForCausalLM", "shifted", data=data))


@pytest.mark.parametrize(
    ("name", "job", "data", "remedy", "message"),
    [
        ("LlamaForCausalLM", "answer", TOKEN_PAIRS, "shifts", "repeat its input"),
        ("BertForSequenceClassification", "class", PAIRS, "masks", "attend to the padding"),
    ],
)
def test_a_module_around_a_model_must_shift_and_mask(name, job, data, remedy, message):
    def run(**args):
        loaded = configure(name, job, model=args, data=data, padding="right", train={"steps": 2})
        model = loaded.run.model.model_copy(update={"kind": f"{__name__}:Wrapper"})
        return train(replace(loaded, run=loaded.run.model_copy(update={"model": model})), 2)

    with pytest.raises(ConfigError, match=message):
        run()
    assert run(**{remedy: True})


@pytest.mark.parametrize("data", [{}, TOKEN_PAIRS])
def test_labels_that_fit_with_and_without_a_shift_are_accepted(data):
    assert train(configure("LlamaForCausalLM", "repeats", data=data, padding="right"))


def test_shifted_labels_with_harmless_padding_train_as_by_name():
    expected = train(configure("LlamaForCausalLM", "answer"), out="plain")
    results = train(configure("LlamaForCausalLM", "shifted", data=TOKEN_PAIRS, padding="right"))
    assert results == pytest.approx(expected, abs=1e-4)


def test_a_run_that_began_wrongly_resumes_with_a_warning(monkeypatch, capsys):
    keys = {"data": TOKEN_PAIRS, "padding": "right"}
    with monkeypatch.context() as patch:
        patch.setattr(trainer_builder, "describe_wrong_pairs", lambda *_: "")
        train(configure("LlamaForCausalLM", "answer", train={"steps": 2}, **keys))
    train(configure("LlamaForCausalLM", "answer", train={"steps": 4}, **keys))
    assert "repeat its input" in capsys.readouterr().err


def test_check_recommends_counts_for_a_mean_over_tokens(capsys):
    loaded = configure("LlamaForCausalLM", "answer", padding="right")
    model = loaded.run.model.model_copy(update={"kind": f"{__name__}:build_with_token_mean"})
    estimate_rank_memory(replace(loaded, run=loaded.run.model_copy(update={"model": model})), 2)
    assert "a method counts" in capsys.readouterr().err
