"""Modes, checks and exported files of tiny Hugging Face models, however they are built."""

from __future__ import annotations

import copy
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn

import hpctrain
from hpctrain.analysis.evaluate_checkpoint import evaluate_checkpoint
from hpctrain.builders.models import build_module
from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import load_config, load_config_from_dict
from hpctrain.data.config import ArrayFiles, Text
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError
from hpctrain.models import CustomModel
from hpctrain.models.hugging_face import set_class_names
from hpctrain.models.pretrained import check_causality
from hpctrain.models.training_modes import describe_modes, switch_hf_models_to_training
from hpctrain.params.flat import FlatModel
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from tests.support.data_files import load as load_data
from tests.support.tiny_pretrained import save_tiny_model, save_tiny_resnet

pytestmark = pytest.mark.frameworks("transformers", "peft")

CHARACTERS = {"kind": "text", "train": "text.txt", "context": 8, "tokens": "char"}
TEXT = CHARACTERS | {"tokens": "tokenizer", "tokenizer": "gpt"}
PHOTOS = {"kind": "images", "train": "photos", "test": "photos", "side": 14, "workers": 0}
TOKENS = torch.arange(8)[None]
SPEC = Spec("language", (8,), "int64", 12)


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("files")
    save_tiny_model(folder / "gpt")
    save_tiny_resnet(folder / "resnet")
    (folder / "text.txt").write_text("the king and the queen\n" * 40)
    for n, pixels in enumerate(np.random.default_rng(0).integers(0, 256, (8, 32, 48, 3), np.uint8)):
        file = folder / "photos" / ("cat", "dog")[n % 2] / f"{n}.png"
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(file)
    return folder


@pytest.fixture(autouse=True)
def folder(files, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(files, tmp_path / "work"))
    monkeypatch.delenv("HPCTRAIN_DATA", raising=False)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)


def gpt(spec=None):
    import transformers

    return transformers.AutoModelForCausalLM.from_pretrained("gpt")


def from_scratch(spec):
    import transformers

    config = transformers.AutoConfig.from_pretrained("gpt")
    return transformers.AutoModelForCausalLM.from_config(config)


def lora_config():
    import peft

    return peft.LoraConfig(task_type="CAUSAL_LM", lora_dropout=0.1, fan_in_fan_out=True)


def lora(spec=None):
    import peft

    return peft.get_peft_model(gpt(), lora_config())


def added_adapter(spec):
    model = gpt()
    model.add_adapter(lora_config(), "named")
    return model


def unfrozen_norm(spec):
    model = lora()
    model.transformer.ln_f.requires_grad_(True)
    return model


def saved_norm(spec):
    import peft

    config = lora_config()
    config.modules_to_save = ["ln_f"]
    return peft.get_peft_model(gpt(), config)


def two_adapters(spec):
    model = lora()
    model.add_adapter("second", lora_config())
    return model


def resnet(spec=None, num_labels=2):
    import transformers

    return transformers.AutoModelForImageClassification.from_pretrained(
        "resnet", num_labels=num_labels, ignore_mismatched_sizes=True
    )


def old_head(spec):
    return resnet(num_labels=5)


def frozen_body(spec=None):
    model = resnet()
    model.resnet.requires_grad_(False)
    return model


def wrapped_resnet(spec):
    return nn.Sequential(resnet())


def fixed_statistics(spec):
    return nn.Sequential(resnet().eval())


def wrapped_gpt(spec):
    return nn.Sequential(gpt())


class ChunkedEmbeddings(nn.Module):
    def __init__(self, spec):
        super().__init__()
        self.embedding = nn.Embedding(spec.n_outputs, 8)
        self.body = gpt().transformer
        self.body.wte.requires_grad_(False)
        self.head = nn.Linear(8, spec.n_outputs)

    def forward(self, tokens):
        chunks = self.embedding(tokens).split(8, dim=1)
        return self.head(torch.cat([self.body(inputs_embeds=chunk)[0] for chunk in chunks], dim=1))


