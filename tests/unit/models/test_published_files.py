"""The run folder and its export hold what `save_pretrained` would, and load in every way."""

from __future__ import annotations

import errno
import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import hpctrain
from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import load_config_from_dict
from hpctrain.errors import WriteError
from hpctrain.models.hugging_face import set_class_names
from hpctrain.models.warm_start import load_initial_weights
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from tests.support.text_tables import make_config, save_models_and_table

pytestmark = [pytest.mark.frameworks("transformers"), pytest.mark.slow]

SIZES = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
WORDS = SIZES | {"vocab_size": 16, "intermediate_size": 8}
PIXELS = SIZES | {"image_size": 8, "patch_size": 4}
DECODER = WORDS | {"num_key_value_heads": 2}
MODELS = {
    "bert": ("SequenceClassification", WORDS),
    "gpt2": ("CausalLM", SIZES | {"vocab_size": 16}),
    "llama": ("CausalLM", DECODER | {"tie_word_embeddings": True}),
    # With more than ten experts, their order is not the alphabetical one.
    "mixtral": ("CausalLM", DECODER | {"num_local_experts": 12}),
    "t5": ("Seq2SeqLM", {"vocab_size": 16, "d_model": 8, "d_ff": 8, "num_layers": 1, "d_kv": 2}),
    "vit": ("ImageClassification", PIXELS | {"intermediate_size": 8}),
    "dinov2": ("ImageClassification", PIXELS | {"use_swiglu_ffn": True}),
    "resnet": ("ImageClassification", {"embedding_size": 4, "hidden_sizes": [4], "depths": [1]}),
    "clip_text_model": ("", WORDS),
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)


def auto_class(family):
    import transformers

    head = MODELS[family][0]
    return getattr(transformers, f"AutoModelFor{head}" if head else "AutoModel")


def save_base(family):
    import transformers

    config = transformers.AutoConfig.for_model(family, **MODELS[family][1])
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        auto_class(family).from_config(config).save_pretrained("base")


def save_tokenizer(n_words=11):
    import transformers

    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *(f"w{n}" for n in range(n_words))]
    vocabulary = {word: index for index, word in enumerate(words)}
    transformers.BertTokenizer(vocab=vocabulary).save_pretrained("base")


def network(spec, family, n_embeddings=0):
    """Load the base model, with a loss that changes every weight and needs no inputs."""
    model = auto_class(family).from_pretrained("base")
    if n_embeddings:
        model.resize_token_embeddings(n_embeddings, mean_resizing=False)
    model.per_sample_loss = lambda inputs, targets: sum(
        (weight - 1).square().sum() for weight in model.parameters()
    ).expand(len(inputs))
    return model


def pairs():
    return torch.utils.data.TensorDataset(torch.ones(20, 4).long(), torch.arange(20) % 2)


def train(family, steps=1, data=None, **args):
    config = {
        "data": data or {"kind": f"{__name__}:pairs"},
        "model": {"kind": f"{__name__}:network", "args": {"family": family, **args}},
        "lr": {"base": 0.05},
        "batch": {"batch_global": 4},
        "evaluate": {"keep_best": "loss"},
        "train": {"steps": steps},
    }
    run(config)


def run(config):
    loaded = load_config_from_dict(config)
    options = TrainCommandOptions(out=Path("run"), resume="auto")
    try:
        run_threads(1, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))
    except RankError as error:
        raise error.__cause__ from None


def assert_same(actual, expected):
    assert actual.keys() == expected.keys()
    torch.testing.assert_close(dict(actual), dict(expected), rtol=0, atol=0)


@pytest.mark.parametrize("family", MODELS)
def test_the_files_are_those_of_save_pretrained_and_load_in_every_way(family):
    save_base(family)
    train(family)
    trained = hpctrain.load("run")
    trained.save_pretrained("expected")
    expected = load_file("expected/model.safetensors")

    shutil.move("base", "moved")
    for arguments in ["exported"], ["best", "--best"], ["named/model.safetensors"]:
        assert run_command_line(["export", "run", *arguments]) == 0
    shutil.move("moved", "base")
    for folder in "exported", "best":
        assert_same(load_file(f"{folder}/model.safetensors"), expected)
    for file in Path("expected").glob("*.json"):
        entries = json.loads(Path("exported", file.name).read_text())
        entries.pop("tokenizer_class", None)  # it marks the missing tokenizer
        assert entries == json.loads(file.read_text())

    for folder in "run", "named":
        config = json.loads(Path(folder, "config.json").read_text())
        weights = load_file(Path(folder, config.get("transformers_weights", "model.safetensors")))
        assert_same({name: weights[name] for name in expected}, expected)
        network(None, family).load_state_dict(load_file(f"{folder}/model.safetensors"))
    for folder in "run", "named", "exported":
        assert_same(auto_class(family).from_pretrained(folder).state_dict(), trained.state_dict())
    for file in *Path("run").glob("*.safetensors"), Path("exported/model.safetensors"):
        started = network(None, family)
        assert ";" not in load_initial_weights(started, file)  # nothing is new or unused
        assert_same(started.state_dict(), trained.state_dict())

    Path("run/pretrained/published_names.json").unlink()  # as in a run of 0.11.0
    assert run_command_line(["export", "run", "stored"]) == 0
    assert_same(load_file("stored/model.safetensors"), expected)


