"""The hashes of data files notice an edit in every built-in format, but no move or copy."""

from __future__ import annotations

import bz2
import gzip
import json
import os
import shutil
from dataclasses import replace

import numpy as np
import pytest
from PIL import Image

from hpctrain.builders.data import load_datasets
from hpctrain.config.loader import load_config_from_dict
from hpctrain.data import file_hashes
from hpctrain.data.config import (
    ArrayFiles,
    CifarBinary,
    Idx,
    ImageFolder,
    Libsvm,
    NamedColumns,
    Text,
)
from hpctrain.data.file_hashes import find_rewritten_files, hash_data_files
from hpctrain.data.node_staging import stage_data_to_local_disk
from hpctrain.data.spec import DataSets
from hpctrain.runs.metrics.jsonl import read_jsonl
from hpctrain.runs.status_text import format_status
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer import Trainer
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.data_files import load, pack, random_images, write_cifar, write_mnist

pytestmark = pytest.mark.slow

LARGE = bytes(range(256)) * 8192
"""2 MiB, which are more than a fingerprint reads at the start of a file."""


def take(source, data=None) -> dict:
    """Return the hashes of the files. Only images need their loaded `data`."""

    def on_rank(comm):
        loaded = data or DataSets(None, None, None)
        if data is None and isinstance(source, ImageFolder):
            loaded = load_datasets(stage_data_to_local_disk(source, comm, print), comm, 0)
        return hash_data_files(source, loaded)

    return run_threads(1, on_rank)[0]


def changes(source, saved: dict) -> list[str]:
    return list(find_rewritten_files(source, saved, take(source)))


def write_all_formats(root):
    root.mkdir()
    write_mnist(root)
    write_cifar(root)
    for name in ("x.npy", "y.npy", "a.csv", "a.svm", "a.txt", "a.bin", "parts/day=1/0.parquet"):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"the contents of {name}")
    for index, pixels in enumerate(random_images(20, (8, 8, 3))):
        (folder := root / "images" / "ab"[index % 2]).mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(folder / f"{index}.bmp")
    return root


IMAGES = ImageFolder(train="images", workers=0)
FORMATS = {
    "idx": (Idx(), "test_labels", "mnist/t10k-labels-idx1-ubyte"),
    "cifar": (CifarBinary(), "path", "cifar-10-batches-bin/data_batch_2.bin"),
    "libsvm": (Libsvm(train="a.svm"), "train", "a.svm"),
    "arrays": (ArrayFiles(inputs="x.npy", targets="y.npy"), "targets", "y.npy"),
    "table": (NamedColumns(train="a.csv", targets="y"), "train", "a.csv"),
    "shards": (NamedColumns(train="parts", targets="y"), "train", "parts/day=1/0.parquet"),
    "text": (Text(train="a.csv", test="a.txt"), "test", "a.txt"),
    "ids": (Text(train="a.bin", tokens="uint16", vocabulary_size=9), "train", "a.bin"),
    "images": (IMAGES, "train", "images/b/7.bmp"),
}


@pytest.mark.parametrize("name", FORMATS)
def test_editing_a_file_changes_the_fingerprint_but_copying_does_not(tmp_path, name):
    source, key, file = FORMATS[name]
    first = write_all_formats(tmp_path / "first")
    saved = take(source.model_copy(update={"root": str(first)}))
    copy = shutil.copytree(first, tmp_path / "elsewhere", copy_function=shutil.copyfile)
    for unread in ("cifar-10-batches-bin/readme.html", "parts/_SUCCESS", "images/a/.DS_Store"):
        (copy / unread).write_text("not data")
    source = source.model_copy(update={"root": str(copy)})
    assert changes(source, saved) == []
    content = (copy / file).read_bytes()
    (copy / file).write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
    assert changes(source, saved) == [key]
    assert changes(source, {}) == []  # a checkpoint without a fingerprint


def test_relabeling_an_image_changes_the_fingerprint_but_staging_does_not(tmp_path):
    root = write_all_formats(tmp_path / "data")
    source = IMAGES.model_copy(update={"root": str(root)})
    saved = take(source)
    assert changes(source.model_copy(update={"stage": str(tmp_path / "local")}), saved) == []
    (root / "images/a/8.bmp").rename(root / "images/b/0.bmp")  # the order of all files stays
    assert changes(source, saved) == ["train"]


