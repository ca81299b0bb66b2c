"""Pretraining is measured in tokens and steps, and a Llama is built from its configuration."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np
import pytest
import torch

import hpctrain
from hpctrain.config.loader import load_config, load_config_from_dict
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError, DataError
from hpctrain.models.config import CustomModel
from hpctrain.models.custom_model import make_custom_model
from hpctrain.trainer import trainer_builder
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from tests.support.device_training import SPARSE, TREE, train
from tests.support.fake_gpu import one_gpu
from tests.support.fake_gpu_nccl import with_nccl
from tests.support.framework_runs import assert_same_model
from tests.support.recorded import lines
from tests.support.text_tables import make_tokenizer

EXAMPLE = Path(__file__).resolve().parents[2] / "configs/llama-pretraining.toml"
RUN = Path("run")
TEXT = TREE | {
    "data": {"kind": "text", "train": "a.txt", "context": 8},
    "model": {"kind": "gpt", "n_layer": 1, "n_head": 1, "d_model": 8},
    "batch": {"batch_global": 4},
    "train": {"steps": 2},
}
LLAMA = {"model_type": "llama", "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
LLAMA |= {"num_attention_heads": 2, "num_key_value_heads": 1}


@pytest.fixture(autouse=True)
def text(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("a.txt").write_text("To be, or not to be. " * 5)  # An epoch has 4 + 4 + 2 samples.


def test_a_length_in_tokens_ends_the_run_and_can_be_raised():
    for n_tokens, n_samples in ((60, 8), (64.0, 8), (1e2, 13)):
        train(TEXT | {"train": {"tokens": n_tokens}}, RUN, "auto")
        assert lines(RUN)[-1]["samples"] == n_samples
    last = lines(RUN)[-1]
    assert last["tokens_per_s"] == pytest.approx(8 * last["samples_per_s"])


@pytest.mark.parametrize(
    ("tables", "message"),
    [
        ({"train": {"tokens": 100}}, 'train.tokens needs .* "text"'),
        ({"lr": {"base": 1, "warmup_steps": 2, "warmup_epochs": 1}}, "only one of"),
    ],
)
def test_a_length_without_a_meaning_is_refused(tables, message):
    with pytest.raises(ConfigError, match=message):
        load_config_from_dict(TREE | tables)


def test_the_warm_up_takes_its_steps_whatever_their_batches():
    tree = TEXT | {"lr": {"base": 0.05, "warmup_steps": 5}}
    train(tree | {"train": {"steps": 4}}, RUN)
    train(tree | {"train": {"steps": 6}, "batch": {"batch_global": 2}}, RUN, "auto")
    assert [line["batch_global"] for line in lines(RUN)] == [4, 4, 2, 4, 2, 2]
    assert [100 * line["lr"] for line in lines(RUN)] == pytest.approx([1, 2, 3, 4, 5, 5])


def test_the_cosine_decay_follows_a_warm_up_in_steps():
    lr = {"base": 0.1, "warmup_steps": 2, "schedule": "cosine"}
    train(TEXT | {"lr": lr, "batch": {"batch_global": 2}, "train": {"tokens": 80}}, RUN)
    assert [10 * line["lr"] for line in lines(RUN)] == pytest.approx([0.5, 1, 1, 0.75, 0.25])


def test_the_gradient_norm_is_that_before_clipping():
    tree = TREE | {"train": {"steps": 1}, "optimiser": {"kind": "sgd", "momentum": 0.0}}
    weights = []
    for rate in (1, 2):
        train(tree | {"lr": {"base": rate}}, Path(f"rate{rate}"))
        weights.append(
            torch.nn.utils.parameters_to_vector(hpctrain.load(f"rate{rate}").parameters())
        )
    assert lines(Path("rate1"))[0]["grad_norm"] is lines(Path("rate1"))[0]["tokens_per_s"] is None
    train(tree | {"optimiser": {"kind": "sgd", "clip_norm": 1e-3}}, RUN)
    assert lines(RUN)[0]["grad_norm"] == pytest.approx(torch.dist(*weights).item(), rel=1e-4)


@pytest.mark.parametrize("exchange", [{"kind": "dense"}, {"kind": "topk", **SPARSE}])
def test_a_gpu_logs_each_gradient_norm_under_its_step(exchange, monkeypatch):
    tree = TREE | {"exchange": exchange, "optimiser": {"kind": "adamw", "clip_norm": 0.1}}
    tree["lr"] = {"base": 0.01}
    train(tree | {"train": {"steps": 4}}, Path("cpu"))
    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        train(tree | {"train": TREE["train"] | {"steps": 4}}, RUN)
    on_cpu, on_gpu = ([line["grad_norm"] for line in lines(run)] for run in (Path("cpu"), RUN))
    assert on_gpu[:3] == pytest.approx(on_cpu[:3], rel=1e-3)
    # The last step is logged at once, when top-k's norm may not have arrived.
    assert on_gpu[3] in (None, pytest.approx(on_cpu[3], rel=1e-3))


def test_only_a_new_run_refuses_json_as_raw_text(monkeypatch):
    Path("a.txt").write_text('{"text": "To be"}\n' * 9)
    with pytest.raises(RankError) as refusal:
        train(TEXT, Path("new"))
    assert isinstance(refusal.value.__cause__, DataError)
    assert "hpctrain tokenize" in str(refusal.value.__cause__)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(trainer_builder, "refuse_corpus_as_raw_text", lambda _: None)
        train(TEXT, RUN)
    train(TEXT | {"train": {"steps": 3}}, RUN, "auto")
    assert lines(RUN)[-1]["step"] == 3


@pytest.mark.frameworks("transformers")
def test_the_example_pretrains_a_llama_that_transformers_loads():
    from transformers import AutoTokenizer, LlamaForCausalLM

    make_tokenizer().save_pretrained("words")
    np.save("tokens.npy", np.arange(4000, dtype="uint16") % 5)
    sizes = LLAMA | {"bos_token_id": 2, "eos_token_id": 2}
    overrides = [f"model.args.{key}={value}" for key, value in sizes.items()]
    overrides += ["data.tokenizer=words", "data.context=8", "batch.batch_global=4"]
    overrides += ["train.tokens=640", "lr.warmup_steps=2", "lr.base=0.05"]
    loaded = load_config(EXAMPLE, [*overrides, "topology.simulated_nodes=2"])
    options = TrainCommandOptions(out=RUN)
    result, _ = run_threads(2, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))
    assert result.step == 20
    assert result.results["loss"] < math.log(259) / 2
    model = LlamaForCausalLM.from_pretrained(RUN)
    assert model.config.vocab_size == len(AutoTokenizer.from_pretrained(RUN)) == 259
    assert_same_model(model, hpctrain.load(RUN), torch.arange(5)[None])


@pytest.mark.frameworks("transformers")
@pytest.mark.parametrize(
    ("args", "message"),
    [
        ({"num_layers": 2}, "LlamaConfig has no num_layers"),
        ({"model_type": "lama"}, "keys of a config.json"),
        ({"vocab_size": 100}, "the model has only 100"),
        ({"model_type": "bert", "num_key_value_heads": None}, "no causal language model"),
    ],
)
def test_a_configuration_that_would_build_another_model_is_refused(args, message):
    args = {key: value for key, value in (LLAMA | args).items() if value}
    config = CustomModel(kind="transformers:AutoModelForCausalLM.from_config", args=args)
    with pytest.raises(ConfigError, match=message):
        make_custom_model(config, Spec("language", (8,), "int64", 256))