@pytest.mark.parametrize(
    ("n_words", "n_embeddings", "is_saved"),
    [(11, 0, True), (9, 0, True), (11, 18, False), (13, 18, True), (13, 0, False), (0, 0, False)],
)
def test_the_base_models_tokenizer_is_saved_if_it_fits(n_words, n_embeddings, is_saved, capfd):
    import transformers

    save_base("bert")
    if n_words:
        save_tokenizer(n_words)
    train("bert", n_embeddings=n_embeddings)
    assert Path("run/tokenizer_config.json").exists() == is_saved
    assert ("no tokenizer that fits" in "".join(capfd.readouterr())) != is_saved
    if not is_saved:
        with pytest.raises(ValueError, match="tokenizer"):
            transformers.pipeline("text-classification", "run", device="cpu")
        save_tokenizer()
        transformers.AutoTokenizer.from_pretrained("base").save_pretrained("run")
    assert transformers.AutoTokenizer.from_pretrained("run")("w1")["input_ids"] == [2, 6, 3]


def test_a_text_tables_tokenizer_is_saved_with_its_new_pad_token():
    import transformers

    save_models_and_table(Path())
    run(make_config("gpt", "SequenceClassification", inputs="line", targets="speaker"))
    assert run_command_line(["export", "run", "exported"]) == 0
    classify = transformers.pipeline("text-classification", "exported", device="cpu")
    assert classify.tokenizer.pad_token_id == classify.model.config.pad_token_id == 2
    assert classify.model.config.id2label == {0: "fool", 1: "king", 2: "queen"}


def test_the_base_models_image_processor_is_saved():
    import transformers

    save_base("vit")
    transformers.ViTImageProcessor(image_mean=[0.1, 0.2, 0.3]).save_pretrained("base")
    train("vit")
    saved = json.loads(Path("run/preprocessor_config.json").read_text())
    assert saved["image_mean"] == [0.1, 0.2, 0.3]


class Messages(torch.utils.data.Dataset):
    classes = ("ham", "spam")

    def __len__(self):
        return 20

    def __getitem__(self, row):
        return {"input_ids": torch.ones(4).long(), "labels": row % 2}


@pytest.mark.parametrize("task", [{}, {"task": "own"}])
def test_class_names_reach_the_config_from_named_fields(task):
    save_base("bert")
    fields = {"inputs": "input_ids", "targets": "labels"}
    train("bert", data={"kind": f"{__name__}:Messages"} | fields | task)
    assert json.loads(Path("run/config.json").read_text())["id2label"] == {"0": "ham", "1": "spam"}


def test_class_names_do_not_change_the_size_of_the_head():
    save_base("bert")
    model = auto_class("bert").from_pretrained("base")
    set_class_names(model, ["ham", "spam", "eggs"])
    assert model.config.num_labels == 2


def fill_disk(*arguments):
    raise OSError(errno.ENOSPC, "No space left on device")


def test_a_run_does_not_start_if_its_files_cannot_be_written(monkeypatch):
    save_base("bert")
    monkeypatch.setattr("hpctrain.runs.hf_model_files.write_atomic", fill_disk)
    with pytest.raises(WriteError, match=r"from_pretrained could not be saved: No space left"):
        train("bert")


@pytest.mark.parametrize("writer", ["write_atomic", "write_model_safetensors"])
def test_a_folder_whose_writing_failed_does_not_load_as_another_model(writer, monkeypatch):
    save_base("bert")
    save_tokenizer()
    train("bert")
    with monkeypatch.context() as patch:
        patch.setattr(f"hpctrain.runs.hf_model_files.{writer}", fill_disk)
        train("bert", steps=2)
    with pytest.raises((OSError, ValueError)):
        auto_class("bert").from_pretrained("run")
    assert run_command_line(["export", "run"]) == 0
    loaded = auto_class("bert").from_pretrained("run")
    assert_same(loaded.state_dict(), hpctrain.load("run").state_dict())
