"""The [lora] section: small checkpoints, the run's copy of the base, and a whole adapter."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest
import safetensors.torch
import torch

import hpctrain
from hpctrain.analysis.evaluate_checkpoint import evaluate_checkpoint
from hpctrain.analysis.memory_estimate import estimate_rank_memory
from hpctrain.analysis.plan.inputs import Inputs
from hpctrain.analysis.plan.workload import complete_workload
from hpctrain.cli.export_model import export
from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import load_config, load_config_from_dict
from hpctrain.errors import ConfigError, DataError, UsageError
from hpctrain.params.frozen_base import find_frozen_base
from hpctrain.runs.adapter_files import ADAPTER_MODEL_FILE
from hpctrain.runs.checkpoint.manifest import find_checkpoint_at_path
from hpctrain.runs.checkpoint.restore import load_model_from_checkpoint
from hpctrain.runs.saved_model import SavedModel
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from hpctrain.units import format_bytes
from tests.support.tiny_pretrained import WORDS, save_tiny_model

pytestmark = [pytest.mark.frameworks("transformers", "peft"), pytest.mark.slow]

TOKENS = torch.arange(1, 9)[None]
TEXT = {"kind": "text", "train": "text.txt", "context": 8, "tokenizer": "words"}
LABELED = {"kind": "text_table", "train": "lines.csv", "inputs": "line", "targets": "speaker"}
SPEAKERS = ["fool", "king", "queen"]


def pretrained(task, name, **args):
    kind = f"transformers:AutoModelFor{task}.from_pretrained"
    return {"kind": kind, "args": {"pretrained_model_name_or_path": name, **args}}


GPT = pretrained("CausalLM", "gpt")
BERT = pretrained("SequenceClassification", "bert")


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    import transformers

    folder = tmp_path_factory.mktemp("files")
    save_tiny_model(folder / "gpt")  # bfloat16
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "gpt", pad_token="[UNK]")
    tokenizer.save_pretrained(folder / "words")
    tokenizer.save_pretrained(folder / "bert")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    config = transformers.BertConfig(
        vocab_size=16, num_hidden_layers=1, initializer_range=0.3, **sizes
    )
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        transformers.BertForMaskedLM(config).save_pretrained(folder / "bert")  # it has no pooler
    (folder / "text.txt").write_text("the king and the queen\n" * 40)
    rows = [f"{' '.join(WORDS[1 + n % 7 : 9])},{SPEAKERS[n % 3]}\n" for n in range(60)]
    (folder / "lines.csv").write_text("line,speaker\n" + "".join(rows))
    return folder


@pytest.fixture(autouse=True)
def folder(files, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(files, tmp_path / "work"))
    monkeypatch.delenv("HPCTRAIN_DATA", raising=False)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    set_cpu(monkeypatch, has_bfloat16=True)


def set_cpu(monkeypatch, *, has_bfloat16):
    for module in "trainer.trainer_builder", "analysis.predict.trained_model":
        monkeypatch.setattr(f"hpctrain.{module}.is_bfloat16_slow", lambda: not has_bfloat16)


def on_ranks(ranks, body):
    try:
        return run_threads(ranks, lambda comm: body(ProcessGroupInfo(comm)))[0]
    except RankError as error:
        raise error.__cause__ from None


def train(model=GPT, data=TEXT, out="run", steps=2, ranks=1, **sections):
    config = {
        "data": data,
        "model": model,
        "lora": {"r": 2},
        "optimizer": {"kind": "adamw"},
        "lr": {"base": 0.05, "schedule": "constant"},
        "batch": {"batch_global": 4},
        "evaluate": {"keep_best": "loss"},
        "train": {"steps": steps},
    } | sections
    loaded = load_config_from_dict(
        {key: value for key, value in config.items() if value is not None}
    )
    options = TrainCommandOptions(out=Path(out), resume="auto")
    return on_ranks(ranks, lambda world: run_training(world, loaded, options))


def assert_same_weights(first, second):
    tensors = [safetensors.torch.load_file(f"{run}/model.safetensors") for run in (first, second)]
    torch.testing.assert_close(*tensors, rtol=0, atol=0)


def assert_adapter_loads(folder, task, trained, **tolerances):
    """Compare both libraries' loaders, without further arguments, with a trained model."""
    import peft
    import transformers

    for auto in (
        getattr(peft, f"AutoPeftModelFor{task}"),
        getattr(transformers, f"AutoModelFor{task}"),
    ):
        logits = auto.from_pretrained(folder)(TOKENS).logits.float()
        torch.testing.assert_close(logits, trained(TOKENS).logits, **tolerances)


