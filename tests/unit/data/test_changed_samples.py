"""A resume is refused on data that certainly differ, and not on data that were written anew."""

from __future__ import annotations

import gzip
import json
import shutil
from contextlib import closing
from pathlib import Path

import h5py
import numpy as np
import pandas
import pyarrow
import pytest
import torch
from PIL import Image
from torch.utils.data import Dataset, Subset, TensorDataset, random_split

from hpctrain.analysis.evaluate_checkpoint import evaluate_checkpoint
from hpctrain.builders.data import load_datasets
from hpctrain.config.loader import load_config
from hpctrain.data import fingerprint, sample_summaries, value_summary
from hpctrain.data.arrays.joined_array import JoinedArray
from hpctrain.data.config import ArrayFiles, CustomData, ImageFolder, Libsvm, NamedColumns, Text
from hpctrain.data.fingerprint import Fingerprint, fingerprint_data
from hpctrain.data.value_summary import summarize_values
from hpctrain.errors import EXIT_DATA
from hpctrain.runs.metrics.jsonl import read_jsonl
from hpctrain.trainer.trainer_builder import ProcessGroupInfo
from hpctrain.transport.failure_detection.failure_kinds import classify_failure
from hpctrain.transport.threads import run_threads
from hpctrain.transport.threads.rank_thread_scheduler import RankError
from tests.support.array_files import train, write_hdf5
from tests.support.field_files import forecast_of, make_series

pytestmark = pytest.mark.slow

VALUES = np.random.default_rng(0).normal(size=(60, 3))
LABELS = np.arange(60) % 2
TABLE = {"kind": "table", "train": "a.csv", "targets": "label"}
IMAGES = {"kind": "images", "train": "images", "side": 8, "workers": 0, "test_fraction": 0.5}


def take(source, ranks=1, seed=0) -> Fingerprint:
    def on_rank(comm):
        with closing(load_datasets(source, comm.node(), seed)) as data:
            return fingerprint_data(source, data, comm)

    return Fingerprint.parse(run_threads(ranks, on_rank)[-1])


def changes(source, before, **options) -> list[str]:
    return take(source, **options).find_changed_parts(before)


def make_table():
    table = pandas.DataFrame(VALUES, columns=["a", "b", "c"])
    return table.assign(label=np.array(["ill", "well"])[LABELS])


def write_table(table=None, **options):
    (make_table() if table is None else table).to_csv("a.csv", index=False, **options)


def write_images(root="images", suffix="png", **options):
    for index, pixels in enumerate(np.random.default_rng(0).integers(0, 256, (12, 3, 3, 3))):
        (folder := Path(root, ["cat", "dog"][index % 2])).mkdir(parents=True, exist_ok=True)
        image = Image.fromarray(pixels.astype(np.uint8)).resize((48, 48))
        image.save(folder / f"{index:02}.{suffix}", **options)


def evaluate(*overrides):
    loaded = load_config(Path("run/config.toml"), overrides)
    return run_threads(
        1, lambda comm: evaluate_checkpoint(loaded, ProcessGroupInfo(comm), Path("run"))
    )[0]


def test_the_summary_of_fixed_values_never_changes():
    """Checkpoints hold these numbers."""
    summary = summarize_values(np.arange(32).reshape(16, 2), 16)
    assert summary.exact == "16 32"
    assert summary.numbers[:2] == pytest.approx([-0.460426572472, -4.736940091], abs=1e-6)


@pytest.mark.parametrize(
    ("change", "part"),
    [
        (lambda t: t.sort_values("a"), "training inputs"),
        (lambda t: t.assign(b=t.b + 0.1 * (t.index == 7)), "inputs"),
        (lambda t: t.replace({"ill": "sick"}), "class names"),
        (lambda t: t.replace({"ill": "well", "well": "ill"}), "training targets"),
        (lambda t: t.rename(columns={"a": "d"}), "columns"),
        (lambda t: t[["b", "a", "c", "label"]], "columns"),
    ],
)
def test_other_rows_classes_and_columns_are_a_change(change, part):
    source = NamedColumns(**TABLE)
    write_table()
    before = take(source)
    write_table(change(make_table()))
    assert part in " ".join(changes(source, before))


def test_a_table_in_another_format_is_no_change():
    write_table()
    before = take(NamedColumns(**TABLE))
    table = make_table()
    table.to_csv("b.csv.gz", lineterminator="\r\n", float_format="%.5f", quoting=2, index=False)
    table.astype({"a": "float32"}).to_parquet("b.parquet")
    table.assign(note="new")[["label", "note", "c", "b", "a"]].to_csv("c.csv")
    for keys in (
        {"train": "b.csv.gz"},
        {"train": "b.parquet"},
        {"train": "c.csv", "inputs": ["a", "b", "c"]},
        {"limit_test": 5},
    ):
        assert not changes(NamedColumns(**TABLE | keys), before, ranks=2), keys