def chosen_modes(spec):
    model = gpt().train()
    model.transformer.eval()
    return model


def gpu_only(spec):
    def refuse(*_):
        raise ValueError("Pointer argument cannot be accessed from Triton (cpu tensor?)")

    model = chosen_modes(spec)
    model.lm_head.register_forward_pre_hook(refuse)
    return model


def own_architecture(spec, table):
    import transformers

    class Bigram(transformers.PreTrainedModel):
        config_class = transformers.GPT2Config

        def __init__(self, config):
            super().__init__(config)
            self.add_module(table, nn.Embedding(12, 12))
            self.post_init()

        def forward(self, tokens):
            return self.get_submodule(table)(tokens)

    Bigram(transformers.GPT2Config()).save_pretrained("bigram")
    return Bigram.from_pretrained("bigram")


def on_one_rank(body):
    try:
        return run_threads(1, lambda comm: body(ProcessGroupInfo(comm)))[0]
    except RankError as error:
        raise error.__cause__ from None


def train(model, data, out="run", steps=2, **keys):
    config = {
        "data": data,
        "model": {"kind": f"{__name__}:{model.__name__}"},
        "optimizer": {"kind": "adamw"},
        "lr": {"base": 0.05},
        "batch": {"batch_global": 4},
        "evaluate": {"keep_best": "loss"},
        "train": {"steps": steps, **keys},
    }
    options = TrainCommandOptions(out=Path(out), resume="auto")
    return on_one_rank(lambda world: run_training(world, load_config_from_dict(config), options))