def test_a_bfloat16_base_stays_so_and_is_in_no_checkpoint_or_best_model():
    train(lora={"modules_to_save": ["ln_f"]})
    model = hpctrain.load("run", weights="best")
    assert {(p.requires_grad, p.dtype) for p in model.parameters()} == {
        (True, torch.float32),
        (False, torch.bfloat16),
    }
    trained = {name for name, p in model.named_parameters() if p.requires_grad}
    state = load_model_from_checkpoint(find_checkpoint_at_path(Path("run")).path)
    assert {name.removeprefix("param.") for name in state.tensors} == trained
    assert safetensors.torch.load_file("run/best.safetensors").keys() == trained
    model.load_state_dict(safetensors.torch.load_file("run/model.safetensors"))
    assert_adapter_loads("run", "CausalLM", model, atol=0.01, rtol=0.02)


def test_predict_and_a_pipeline_agree_on_a_bfloat16_base():
    import transformers

    transformers.AutoModel.from_pretrained("bert", dtype="bfloat16").save_pretrained("bert")
    train(BERT, LABELED)
    assert run_command_line(["export", "run", "exported", "--best"]) == 0
    classify = transformers.pipeline("text-classification", "exported", device="cpu")
    lines = [" ".join(WORDS[start:9]) for start in range(1, 7)]
    Path("new.txt").write_text("\n".join(lines))
    rows = hpctrain.predict("run", "new.txt", weights="best")
    for row, answer in zip(rows, classify(lines), strict=True):
        assert row["speaker"] == answer["label"]
        assert row["probability"] == pytest.approx(answer["score"], abs=1e-5)


def test_a_model_with_a_bfloat16_base_loads_where_it_is_rounded_differently():
    import transformers

    sizes = {"n_embd": 32, "n_head": 2, "n_layer": 6, "n_positions": 8, "initializer_range": 0.2}
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        deep = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=16, **sizes))
    deep.bfloat16().save_pretrained("gpt")
    train()
    probe = SavedModel.read(Path("run/model.safetensors")).probe
    assert 5e-3 < probe.measure_deviation(hpctrain.load("run").float()) < probe.tolerance


def test_an_export_and_a_run_cannot_damage_each_other():
    train()
    train(BERT, LABELED, out="unfinished")
    for file in Path("unfinished").glob("*"):
        if file.is_file() and file.name not in ("status.json", "env.json"):
            file.unlink()
    assert run_command_line(["export", "run", "unfinished"]) != 0
    assert run_command_line(["export", "run", "exported"]) == 0
    for file in Path("exported").iterdir():
        file.write_bytes(b"overwritten")
    hpctrain.load("run", weights="best")


def test_plan_exchanges_only_the_adapters_and_counts_the_base_as_memory():
    train()
    Path("lora.toml").write_text(Path("run/config.toml").read_text())
    parameters = list(hpctrain.load("run").parameters())
    base_bytes = sum(p.nbytes for p in parameters if not p.requires_grad)
    for source in "lora.toml", "run":
        work = complete_workload(Inputs({"has_gpus": True}), Path(source), [])
        assert work.parameters == sum(p.numel() for p in parameters if p.requires_grad)
        # The run's files also have headers.
        assert 0 <= work.frozen_bytes - base_bytes <= (10_000 if source == "run" else 0)


def test_the_regression_head_of_model_start_is_not_scaled_again():
    rows = [f"{' '.join(WORDS[1 + n % 7 : 9])},{5000.5 + 90 * n}\n" for n in range(60)]
    Path("lines.csv").write_text("line,speaker\n" + "".join(rows))
    train(BERT, LABELED, out="first")
    train(BERT | {"start": "first/model.safetensors"}, LABELED, lr={"base": 1e-30})
    torch.testing.assert_close(*(hpctrain.load(run)(TOKENS).logits for run in ("run", "first")))