def test_arrays_change_with_their_values_but_not_with_their_storage():
    np.save("x.npy", VALUES)
    np.save("y.npy", LABELS)
    source = ArrayFiles(inputs="x.npy", targets="y.npy")
    before = take(source)
    for part, rows in enumerate([slice(25), slice(25, None)]):
        with h5py.File(f"{part}.h5", "w") as file:
            file.create_dataset("x", data=VALUES[rows].astype("f2"), compression="gzip")
            file["y"] = LABELS[rows, None].astype("u1")
    assert not changes(ArrayFiles(inputs="*.h5:x", targets="*.h5:y", standardize=True), before)
    np.save("y.npy", LABELS[::-1])
    assert changes(source, before) == ["training targets", "validation targets"]


def test_a_small_variable_is_compared_beside_a_large_one():
    source = ArrayFiles(inputs=["a.h5:large", "a.h5:small"], targets="a.h5:large")
    write_hdf5("a.h5", large=1e6 * VALUES, small=1e-6 * VALUES)
    before = take(source)
    write_hdf5("a.h5", large=1e6 * VALUES, small=1e-6 * VALUES[::-1])
    assert changes(source, before) == ["training inputs[1]", "validation inputs[1]"]


def test_few_rows_of_large_arrays_show_another_order(monkeypatch):
    monkeypatch.setattr(value_summary, "MAX_VALUES", 12)
    source = ArrayFiles(inputs="a.h5:x", targets="a.h5:x")
    write_hdf5("a.h5", x=VALUES)
    before = take(source)
    write_hdf5("a.h5", x=VALUES[::-1])
    assert changes(source, before)
    counts = []

    def read(array, rows, read=JoinedArray.read):
        counts.append(len(rows))
        return read(array, rows)

    def on_rank(comm):
        with closing(load_datasets(source, comm, 0)) as data:
            monkeypatch.setattr(JoinedArray, "read", read)
            fingerprint_data(source, data, comm)

    run_threads(1, on_rank)
    assert counts == [4] * 4


def test_few_rows_of_many_files_show_another_order(monkeypatch):
    monkeypatch.setattr(sample_summaries, "_MAX_FILES", 1)
    write_hdf5("a.h5", x=VALUES)
    write_hdf5("1.h5", x=VALUES[:30])
    write_hdf5("2.h5", x=VALUES[30:])
    source = ArrayFiles(inputs="[0-9].h5:x", targets="[0-9].h5:x")
    before = take(source)
    assert before.summaries["training inputs"].exact == f"48 {32 * 3}"
    assert not changes(ArrayFiles(inputs="a.h5:x", targets="a.h5:x"), before)
    Path("1.h5").rename("3.h5")
    assert changes(source, before)


def test_few_large_images_are_decoded_and_stay_comparable(monkeypatch):
    write_images()
    source = ImageFolder(**IMAGES)
    before = take(source)
    monkeypatch.setattr(sample_summaries, "_THUMBNAIL_BYTES", 1)
    levels = take(source).summaries["training images"].numbers
    assert len(levels) - levels.count(None) == 12  # of one image
    assert not changes(source, before)
    for file in Path("images").glob("*/*.png"):
        Image.new("RGB", (8, 8)).save(file)
    assert "training images" in changes(source, before)


def test_images_change_with_their_pictures_but_not_with_their_encoding():
    write_images()
    source = ImageFolder(**IMAGES | {"augment": "crop-flip"})
    before = take(source)
    write_images("other", "jpg", quality=90)
    assert not changes(ImageFolder(**IMAGES | {"train": "other", "side": 16}), before, seed=1)
    Path("images/cat/00.png").write_bytes(b"damaged")
    assert not changes(source, before)
    Path("images/dog").rename("images/wolf")
    assert changes(source, before) == ["class names"]
    Path("images/wolf").rename("images/dog")
    Path("images/dog/01.png").rename("images/dog/99.png")
    assert "training images" in changes(source, before)


def test_tokens_change_with_their_order_but_not_with_their_files():
    ids = np.random.default_rng(0).integers(1, 50, 5000).astype("<u2")
    keys = {"tokens": "uint16", "vocabulary_size": 50, "context": 4}
    ids.tofile("a.bin")
    before = take(Text(train="a.bin", **keys))
    np.save("1.npy", ids[:1500])
    np.save("2.npy", ids[1500:])
    assert not changes(Text(train="*.npy", **keys), before, seed=1)
    Path("1.npy").rename("3.npy")
    assert "training tokens" in changes(Text(train="*.npy", **keys), before)