def test_unpacking_an_archive_keeps_the_fingerprint(tmp_path):
    write_cifar(tmp_path)
    pack(tmp_path / "cifar-10-batches-bin", tmp_path / "packed.tar.gz")
    saved = take(CifarBinary(path=str(tmp_path / "packed.tar.gz")))
    assert changes(CifarBinary(root=str(tmp_path)), saved) == []


PACKINGS = {
    "plain": bytes,
    "gzip": lambda content: gzip.compress(content, 1, mtime=1),
    "bgzip": lambda content: gzip.compress(content, 1, mtime=1) + gzip.compress(b"", mtime=1),
    "no gzip after all": lambda content: b"\x1f\x8b" + content,
}


@pytest.mark.parametrize("packing", PACKINGS)
def test_a_change_far_from_the_start_is_found(tmp_path, packing):
    file = tmp_path / "a"
    file.write_bytes(PACKINGS[packing](LARGE))
    saved = take(source := Text(train=str(file)))
    file.write_bytes(PACKINGS[packing](LARGE[:1_500_000] + bytes(50_000) + LARGE[1_550_000:]))
    assert changes(source, saved) == ["train"]


@pytest.mark.parametrize(
    ("content", "repack"),
    [(LARGE, bytes), (LARGE, lambda content: gzip.compress(content, 6)), (b"small", bz2.compress)],
    ids=["unpacked", "other level", "other format"],
)
def test_recompressing_a_file_keeps_the_fingerprint(tmp_path, content, repack):
    file = tmp_path / "a"
    file.write_bytes(PACKINGS["gzip"](content))
    saved = take(source := Text(train=str(file)))
    file.write_bytes(repack(content))
    assert changes(source, saved) == []
    file.write_bytes(repack(b"x" + content[1:]))
    assert changes(source, saved) == ["train"]


def test_a_hash_reads_a_few_blocks_of_a_large_folder_or_file(tmp_path, monkeypatch):
    root = write_all_formats(tmp_path / "data")
    source = IMAGES.model_copy(update={"root": str(root)})
    data = load(source)
    many = replace(data, train=replace(data.train, files=list(data.train.files) * 5000))
    reads = []

    def read_spread_blocks(path, n_blocks, read=file_hashes.read_spread_blocks):
        reads.append(len(blocks := read(path, n_blocks)))
        return blocks

    monkeypatch.setattr(file_hashes, "read_spread_blocks", read_spread_blocks)
    take(source, many)
    assert len(reads) == 256
    os.truncate(root / "a.bin", 1 << 26)
    take(Text(train=str(root / "a.bin")))
    assert sum(reads[256:]) <= 1 << 20


def test_accepted_changes_cause_one_warning_on_resume_that_status_keeps(
    tmp_path, monkeypatch, capsys
):
    ids = np.random.default_rng(0).integers(1, 50, 4000).astype("<u2")
    file, run = tmp_path / "ids.bin", tmp_path / "run"
    data = {"kind": "text", "train": str(file), "tokens": "uint16", "vocabulary_size": 50}
    model = {"kind": "gpt", "n_layer": 1, "n_head": 1, "d_model": 8}
    tree = {"data": data | {"context": 4}, "model": model, "record": {"progress": "none"}}

    def warnings_after(steps: int, ranks: int = 2) -> list[str]:
        loaded = load_config_from_dict(tree | {"lr": {"base": 0.01}, "train": {"steps": steps}})
        options = TrainCommandOptions(out=run, resume="auto")
        run_threads(ranks, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))
        notes = [line for line in read_jsonl(run / "metrics.jsonl") if line["kind"] == "note"]
        return [note["text"] for note in notes if "changed since" in note["text"]]

    ids.tofile(file)
    warnings_after(1)
    os.utime(file, (1e9, 1e9))
    assert warnings_after(2, ranks=1) == []
    ids[::-1].tofile(file)
    tree["data"]["changed_after_step"] = 2
    assert warnings_after(2, ranks=1) == []  # a complete run changes no file
    expected = f"the data in {file} have changed since the checkpoint of step 2:"
    assert f"warning: {expected}" in capsys.readouterr().err
    (warning,) = warnings_after(3)
    assert warning.startswith(expected)
    assert warnings_after(4) == [warning]
    assert json.loads((run / "warnings.json").read_text())["warnings"][0]["text"] == warning
    assert "have changed since the checkpoint" in " ".join(format_status(run).split())

    def write_meanwhile(trainer, train=Trainer.train):
        os.utime(file, (2e9, 2e9))
        return train(trainer)

    monkeypatch.setattr(Trainer, "train", write_meanwhile)
    assert "has changed since this run last started" in warnings_after(5)[1]