@pytest.mark.parametrize(
    "lora",
    [{}, {"use_dora": True}, {"init_lora_weights": "pissa", "r": 2}, {"bias": "all"}],
    ids=["plain", "dora", "pissa", "bias"],
)
def test_a_run_and_its_adapter_outlive_the_source(lora):
    import transformers

    train(BERT, LABELED, out="whole", steps=4, lora=lora)
    train(BERT, LABELED, lora=lora)
    shutil.rmtree("bert")
    loss = train(BERT, LABELED, steps=4, lora=lora).results["loss"]
    assert_same_weights("run", "whole")
    loaded = load_config("run/config.toml")
    evaluated = on_ranks(1, lambda world: evaluate_checkpoint(loaded, world, Path("run")))
    assert evaluated.results["loss"] == pytest.approx(loss)
    trained = hpctrain.load("run")
    assert_adapter_loads("run", "SequenceClassification", trained)
    assert any(
        "pooler" in key for key in safetensors.torch.load_file("run/adapter_model.safetensors")
    )

    assert run_command_line(["export", "run", "exported"]) == 0
    assert run_command_line(["export", "run", "adapter", "--adapter"]) == 0
    assert [file.name for file in Path("adapter").rglob("*.safetensors")] == [ADAPTER_MODEL_FILE]
    assert_adapter_loads("adapter", "SequenceClassification", trained)
    shutil.rmtree("run")
    Path("exported").rename("moved")
    classify = transformers.pipeline("text-classification", "moved", device="cpu", top_k=None)
    scores = {row["label"]: row["score"] for row in classify(" ".join(WORDS[1:9]))[0]}
    expected = trained(TOKENS).logits[0].softmax(0).tolist()
    assert scores == pytest.approx(dict(zip(SPEAKERS, expected, strict=True)), abs=1e-5)


def test_a_resume_takes_the_same_base_from_anywhere_and_refuses_another():
    train(out="whole", steps=4)
    train(steps=1)
    shutil.copytree("gpt", "other")
    weights = safetensors.torch.load_file("other/model.safetensors")
    weights["transformer.wpe.weight"][0, 0] += 1
    safetensors.torch.save_file(weights, "other/model.safetensors", {"format": "pt"})
    with pytest.raises(ConfigError, match="trained on another base model"):
        train(pretrained("CausalLM", "other"))
    with pytest.raises(ConfigError, match="lora.lora_alpha 8 -> 4"):
        train(lora={"r": 2, "lora_alpha": 4})

    Path("run/lora_base/model.safetensors").write_bytes(b"purged")
    with pytest.raises(DataError, match="hpctrain train --resume run"):
        hpctrain.load("run", weights="best")
    train(steps=2)  # writes the copy again
    shutil.copy("other/model.safetensors", "gpt")
    train(steps=3)
    shutil.move("whole/lora_base", "moved")
    train(pretrained("CausalLM", "moved"), steps=4)
    assert_same_weights("run", "whole")


@pytest.mark.parametrize("exchange", [{}, {"kind": "topk", "density": 0.1}], ids=["dense", "topk"])
def test_a_resume_is_bitwise_and_works_on_other_ranks(exchange):
    for out, steps in ("whole", 4), ("run", 2), ("run", 4):
        train(out=out, steps=steps, ranks=2, exchange=exchange)
    assert_same_weights("run", "whole")
    assert train(steps=5, ranks=3, exchange=exchange).step == 5


def test_a_float16_base_that_pissa_has_changed_resumes():
    half = pretrained("CausalLM", "gpt", dtype="float16")
    for steps in 1, 2:
        assert train(half, steps=steps, lora={"r": 2, "init_lora_weights": "pissa"}).step == steps


def test_model_start_takes_a_plain_model_or_an_earlier_lora_run():
    still = {"base": 1e-30}
    pissa = {"init_lora_weights": "pissa", "r": 2}
    train(BERT, LABELED, out="full", lora=None)
    trained = hpctrain.load("full")
    chain = {"full/model": "second", "second/best": "third", "third/model": "fourth"}
    for file, out in chain.items():
        train(BERT | {"start": f"{file}.safetensors"}, LABELED, out=out, lora=pissa, lr=still)
        assert_adapter_loads(out, "SequenceClassification", trained)


def test_a_model_that_peft_does_not_know_gets_adapters_on_all_linear_layers(monkeypatch):
    import peft

    monkeypatch.delitem(peft.LoraModel.target_module_mapping, "bert")
    train(BERT, LABELED)
    model = hpctrain.load("run")
    assert hasattr(model.bert.encoder.layer[0].intermediate.dense, "lora_A")
    assert_adapter_loads("run", "SequenceClassification", model)


