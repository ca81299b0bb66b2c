"""Tests the image-folder dataset, with and without data workers."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file

from hpctrain.analysis.evaluate_checkpoint import evaluate_checkpoint
from hpctrain.builders.data import load_datasets
from hpctrain.config.loader import load_config as read_file
from hpctrain.config.loader import load_config_from_dict
from hpctrain.data import ImageFolder
from hpctrain.data.sources import image_folder
from hpctrain.errors import DataError
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.startup_banner import describe_learning_task
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from tests.support import data_files
from tests.support.recorded import losses

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Red cats and blue dogs, of several sizes and formats."""
    root = tmp_path_factory.mktemp("images")
    for name, colour in (("cat", (250, 10, 10)), ("dog", (10, 10, 250))):
        (root / "train" / name).mkdir(parents=True)
        for number in range(12):
            ending = (".png", ".JPG", ".gif")[number % 3]
            image = Image.new("RGB", (30 + number, 40), colour)
            image.save(root / "train" / name / f"{number}{ending}")
    (root / "train" / "cat" / "notes.txt").write_text("no image")
    return root


def load(folder, **keys):
    return data_files.load(ImageFolder(train="train", root=str(folder), side=8, **keys), 3)


@pytest.mark.parametrize("augment", ["none", "crop-flip"])
def test_batches_are_the_same_with_and_without_workers(augment, folder):
    alone, shared = (load(folder, augment=augment, workers=n) for n in (0, 2))
    try:
        assert (len(alone.train), len(alone.test), alone.spec.n_outputs) == (22, 2, 2)
        rows = np.arange(22)
        for epoch in (0, 1):
            images, labels = alone.train.batch(rows, epoch)
            again, same = shared.train.batch(rows, epoch)
            assert torch.equal(images, again)
            assert torch.equal(labels, same)
        red = images[:, 0].mean((1, 2)) > images[:, 2].mean((1, 2))
        assert torch.equal(red, labels == 0)
        assert images.shape == (22, 3, 8, 8)
    finally:
        shared.close()


def test_workers_do_not_receive_the_whole_file_list(folder, monkeypatch):
    """A list of a million files would take 170 MB in each worker."""
    calls = []
    monkeypatch.setattr(image_folder, "DataWorkerPool", lambda *arguments: calls.append(arguments))
    load(folder, workers=2)
    assert calls
    assert "cat" not in str(calls)


def test_a_run_trains_and_resumes_bitwise_identically(folder, tmp_path):
    """This holds with a damaged image, and with a notebook's folder added between two jobs."""
    images = shutil.copytree(folder / "train", tmp_path / "train")
    (images / "cat" / "3.png").write_bytes((images / "cat" / "3.png").read_bytes()[:60])

    def train(run, steps, resume="never"):
        tree = {
            "data": {
                "kind": "images", "train": str(images), "test": str(images),
                "side": 12, "augment": "crop-flip", "workers": 1,
            },
            "model": {"kind": "cnn"}, "lr": {"base": 0.05}, "batch": {"batch_global": 8},
            "train": {"steps": steps}, "record": {"every_steps": 1, "progress": "none"},
        }  # fmt: skip
        loaded = load_config_from_dict(tree)
        options = TrainCommandOptions(out=tmp_path / run, resume=resume)
        (outcome,) = run_threads(
            1, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options)
        )
        return losses(tmp_path / run), outcome.results["accuracy"]

    intact, accuracy = train("whole", 12)
    assert accuracy == 1.0
    train("parts", 5)
    (images / ".ipynb_checkpoints").mkdir()
    assert train("parts", 12, "auto")[0] == intact


def test_invalid_data_is_rejected_with_its_cause(folder, tmp_path):
    with pytest.raises(DataError, match=r"has no folders; it must hold one for each class"):
        load(_with(tmp_path / "a", []))
    with pytest.raises(DataError, match=r"no images in its folders"):
        load(_with(tmp_path / "b", ["train/cat/x.txt"]))
    few = _with(tmp_path / "c", ["train/cat/x.png", "train/dog/y.png"])
    with pytest.raises(DataError, match=r"none of the 2 samples; .* name a folder with data\.test"):
        load(few)
    data = load(few, test="train", workers=0)
    with pytest.raises(DataError, match=r"(x|y)\.png: cannot be read as an image"):
        data.train.batch(np.arange(1), 0)