def test_libsvm_lines_change_with_their_order_but_not_with_their_spelling():
    lines = [f"{label} 1:{row[0]:.4f}" for label, row in zip(LABELS, VALUES, strict=True)]
    source = Libsvm(train="a.svm")
    Path("a.svm").write_text("\n".join(lines))
    before = take(source)
    Path("a.svm").write_bytes(gzip.compress("".join(f"{line}00\r\n" for line in lines).encode()))
    assert not changes(source, before)
    Path("a.svm").write_text("\n".join(sorted(lines)))
    assert changes(source, before)


def load_tensors():
    dataset = TensorDataset(torch.from_numpy(np.load("x.npy")), torch.from_numpy(LABELS))
    return random_split(dataset, [40, 20])


def make_noise():
    noise = torch.from_numpy(np.random.default_rng().normal(size=(60, 3)))
    return TensorDataset(noise, torch.from_numpy(LABELS))


class Augmented(Dataset):
    """Holds a file's rows beside random numbers that no seed fixes."""

    classes = ("ill", "well")
    n_reads = 0

    def __init__(self):
        self.rng = np.random.default_rng()
        self.rows = np.load("x.npy")
        self.offsets = self.rng.normal(size=60)
        self.flips = self.rng.permutation(LABELS)

    def __len__(self):
        return 60

    def __getitem__(self, index):
        Augmented.n_reads += 1
        return self.rows[index] + self.offsets[index] + self.rng.normal(), LABELS[index]


@pytest.mark.parametrize("function", ["load_tensors", "Augmented"])
def test_a_custom_dataset_changes_with_the_rows_that_it_holds(function):
    source = CustomData(kind=f"{__name__}:{function}")
    np.save("x.npy", VALUES)
    before = take(source)
    assert not changes(source, before)
    np.save("x.npy", VALUES[::-1])
    assert changes(source, before)


class ArrowDataset:
    """Stands in for a Hugging Face dataset that has the format "numpy"."""

    __module__ = "datasets.arrow_dataset"

    def __init__(self):
        self.table = pyarrow.table({"x": np.load("x.npy").tolist(), "label": LABELS})
        self.format = {"type": "numpy", "columns": self.table.column_names}

    def with_format(self, form, columns):
        other = ArrowDataset()
        other.format = {"type": form, "columns": columns}
        return other

    def __len__(self):
        return len(self.table)

    def __getitem__(self, rows):
        if self.format["type"] == "arrow":
            return self.table.take(rows)
        return {name: np.array(self.table[name][rows].as_py()) for name in self.format["columns"]}


def test_a_hugging_face_dataset_changes_with_its_columns():
    source = CustomData(kind=f"{__name__}:ArrowDataset", inputs="x", targets="label")
    np.save("x.npy", VALUES)
    before = take(source)
    assert not changes(source, before)
    np.save("x.npy", VALUES[::-1])
    assert changes(source, before) == ["training field x", "validation field x"]


def test_no_item_is_read_and_what_differs_between_ranks_is_no_change(monkeypatch):
    np.save("x.npy", VALUES)
    monkeypatch.setattr(Augmented, "n_reads", 0)
    take(CustomData(kind=f"{__name__}:Augmented"))
    assert Augmented.n_reads == 1  # for the shape of the inputs
    source = CustomData(kind=f"{__name__}:make_noise")
    assert not changes(source, take(source, ranks=2))


def split_without_seed():
    dataset = TensorDataset(torch.from_numpy(VALUES), torch.from_numpy(LABELS))
    order = np.random.default_rng().permutation(60)
    return Subset(dataset, order[:40]), Subset(dataset, order[40:])


def test_unseeded_noise_resumes_on_one_rank_but_another_split_is_a_change():
    default_rng = np.random.default_rng
    data = {"kind": f"{__name__}:make_noise"}
    train(data, steps=2)
    assert train(data).complete
    assert np.random.default_rng is default_rng
    source = CustomData(kind=f"{__name__}:split_without_seed")
    assert changes(source, take(source))


@pytest.mark.parametrize("gap", [np.nan, np.inf])
def test_gaps_do_not_hide_another_order_of_small_values(gap):
    rain = 1e-5 * VALUES
    rain[:, 0] = gap
    before = summarize_values(rain, 60)
    assert summarize_values(rain[::-1], 60).differs_from(before)
    assert not summarize_values(rain.astype(np.float32), 60).differs_from(before)