def begin_as_release_0_6(model, data):
    """Train a step without the modes, checks and files that later releases add."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            "hpctrain.trainer.trainer_builder.build_module",
            lambda config, spec, is_new_run: build_module(config, spec, is_new_run=False),
        )
        patch.setattr("hpctrain.trainer.trainer.modes_state_dict", lambda flat: {})
        patch.setattr("hpctrain.trainer.trainer_builder.check_tokenizer_is_named", lambda *_: None)
        train(model, data, steps=1)
    for file in Path("run").rglob("preprocessor_config.json"):
        file.unlink()


def modes_in_training(module):
    switch_hf_models_to_training(module)
    FlatModel(module.float()).train()
    return describe_modes(module).removesuffix(" do not train (eval mode)")


@pytest.mark.parametrize("wrap", [lambda model: model, nn.Sequential], ids=["alone", "wrapped"])
def test_a_loaded_model_trains_except_for_frozen_batch_norm(wrap):
    new_head = resnet()
    new_head.classifier = nn.Sequential(nn.Flatten(), nn.Dropout(), nn.Linear(4, 2))
    for model in gpt(), lora(), added_adapter(None), resnet(), new_head:
        assert modes_in_training(wrap(model)) == ""
    assert modes_in_training(wrap(frozen_body())) == "3 of 3 normalization layers"


@pytest.mark.parametrize("root_mode", [True, False])
def test_a_frozen_teacher_stays_in_eval_mode(root_mode):
    pair = nn.ModuleList([gpt(), gpt().requires_grad_(False)])
    pair.training = root_mode
    assert modes_in_training(pair) == "7 of 14 dropout layers"
    assert not any(part.training for part in pair[1].modules())


def test_train_and_eval_modes_set_by_the_user_are_kept():
    checked = build_module(
        CustomModel(kind=f"{__name__}:chosen_modes"), Spec("language", (8,), "int64", 12)
    )
    assert modes_in_training(checked) == "7 of 7 dropout layers"
    assert modes_in_training(frozen_body().train()) == ""
    partly = resnet()
    partly.resnet.encoder.train()
    assert modes_in_training(nn.Sequential(partly)) == "1 of 3 normalization layers"
    partly = gpt()
    partly.transformer.drop.train()
    assert modes_in_training(nn.Sequential(partly)) == "6 of 7 dropout layers"


@pytest.mark.parametrize(
    ("model", "is_old", "updates"),
    [
        (wrapped_resnet, False, 3),
        (frozen_body, False, 0),
        (frozen_body, True, 3),
        (fixed_statistics, False, 0),
        (fixed_statistics, True, 0),
    ],
)
def test_a_resumed_run_keeps_and_reports_its_layers_train_and_eval_modes(
    model, is_old, updates, capfd
):
    if is_old:
        begin_as_release_0_6(model, PHOTOS)
    train(model, PHOTOS, steps=2)
    train(model, PHOTOS, steps=3)
    buffers = hpctrain.load("run").named_buffers()
    assert {int(count) for name, count in buffers if "num_batches" in name} == {updates}
    line = "modes     3 of 3 normalization layers do not train"
    assert (line in "".join(capfd.readouterr())) == (updates == 0)
    assert Path("run/preprocessor_config.json").exists() == (model is frozen_body)


@pytest.mark.parametrize("model", [lora, wrapped_gpt, chosen_modes])
def test_a_pretrained_model_from_a_user_function_is_checked_against_the_data(model):
    with pytest.raises(ConfigError, match='write tokenizer = "gpt"'):
        train(model, CHARACTERS)
    with pytest.raises(ConfigError, match="set data.context = 8 or less"):
        train(model, TEXT | {"context": 9})


def test_a_module_that_converts_the_inputs_trains_with_warnings(monkeypatch):
    warnings = []
    monkeypatch.setattr("hpctrain.models.pretrained.warn_user", warnings.append)
    Path("text.txt").write_text("the quick brown fox jumps over the lazy dog\n" * 40)
    assert train(ChunkedEmbeddings, CHARACTERS | {"context": 16}).complete
    for problem in "different tokens", "takes at most 8", "write tokenizer":
        assert sum(problem in text for text in warnings) == 1


def test_a_model_that_runs_only_on_a_gpu_passes_the_checks_with_a_warning(capsys):
    model = build_module(CustomModel(kind=f"{__name__}:gpu_only"), SPEC)
    check_causality(model, Text(**TEXT), SPEC)
    assert "was not tested for causality" in capsys.readouterr().err
    assert modes_in_training(model) == "7 of 7 dropout layers"


@pytest.mark.parametrize("table", ["embed_tokens", "unknown_to_transformers"])
def test_a_loaded_model_of_the_users_own_class_passes_the_checks(table):
    config = CustomModel(kind=f"{__name__}:own_architecture", args={"table": table})
    model = build_module(config, SPEC)
    check_causality(model, Text(**TEXT), SPEC)
    assert model.training


def test_random_weights_and_token_ids_need_no_tokenizer():
    assert train(from_scratch, CHARACTERS).complete
    np.save("ids.npy", np.arange(200, dtype=np.uint16) % 12)
    ids = CHARACTERS | {"train": "ids.npy", "tokens": "uint16", "vocabulary_size": 12}
    assert train(gpt, ids, out="ids").complete


def test_a_run_that_began_without_a_tokenizer_is_not_refused():
    begin_as_release_0_6(lora, CHARACTERS)
    loss = train(lora, CHARACTERS).results["loss"]
    loaded = load_config("run/config.toml")
    evaluated = on_one_rank(lambda world: evaluate_checkpoint(loaded, world, Path("run")))
    assert evaluated.results["loss"] == pytest.approx(loss)


@pytest.mark.parametrize("model", [lora, added_adapter])
def test_peft_loads_the_trained_adapter(model):
    import peft
    import transformers

    train(model, TEXT)
    train(model, TEXT, out="resumed", steps=1, recompute=True)
    train(model, TEXT, out="resumed", recompute=True)
    for folder in "exported", "best":
        assert run_command_line(["export", "run", folder, "--adapter"]) == 0
    hpctrain.load("run", weights="best").save_pretrained("best")
    trained = hpctrain.load("run")(TOKENS).logits
    assert not torch.allclose(trained, gpt().float()(TOKENS).logits, atol=1e-4)
    for folder in "run", "resumed", "exported", "best":
        loaded = peft.AutoPeftModelForCausalLM.from_pretrained(folder, dtype="float32")
        torch.testing.assert_close(loaded(TOKENS).logits, trained)
    assert run_command_line(["export", "run", "gpt"]) == 2  # it is the base
    assert run_command_line(["export", "run", "exported"]) == 2  # its adapter would be added
    assert run_command_line(["export", "run", "exported", "--adapter"]) == 0
    for _ in range(2):
        assert run_command_line(["export", "run", "merged"]) == 0
    merged = transformers.AutoModelForCausalLM.from_pretrained("merged")
    torch.testing.assert_close(merged(TOKENS).logits, trained)
    assert run_command_line(["export", "run", "merged", "--adapter"]) == 2
    hpctrain.load("run", weights="best").save_pretrained("own")
    for options in [], ["--adapter"]:
        assert run_command_line(["export", "run", "own", *options]) == 2  # the user's adapter


def test_several_adapters_get_a_warning_with_the_remedy(monkeypatch):
    warnings = []
    monkeypatch.setattr("hpctrain.runs.hf_model_files.warn_user", warnings.append)
    assert train(two_adapters, TEXT).complete
    assert "hpctrain.load(RUN).save_pretrained(FOLDER)" in warnings[0]
    assert not list(Path("run").rglob("adapter*"))


@pytest.mark.parametrize("model", [added_adapter, saved_norm, unfrozen_norm])
def test_no_adapter_is_written_that_lacks_trained_parameters(model, monkeypatch):
    warnings = []
    monkeypatch.setattr("hpctrain.runs.hf_model_files.warn_user", warnings.append)
    train(model, TEXT)
    assert len(warnings) == (model is unfrozen_norm)
    assert all("lack 2 trained" in text and "ln_f.weight" in text for text in warnings)
    assert any(Path("run").rglob("adapter*")) == (model is not unfrozen_norm)


def test_a_lora_run_does_not_overwrite_an_unrelated_config_json():
    train(lora, TEXT, steps=1)
    Path("run/config.json").write_text("{}")
    assert train(lora, TEXT).complete
    assert Path("run/config.json").read_text() == "{}"


@pytest.mark.parametrize(
    ("own", "expected", "warns"),
    [
        ("LABEL_0 LABEL_1", "cat dog", False),
        ("cat dog", "cat dog", False),
        ("of a replaced head", "cat dog", False),
        ("Katze Hund", "Katze Hund", True),
        ("dog cat", "cat dog", True),
    ],
)
def test_a_model_keeps_its_own_class_names_unless_they_are_wrong(own, expected, warns):
    model = resnet()
    model.config.id2label = dict(enumerate(own.split()))
    assert bool(set_class_names(model, ["cat", "dog"])) == warns
    assert model.config.id2label == dict(enumerate(expected.split()))


def test_a_transformers_pipeline_has_the_classes_and_preprocessing_of_the_run():
    import transformers

    train(resnet, PHOTOS | {"mean": [0.1, 0.5, 0.9], "std": [0.2, 0.3, 0.4]})
    for folder in "exported", "best":
        assert run_command_line(["export", "run", folder]) == 0
    hpctrain.load("run", weights="best").save_pretrained("best")
    inputs, _ = load_data(load_config("run/config.toml").run.data).test.batch(np.arange(1), 0)
    cat, dog = hpctrain.load("run")(inputs).logits[0].softmax(0).tolist()
    for folder in "run", "exported", "best":
        classify = transformers.pipeline("image-classification", folder, device="cpu")
        with Image.open("photos/cat/0.png") as photo:
            torch.testing.assert_close(classify.preprocess(photo)["pixel_values"], inputs)
            scores = {row["label"]: row["score"] for row in classify(photo)}
        assert scores == pytest.approx({"cat": cat, "dog": dog}, abs=1e-5)


def test_a_head_of_the_wrong_size_is_refused_with_the_arguments_to_replace_it():
    with pytest.raises(ConfigError, match="num_labels = 2 and ignore_mismatched_sizes = true"):
        train(old_head, PHOTOS)


def eval_on_a_part(spec):
    model = resnet()
    model.resnet.embedder.train(False)
    return model


def copied_body(spec):
    return nn.Sequential(copy.deepcopy(resnet().eval().resnet))


def eval_taken_back(spec):
    return nn.Sequential(resnet().eval().train())


def eval_on_the_root(spec):
    return eval_on_a_part(spec).eval()


@pytest.mark.parametrize(
    ("model", "n_fixed"),
    [(eval_on_a_part, 1), (copied_body, 3), (eval_taken_back, 0), (eval_on_the_root, 1)],
)
def test_eval_mode_is_kept_only_if_the_user_set_it_on_a_submodule(model, n_fixed, capsys):
    original = nn.Module.train
    module = build_module(CustomModel(kind=f"{__name__}:{model.__name__}"), SPEC)
    assert nn.Module.train is original
    FlatModel(module).train()
    layers = [part for part in module.modules() if isinstance(part, nn.BatchNorm2d)]
    assert sum(not layer.training for layer in layers) == n_fixed
    assert ("is undone" in capsys.readouterr().err) == (model is eval_on_the_root)


def test_a_run_of_release_0_7_keeps_updating_batchnorm_statistics():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("hpctrain.models.training_modes.count_eval_calls", lambda module: 0)
        train(fixed_statistics, PHOTOS, steps=1)
    train(fixed_statistics, PHOTOS, steps=2)
    buffers = hpctrain.load("run").named_buffers()
    assert {int(count) for name, count in buffers if "num_batches" in name} == {2}


def save_other(family, **keys):
    import transformers

    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "vocab_size": 16}
    config = transformers.AutoConfig.for_model(family, max_position_embeddings=8, **sizes | keys)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        transformers.AutoModelForCausalLM.from_config(config).save_pretrained("other")


def other(spec):
    import transformers

    return transformers.AutoModelForCausalLM.from_pretrained("other")


@pytest.mark.parametrize(
    ("family", "keys"),
    [
        ("llama", {}),
        ("xglm", {}),
        ("llama", {"rope_scaling": {"rope_type": "dynamic", "factor": 2.0}}),
    ],
)
def test_computed_position_encodings_allow_a_longer_context(family, keys, capsys):
    save_other(family, **keys)
    model = build_module(
        CustomModel(kind=f"{__name__}:other"), Spec("language", (12,), "int64", 12)
    )
    assert model(torch.arange(12)[None]).logits.shape == (1, 12, 16)
    assert ("extend its context" in capsys.readouterr().err) == (not keys)


@pytest.mark.parametrize("family", ["opt", "gptj"])
def test_learned_position_embeddings_limit_the_context(family):
    save_other(family)
    with pytest.raises(ConfigError, match="takes at most 8"):
        train(other, TEXT | {"context": 9})


@pytest.mark.parametrize(("tokens", "size"), [("byte", 258), ("char", 16)])
def test_only_a_subword_model_is_refused_for_byte_or_character_tokens(tokens, size, monkeypatch):
    warnings = []
    monkeypatch.setattr("hpctrain.models.pretrained.warn_user", warnings.append)
    data = CHARACTERS | {"tokens": tokens}
    save_other("gpt2", vocab_size=size)
    assert train(other, data).complete
    assert f"has {size} embeddings" in warnings[0]
    save_other("gpt2", vocab_size=1000)
    with pytest.raises(ConfigError, match="write tokenizer"):
        train(other, data, out="subwords")


def test_a_bidirectional_model_is_refused_only_for_next_token_prediction(capsys):
    save_other("bert", initializer_range=0.2)
    check_causality(other(SPEC), ArrayFiles(inputs="noisy.npy", targets="clean.npy"), SPEC)
    assert "if your targets are not the next tokens" in capsys.readouterr().err
    with pytest.raises(ConfigError, match="no causal language model"):
        train(other, TEXT)