@pytest.mark.parametrize("beside", ["", ".ipynb_checkpoints", "@eaDir", "a-new-one"])
def test_hidden_system_and_empty_folders_are_not_classes(beside, folder, tmp_path):
    """They never get a class index, so one that appears later does not prevent a resume."""
    shutil.copytree(folder / "train", tmp_path / "train")
    if beside:
        (tmp_path / "train" / beside).mkdir()
    if beside == "@eaDir":
        image = next((tmp_path / "train" / "cat").glob("*.png"))
        for place in (tmp_path / "train" / beside, tmp_path / "train" / "cat" / beside):
            place.mkdir(exist_ok=True)
            shutil.copy(image, place / "thumbnail.png")
        (tmp_path / "train" / "cat" / "._0.png").write_text("of a Mac")
    data = load(tmp_path, test="train", workers=0)
    assert data.classes == ["cat", "dog"]
    hint = "the validation set is the training set"
    assert describe_learning_task(data) == f"2 classes: cat, dog; {hint}"
    assert np.bincount(data.train.labels()).tolist() == [12, 12]


def test_symlink_cycles_add_no_images(folder, tmp_path):
    shutil.copytree(folder / "train", tmp_path / "train")
    (tmp_path / "train" / "cat" / "all").symlink_to(tmp_path / "train" / "cat")
    (tmp_path / "train" / "dog" / "up").symlink_to("..")
    (tmp_path / "train" / "here").symlink_to(".")
    (tmp_path / "elsewhere").symlink_to("train")
    for name in ("train", "elsewhere"):
        data = load(tmp_path, test=name, workers=0)
        assert (data.classes, len(data.train), len(data.test)) == (["cat", "dog"], 24, 24)


@pytest.mark.parametrize(
    ("folders", "message"),
    [
        (["train/cat", "val/cat"], r'name its folder "train" and data\.test name its folder "val"'),
        (["Training/cat", "test/cat", "notes"], 'data.train name its folder "Training"'),
        (["train/cat"], r"parts of a dataset \(train\), .* name its folder"),
        (["cat"], 'images of one class only, "cat"'),
    ],
)
def test_implausible_class_folders_are_rejected_before_the_first_step(folders, message, tmp_path):
    for name in folders:
        (tmp_path / "set" / name).mkdir(parents=True)
        for number in range(10):
            Image.new("RGB", (8, 8)).save(tmp_path / "set" / name / f"{number}.png")
    tree = {
        "data": {"kind": "images", "train": str(tmp_path / "set"), "side": 8, "workers": 0},
        "model": {"kind": "logistic"}, "lr": {"base": 0.1}, "train": {"steps": 1},
    }  # fmt: skip
    run = TrainCommandOptions(out=tmp_path / "run")
    with pytest.raises(RankError) as refusal:
        run_threads(
            1, lambda comm: run_training(ProcessGroupInfo(comm), load_config_from_dict(tree), run)
        )
    assert isinstance(refusal.value.__cause__, DataError)
    assert re.search(message, str(refusal.value.__cause__))
    assert not (tmp_path / "run").exists()


def test_a_run_of_the_first_release_keeps_its_classes(folder, tmp_path):
    """That release counted hidden and empty folders as classes, so they have model outputs."""
    shutil.copytree(folder / "train", tmp_path / "train")
    (tmp_path / "train" / ".hidden").mkdir()

    def train(steps, **keys):
        tree = {
            "data": {"kind": "images", "train": str(tmp_path / "train"), "side": 8, "workers": 0}
            | keys,
            "model": {"kind": "logistic"}, "lr": {"base": 0.05}, "batch": {"batch_global": 4},
            "train": {"steps": steps}, "record": {"progress": "none"},
        }  # fmt: skip
        options = TrainCommandOptions(out=tmp_path / "run", resume="auto")
        run_threads(
            1,
            lambda comm: run_training(ProcessGroupInfo(comm), load_config_from_dict(tree), options),
        )
        return {len(tensor) for tensor in load_file(tmp_path / "run/model.safetensors").values()}

    config = tmp_path / "run" / "config.toml"
    assert train(2, every_folder=True) == {3}
    config.write_text(config.read_text().replace("every_folder = true\n", ""))
    assert train(4) == {3}
    assert "every_folder = true" in config.read_text()
    assert train(6) == {3}
    loaded = read_file(config, ["data.every_folder=false"])
    (result,) = run_threads(
        1, lambda comm: evaluate_checkpoint(loaded, ProcessGroupInfo(comm), tmp_path / "run")
    )
    assert result.step == 6


