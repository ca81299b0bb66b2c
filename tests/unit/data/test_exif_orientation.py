"""Photos are read upright, except in a run that began without doing so."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from PIL import ExifTags, Image

from hpctrain.analysis.predict.inputs import _read_images
from hpctrain.analysis.predict.trained_model import load_trained_model
from hpctrain.config.loader import load_config, load_config_from_dict
from hpctrain.data.sources.image_folder import make_image_batch_reader
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads

UPRIGHT = Image.fromarray(np.arange(16 * 8, dtype=np.uint8).reshape(16, 8)).convert("RGB")


def save_sideways(path):
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    path.parent.mkdir(parents=True, exist_ok=True)
    options = {"quality": 100} if path.suffix == ".jpg" else {}
    UPRIGHT.transpose(Image.Transpose.ROTATE_90).save(path, exif=exif, **options)


def read(path):
    images, damaged = make_image_batch_reader(8, "none", 0)(([str(path)], False), [0], 0)
    assert not damaged
    return images.float()


@pytest.mark.parametrize("name", ["photo.jpg", "photo.png", "photo.tif"])
def test_a_sideways_photo_is_read_upright(tmp_path, name):
    UPRIGHT.save(tmp_path / "upright.png")
    save_sideways(tmp_path / name)
    assert (read(tmp_path / name) - read(tmp_path / "upright.png")).abs().max() <= 1


def test_a_photo_with_damaged_exif_data_is_read_as_stored(tmp_path):
    UPRIGHT.save(tmp_path / "upright.png")
    UPRIGHT.save(tmp_path / "damaged.png", exif=b"no EXIF data")
    assert torch.equal(read(tmp_path / "damaged.png"), read(tmp_path / "upright.png"))


@pytest.mark.slow
def test_an_older_run_keeps_ignoring_exif_in_training_and_prediction(tmp_path):
    photos = tmp_path / "photos"
    for number in range(20):
        save_sideways(photos / str(number % 2) / f"{number}.png")

    def train(name, steps, **keys):
        tree = {
            "data": {"kind": "images", "train": str(photos), "side": 8, "workers": 0, **keys},
            "model": {"kind": "mlp", "widths": [8]},  # a logistic model ignores the pixel order
            "lr": {"base": 0.05},
            "batch": {"batch_global": 4},
            "train": {"steps": steps},
        }
        loaded = load_config_from_dict(tree)
        options = TrainCommandOptions(out=tmp_path / name, resume="auto")
        (result,) = run_threads(1, lambda c: run_training(ProcessGroupInfo(c), loaded, options))
        return result.results

    def read_for_prediction(name):
        run = load_config(tmp_path / name / "config.toml").run
        model = load_trained_model(tmp_path / name, run, "last")
        return next(_read_images(model.run.data, photos, 1)).inputs

    sideways = train("sideways", 3, exif_orientation=False)
    train("new", 1)
    assert train("new", 3) != sideways
    train("old", 1, exif_orientation=False)
    config = tmp_path / "old" / "config.toml"
    config.write_text(config.read_text().replace("exif_orientation = false", ""))
    assert torch.equal(read_for_prediction("old"), read_for_prediction("sideways"))
    assert not torch.equal(read_for_prediction("old"), read_for_prediction("new"))
    train("old", 2)
    assert train("old", 3) == sideways