@pytest.mark.parametrize(
    ("sections", "message"),
    [
        ({"lora": {"lora_alfa": 4}}, "lora_alpha"),
        ({"lora": {"target_modules": ["typo"]}}, "peft refuses.*typo"),
        ({"lora": {"modules_to_save": ["typo"]}}, "no such layer; choose from.*ln_f"),
        ({"lora": {"args": {"typo": 1}}}, "peft refuses.*typo"),
        ({"model": {"kind": "gpt"}}, "adapts a pretrained Hugging Face model"),
    ],
)
def test_wrong_settings_are_explained(sections, message):
    with pytest.raises(ConfigError, match=message):
        train(**sections)


def lora_function(spec):
    import peft
    import transformers

    base = transformers.AutoModelForSequenceClassification.from_pretrained("bert")
    config = peft.LoraConfig(task_type="SEQ_CLS", target_modules=["query", "pooler.dense"])
    return peft.get_peft_model(base, config)


def two_classes():
    items = [(TOKENS[0].roll(n), torch.tensor(n % 2)) for n in range(16)]
    return items, items


def test_the_adapter_of_a_model_function_has_the_frozen_pooler_that_the_base_lacks():
    train({"kind": lora_function}, {"kind": two_classes}, lora=None)
    model = hpctrain.load("run")
    assert find_frozen_base(model) is None
    assert_adapter_loads("run", "SequenceClassification", model)
    assert run_command_line(["export", "run", "exported"]) == 0
    merged = load_without_peft("exported", "SequenceClassification")
    torch.testing.assert_close(merged(TOKENS).logits, model(TOKENS).logits)


def test_a_run_whose_checkpoints_are_behind_a_link_finds_its_base(tmp_path):
    train(out="whole", steps=4)
    train()
    (tmp_path / "scratch").mkdir()
    Path("run/checkpoints").symlink_to(shutil.move("run/checkpoints", tmp_path / "scratch"))
    shutil.rmtree("gpt")
    train(steps=4)
    assert_same_weights("whole", "run")
    for run in "whole", "run":
        assert run_command_line(["export", run, f"{run}-export"]) == 0
    assert_same_weights("whole-export", "run-export")


def load_without_peft(folder, task="CausalLM"):
    import transformers

    with pytest.MonkeyPatch.context() as patch:
        for module in "models.auto.auto_factory", "integrations.peft":
            patch.setattr(f"transformers.{module}.is_peft_available", lambda: False)
        return getattr(transformers, f"AutoModelFor{task}").from_pretrained(folder)


@pytest.mark.parametrize(
    ("lora", "is_tied"),
    [
        ({"modules_to_save": ["ln_f"]}, True),
        ({"trainable_token_indices": [3, 4]}, True),
        ({"target_modules": ["c_attn", "lm_head"]}, False),
        ({"modules_to_save": ["lm_head"]}, False),
    ],
    ids=["plain", "tokens", "adapted-head", "trained-head"],
)
@pytest.mark.filterwarnings("ignore:.*(tie_word_embeddings|save_embedding_layers|fan_in_fan_out)")
def test_an_export_and_a_second_training_begin_with_the_trained_model(lora, is_tied):
    train(lora=lora, lr={"base": 1e-3})  # bfloat16 would round much of this away
    expected = hpctrain.load("run").float()(TOKENS).logits
    with pytest.raises(ValueError, match="model_type"):
        load_without_peft("run")
    assert run_command_line(["export", "run", "exported"]) == 0
    train(pretrained("CausalLM", "run"), out="second", lora=None, lr={"base": 1e-30})
    shutil.rmtree("run")
    shutil.rmtree("gpt")
    for folder in "exported", "second":
        model = load_without_peft(folder)
        torch.testing.assert_close(model(TOKENS).logits, expected, atol=1e-6, rtol=1e-5)
        assert model.config.tie_word_embeddings == is_tied
        assert (model.lm_head.weight is model.transformer.wte.weight) == is_tied