def test_a_damaged_image_is_replaced_by_the_next_of_its_class(folder, tmp_path, caplog):
    """The replacement depends neither on the worker nor on the order of reading."""
    shutil.copytree(folder / "train", tmp_path / "train")
    intact = load(tmp_path, test="train", workers=0)
    rows = np.arange(24)
    images, labels = intact.train.read_raw_batch(rows, 0)
    names = [intact.train.files[row] for row in intact.train.rows]
    for row in (3, 4, 23):
        Path(names[row]).write_bytes(Path(names[row]).read_bytes()[:60])
    expected = images.clone()
    expected[[3, 4, 23]] = images[[5, 5, 12]]
    for order in (rows, rows[::-1].copy()):
        for workers in (0, 1):
            data = load(tmp_path, test="train", workers=workers)
            for part in (order[:4], order):
                result, same = data.train.read_raw_batch(part, 0)
                assert torch.equal(result, expected[part])
                assert torch.equal(same, labels[part])
            assert data.unreadable == {names[row] for row in (3, 4, 23)}
            data.close()
    assert f"{names[3]}: cannot be read as an image" in caplog.text


def test_a_sample_limit_keeps_images_of_all_classes(folder):
    data = load(folder, test="train", workers=0, limit_train=5, limit_test=2)
    assert np.bincount(data.train.labels()).tolist() == [3, 2]
    assert data.test.labels().tolist() == [0, 1]


def test_a_scan_error_is_raised_on_every_rank_of_a_node(tmp_path):
    source = ImageFolder(train="train", root=str(_with(tmp_path / "a", [])))

    def refused(comm):
        with pytest.raises(DataError, match="has no folders"):
            load_datasets(source, comm.node(), 0)
        return True

    assert run_threads(2, refused) == [True, True]


@pytest.mark.parametrize(
    ("ending", "held_as"), [("png", np.uint16), ("tif", np.uint16), ("ppm", np.int32)]
)
def test_16_bit_grayscale_images_keep_their_shades(ending, held_as, tmp_path):
    shades = np.repeat(np.linspace(0, 65535, 40), 40).reshape(40, 40).astype(held_as)
    data = _one_of_each(tmp_path, ending, shades)
    pixels = data.train.read_raw_batch(np.arange(1), 0)[0][0].double()
    assert pixels.mean().item() == pytest.approx(127.5, abs=1)
    assert (pixels[:, 1:] > pixels[:, :-1]).all()


def test_32_bit_grayscale_images_are_refused(tmp_path):
    data = _one_of_each(tmp_path, "tif", np.full((40, 40), 0.5, np.float32))
    with pytest.raises(DataError, match=r"\.tif: its pixels are 32-bit .* convert the images"):
        data.train.batch(np.arange(1), 0)


def test_an_image_above_pillows_pixel_limit_is_named_in_the_error(folder, monkeypatch):
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 100)
    with pytest.raises(DataError, match=r"cat/0\.png: cannot be read as an image: Image size"):
        load(folder, test="train", workers=0).train.batch(np.arange(1), 0)


def _one_of_each(root, ending, pixels):
    for name in ("cat", "dog"):
        (root / "train" / name).mkdir(parents=True)
        Image.fromarray(pixels).save(root / "train" / name / f"1.{ending}")
    return load(root, test="train", workers=0)


def _with(root, files):
    (root / "train").mkdir(parents=True)
    for name in files:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text("no image")
    return root