def test_a_changed_table_needs_consent_which_does_not_cover_a_later_change():
    write_table()
    train(TABLE, steps=2)
    kept = [Path("run", name) for name in ("config.toml", "data_spec.json", "metrics.jsonl")]
    contents = [file.read_bytes() for file in kept]
    write_table(make_table().sort_values("a"))
    for steps in (2, 4):  # the complete run would also report a wrong validation
        with pytest.raises(RankError, match=r"a.csv .* data.changed_after_step=2$") as refusal:
            train(TABLE, steps=steps, ranks=2)
        assert refusal.value.__cause__.exit_code == EXIT_DATA
        assert classify_failure(refusal.value.__cause__) == "permanent"  # so no job retries it
    assert [file.read_bytes() for file in kept] == contents
    with pytest.raises(RankError, match="samples that were trained on"):
        evaluate()
    assert evaluate("data.changed_after_step=2").step == 2
    assert evaluate("data.train=./a.csv").step == 2
    accepted = TABLE | {"changed_after_step": 2}
    assert train(accepted, steps=4).complete
    assert train(accepted, steps=6).complete
    assert train(TABLE, steps=6).complete
    write_table()
    with pytest.raises(RankError, match="data.changed_after_step=6"):
        train(accepted, steps=8)


def test_a_table_that_was_moved_and_written_anew_resumes_on_other_ranks():
    write_table()
    whole = train(TABLE, out="whole")
    train(TABLE, steps=2)
    write_table(lineterminator="\r\n")
    Path("disk").mkdir()
    shutil.move("a.csv", "disk")
    assert train(TABLE | {"root": "disk"}, ranks=2).results == pytest.approx(whole.results)


def test_fields_that_were_saved_in_another_order_resume():
    series = make_series(noise=30)
    series.to_netcdf("a.nc")
    data = forecast_of(standardize=True)
    whole = train(data, out="whole")
    train(data, steps=2)
    series[::-1, ::-1].to_netcdf("a.nc", encoding={"v": {"zlib": True, "chunksizes": (5, 2, 2)}})
    assert train(data).results == whole.results


def train_with_file_hashes_only(monkeypatch, data):
    with monkeypatch.context() as patch:
        patch.setattr(fingerprint, "summarize_data", lambda *_: {})
        train(data, steps=2)


def test_a_checkpoint_without_summaries_is_compared_by_the_means(monkeypatch):
    write_table()
    train_with_file_hashes_only(monkeypatch, TABLE)
    write_table(make_table().sort_values("a"))
    with pytest.raises(RankError, match="differ in their training rows"):
        train(TABLE)
    write_table(float_format="%.3f")
    assert train(TABLE).complete


def test_given_means_prove_no_change_for_a_checkpoint_without_summaries(monkeypatch):
    data = TABLE | {"mean": [0.5] * 3, "std": [2.0] * 3}
    write_table()
    train_with_file_hashes_only(monkeypatch, data)
    write_table(lineterminator="\r\n")
    assert train(data).complete


@pytest.mark.parametrize("convert", [np.float32, np.asfortranarray])
def test_another_layout_is_no_change_for_a_checkpoint_without_summaries(monkeypatch, convert):
    np.save("x.npy", VALUES)
    data = {"inputs": "x.npy", "targets": "x.npy"}
    train_with_file_hashes_only(monkeypatch, data)
    np.save("x.npy", convert(VALUES))
    assert train(data).complete


def test_a_checkpoint_without_summaries_is_compared_by_bytes_and_names(monkeypatch):
    np.save("x.npy", VALUES)
    data = {"inputs": "x.npy", "targets": "x.npy"}
    train_with_file_hashes_only(monkeypatch, data)
    np.save("x.npy", VALUES[::-1])
    with pytest.raises(RankError, match="values of data.inputs"):
        train(data)
    shutil.rmtree("run")
    write_images()
    train_with_file_hashes_only(monkeypatch, IMAGES)
    Path("images/dog").rename("images/wolf")
    with pytest.raises(RankError, match="class names"):
        train(IMAGES)


def test_a_complete_run_of_another_release_is_no_result_for_other_settings():
    write_table()
    train(TABLE)
    config = Path("run/config.toml")
    config.write_text(config.read_text().partition("\n")[2])  # without the release's name
    assert train(TABLE).complete
    with pytest.raises(RankError, match="trained with lr.base = 0.05, not 0.1"):
        train(TABLE, lr={"base": 0.1})


@pytest.mark.parametrize(("ranks", "batch"), [(1, 1), (2, 4)])
def test_unreadable_validation_images_are_left_out_and_counted(ranks, batch):
    write_images()
    write_images("valid")
    data = IMAGES | {"test": "valid"}
    damaged = [Path("valid/cat/00.png"), Path("valid/dog/05.png")]
    for file in damaged:
        file.write_bytes(b"damaged")
    result = train(data, ranks=ranks, evaluate={"every_epochs": 0, "batch": batch})
    assert evaluate().samples == 10
    for file in damaged:
        file.unlink()
    assert result.results == pytest.approx(evaluate().results | {"unreadable_images": 2})
    lines = list(read_jsonl(Path("run/metrics.jsonl")))
    assert "2 of 12 validation images cannot be read" in json.dumps(lines)
    for file in Path("valid").glob("*/*.png"):
        file.write_bytes(b"damaged")
    with pytest.raises(RankError, match="none of the validation images"):
        evaluate()