@pytest.mark.parametrize("lora", [None, {"r": 3}], ids=["whole", "lora"])
def test_a_second_training_changes_the_body_and_resumes(lora):
    train(BERT, LABELED, out="first")
    second = pretrained("SequenceClassification", "first")
    train(second, LABELED, out="still", lora=lora, lr={"base": 1e-30})
    for out, steps in ("whole", 4), ("run", 2), ("run", 4):
        train(second, LABELED, out=out, steps=steps, lora=lora)
    assert_same_weights("run", "whole")
    first, still, trained = (
        hpctrain.load(run)(TOKENS, output_hidden_states=True) for run in ("first", "still", "run")
    )
    torch.testing.assert_close(still.logits, first.logits)
    assert (trained.hidden_states[-1] - first.hidden_states[-1]).abs().max() > 0.01
    assert json.loads(Path("run/data_spec.json").read_text())["fields"]["model_classes"] == SPEAKERS


def test_a_run_that_began_with_a_frozen_adapter_keeps_it(monkeypatch):
    train(BERT, LABELED, out="first")
    second = pretrained("SequenceClassification", "first")
    with monkeypatch.context() as patch:
        patch.setattr("hpctrain.trainer.trainer_builder.merge_loaded_adapter", lambda *_: None)
        train(second, LABELED, lora=None)
    assert train(second, LABELED, steps=3, lora=None).step == 3
    assert hpctrain.load("run").peft_config


def test_a_pipeline_takes_a_run_whose_saved_config_names_the_base():
    import transformers

    train(BERT, LABELED)
    config = json.loads(Path("run/lora_base/config.json").read_text())
    for folder in "run", "run/pretrained":  # as up to 0.12.0
        entries = config | {"transformers_weights": "lora_base/model.safetensors"}
        Path(folder, "config.json").write_text(json.dumps(entries))
    Path("run").rename("moved")
    assert run_command_line(["export", "moved", "exported"]) == 0
    assert run_command_line(["export", "moved"]) == 0
    assert not Path("moved/config.json").exists()
    expected = hpctrain.load("moved")(TOKENS).logits.softmax(1).max().item()
    for folder in "moved", "exported":
        classify = transformers.pipeline("text-classification", folder, device="cpu")
        assert classify(" ".join(WORDS[1:9]))[0]["score"] == pytest.approx(expected, abs=1e-5)


@pytest.mark.parametrize("options", [[], ["--adapter"]], ids=["merged", "adapter"])
def test_an_export_to_a_folder_writes_nothing_into_the_run(options):
    def read_times():
        return {path: path.stat().st_mtime_ns for path in Path("run").rglob("*")}

    train()
    for path in Path("run").rglob("*"):
        os.utime(path, (0, 0))
    before = read_times()
    assert run_command_line(["export", "run", "exported", *options]) == 0
    assert read_times() == before


def test_an_adapter_that_cannot_be_merged_is_exported_on_request():
    train(lora={"alora_invocation_tokens": [2]})  # it acts only after this token
    with pytest.raises(UsageError, match="With --adapter"):
        export(Path("run"), "exported")
    assert run_command_line(["export", "run", "--adapter"]) != 0
    assert run_command_line(["export", "run", "exported", "--adapter"]) == 0


def test_a_quantized_base_is_refused_at_the_start(monkeypatch):
    monkeypatch.setattr("transformers.GPT2LMHeadModel.is_quantized", True, raising=False)
    with pytest.raises(ConfigError, match="is quantized"):
        train()


def test_a_cpu_without_bfloat16_computes_in_float32_and_a_run_moves_between_cpus(monkeypatch):
    reports = []
    for steps, has_bfloat16 in enumerate([False, True, False], 1):
        set_cpu(monkeypatch, has_bfloat16=has_bfloat16)
        assert train(steps=steps).step == steps
        reports.append(estimate_rank_memory(load_config("run/config.toml"), 1)[0])
    assert {p.dtype for p in hpctrain.load("run").parameters()} == {torch.float32}
    for file, dtype in ("lora_base/model", torch.bfloat16), ("model", torch.float32):
        tensors = safetensors.torch.load_file(f"run/{file}.safetensors")
        assert {tensor.dtype for tensor in tensors.values()} == {dtype}
    size = sum(p.nbytes for p in hpctrain.load("run").parameters())
    counted = [f"parameters {format_bytes(size)}" in report for report in reports]
    assert counted == [True, False, True]
    assert SavedModel.read(Path("run/model.safetensors")).probe.tolerance > 0.1
