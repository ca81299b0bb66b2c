"""A pretrained image model gets its own normalization and size, and a stored run keeps its own."""

import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import hpctrain
from hpctrain.config.loader import load_config, load_config_from_dict
from hpctrain.errors import DataError
from hpctrain.models import image_preprocessing
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from tests.support.data_files import write_cifar

pytestmark = [pytest.mark.frameworks("transformers"), pytest.mark.slow]

AUTO = "transformers:AutoModelForImageClassification.from_pretrained"
PROCESSOR = Path("vit/preprocessor_config.json")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    import transformers

    monkeypatch.chdir(tmp_path)
    sizes = {"hidden_size": 8, "num_attention_heads": 2, "intermediate_size": 8}
    config = transformers.ViTConfig(image_size=14, patch_size=7, num_hidden_layers=1, **sizes)
    transformers.ViTForImageClassification(config).save_pretrained("vit")
    write_processor(0.5)
    rng = np.random.default_rng(0)
    for number in range(12):
        file = Path("photos", "ab"[number % 2], f"{number}.png")
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(rng.integers(0, 256, (16, 16, 3), np.uint8)).save(file)


def write_processor(value):
    statistics = {"image_mean": [value] * 3, "image_std": [value] * 3}
    content = {"image_processor_type": "ViTImageProcessor", "size": 14, **statistics}
    PROCESSOR.write_text(json.dumps(content))


def named_in_code(spec):
    import transformers

    return transformers.AutoModelForImageClassification.from_pretrained("vit")


def run(out, data, steps=2, model=None):
    tree = {
        "data": data,
        "model": model or {"kind": AUTO, "args": {"pretrained_model_name_or_path": "vit"}},
        "lr": {"base": 0.1, "schedule": "constant"},
        "batch": {"batch_global": 4},
        "train": {"steps": steps},
        "record": {"progress": "none"},
    }
    loaded = load_config_from_dict(tree)
    options = TrainCommandOptions(out=Path(out), resume="auto")
    run_threads(1, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))


def train(out, steps=2, model=None, **data):
    run(out, {"kind": "images", "train": "photos", "workers": 0, **data}, steps, model)
    saved = load_config(f"{out}/config.toml").run.data
    return saved.mean, saved.std, saved.side


def read_model(run):
    return Path(run, "model.safetensors").read_bytes()


def test_a_run_takes_the_values_of_the_processor_and_keeps_them():
    import transformers

    own = ([0.5] * 3, [0.5] * 3, 14)
    assert train("given", steps=4, mean=own[0], std=own[1], side=14) == own
    assert train("function", model={"kind": f"{__name__}:named_in_code"}) == own
    assert train("run") == own
    write_processor(0.25)
    assert train("run") == own, "the complete run is recognized"
    assert train("run", steps=4) == own
    assert read_model("run") == read_model("given")
    (row,) = hpctrain.predict("run", "photos/a/0.png")
    best = transformers.pipeline("image-classification", "run")("photos/a/0.png")[0]
    assert (best["label"], best["score"]) == (row["class"], pytest.approx(row["probability"]))


def test_the_processor_of_a_run_on_cifar_has_the_size_and_normalization_of_training():
    import transformers

    write_cifar(Path())
    sizes = {"embedding_size": 4, "hidden_sizes": [4], "depths": [1], "num_labels": 10}
    resnet = transformers.ResNetForImageClassification(transformers.ResNetConfig(**sizes))
    resnet.save_pretrained("vit")
    files = {"root": ".", "train_files": 2, "records_per_file": 7}
    run("run", {"kind": "cifar-binary", "mean": [0.1] * 3, "std": [0.2] * 3} | files)
    processor = transformers.AutoImageProcessor.from_pretrained("run")
    expected = {"mean": [0.1] * 3, "std": [0.2] * 3, "side": 32}
    assert image_preprocessing._measure(processor, 3) == expected


def test_the_users_values_win():
    assert train("run", mean=[0.1] * 3, std=[0.2] * 3) == ([0.1] * 3, [0.2] * 3, 14)


def test_a_run_with_the_default_normalization_keeps_it():
    PROCESSOR.unlink()
    train("whole", steps=4, side=14)
    train("run", side=14)
    write_processor(0.5)
    assert train("run", steps=4, side=14) == ([], [], 14)
    assert read_model("run") == read_model("whole")


def test_a_damaged_processor_is_refused():
    PROCESSOR.write_text("{")
    with pytest.raises(RankError, match="image processor.*") as caught:
        train("run")
    assert isinstance(caught.value.__cause__, DataError)


def test_a_run_with_its_own_normalization_needs_no_processor():
    import transformers

    sizes = {"hidden_size": 8, "num_attention_heads": 2, "intermediate_size": 8}
    config = transformers.ViTConfig(patch_size=112, num_hidden_layers=1, **sizes)
    transformers.ViTForImageClassification(config).save_pretrained("vit")
    PROCESSOR.write_text("{")
    assert train("run", mean=[0.1] * 3, std=[0.2] * 3) == ([0.1] * 3, [0.2] * 3, 224)


@pytest.mark.parametrize(
    ("keys", "mean", "std"),
    [
        ({"image_mean": [0.485, 0.456, 0.406], "image_std": [0.229, 0.224, 0.225]}, 0.485, 0.229),
        ({"do_normalize": False}, 0, 1),
        ({"do_normalize": False, "do_rescale": False}, 0, 0.00392157),
        ({"rescale_factor": 2 / 255}, 0.25, 0.25),
    ],
)
def test_every_step_of_a_processor_counts(keys, mean, std):
    import transformers

    processor = transformers.AutoImageProcessor.from_pretrained("vit", **keys)
    found = image_preprocessing._measure(processor, 3)
    assert (found["mean"][0], found["std"][0]) == (mean, std)
