"""Tests loading CIFAR-10 from folders and archives, including corrupt ones."""

from __future__ import annotations

import numpy as np
import pytest

from hpctrain.data import CifarBinary
from hpctrain.data.spec import Spec
from hpctrain.errors import DataError
from tests.support.data_files import CIFAR_RECORD_BYTES, load, pack, write_cifar

SMALL = {"train_files": 2, "records_per_file": 7}


@pytest.fixture
def train(tmp_path) -> np.ndarray:
    """A small set in tmp_path; its training records."""
    return write_cifar(tmp_path)


@pytest.mark.parametrize("ending", ["", ".tar", ".tar.gz", ".tar.bz2", ".tar.xz"])
@pytest.mark.parametrize("below", ["", "cifar10"])
def test_cifar_loads_from_a_folder_or_an_archive(tmp_path, train, ending, below):
    folder = tmp_path / "cifar-10-batches-bin"
    (tmp_path / below).mkdir(exist_ok=True)
    if ending:
        pack(folder, tmp_path / below / f"cifar-10-binary{ending}")
        for file in folder.iterdir():
            file.unlink()
        folder.rmdir()
    else:
        folder.rename(tmp_path / below / folder.name)
    data = load(CifarBinary(root=str(tmp_path), **SMALL))
    assert data.spec == Spec("classification", (3, 32, 32), "float32", 10)
    assert (len(data.train), len(data.test)) == (14, 7)
    images, labels = data.train.batch(np.arange(14), 0)
    assert labels.tolist() == train[:, 0].tolist()
    pixels = train[:, 1:].reshape(14, 3, 32, 32).astype(np.float64)
    mean, std = pixels.mean((0, 2, 3), keepdims=True), pixels.std((0, 2, 3), keepdims=True)
    np.testing.assert_allclose(images.numpy(), (pixels - mean) / std, atol=1e-5)


@pytest.mark.parametrize("archive", [False, True])
def test_limits_take_the_first_records(tmp_path, train, archive):
    path = tmp_path / "cifar-10-batches-bin"
    if archive:
        pack(path, path := tmp_path / "c.tar.gz")
    data = load(CifarBinary(path=str(path), **SMALL, limit_train=9, limit_test=2))
    assert (len(data.train), len(data.test)) == (9, 2)
    assert data.train.labels().tolist() == train[:9, 0].tolist()


def test_a_missing_dataset_error_lists_every_searched_path(tmp_path):
    with pytest.raises(DataError) as caught:
        load(CifarBinary(root=str(tmp_path)))
    for name in ("cifar-10-batches-bin", "cifar10/cifar-10-binary.tar.xz"):
        assert f"  {tmp_path}/{name}\n" in str(caught.value)


def test_the_python_version_of_cifar_is_refused_with_advice(tmp_path):
    (tmp_path / "cifar-10-batches-py").mkdir()
    with pytest.raises(DataError, match=r"for Python.*Fetch the binary version"):
        load(CifarBinary(root=str(tmp_path)))


def test_a_missing_batch_file_is_named_in_the_error(tmp_path, train):
    (tmp_path / "cifar-10-batches-bin" / "data_batch_2.bin").unlink()
    with pytest.raises(DataError, match="data_batch_2.bin not found"):
        load(CifarBinary(root=str(tmp_path), **SMALL))


@pytest.mark.parametrize("archive", [False, True])
@pytest.mark.parametrize("cut_bytes", [100, CIFAR_RECORD_BYTES])
def test_a_truncated_batch_file_is_refused(tmp_path, train, archive, cut_bytes):
    path = tmp_path / "cifar-10-batches-bin"
    file = path / "data_batch_2.bin"
    file.write_bytes(file.read_bytes()[:-cut_bytes])
    if archive:
        pack(path, path := tmp_path / "c.tar.gz")
    with pytest.raises(DataError, match=r"data_batch_2.*6 records and (2973|0) bytes"):
        load(CifarBinary(path=str(path), **SMALL))


@pytest.mark.parametrize("archive", [False, True])
def test_a_label_out_of_range_names_record_and_byte(tmp_path, train, archive):
    path = tmp_path / "cifar-10-batches-bin"
    content = bytearray((path / "test_batch.bin").read_bytes())
    content[3 * CIFAR_RECORD_BYTES] = 10
    (path / "test_batch.bin").write_bytes(content)
    if archive:
        pack(path, path := tmp_path / "c.tar.xz")
    with pytest.raises(DataError, match=r"test_batch.*label 10 of record 3 \(byte 9219\)"):
        load(CifarBinary(path=str(path), **SMALL))


@pytest.mark.parametrize("ending", [".tar", ".tar.gz", ".tar.xz"])
@pytest.mark.parametrize("fraction", [0.0, 0.3, 0.8])
def test_a_truncated_archive_is_refused(tmp_path, train, ending, fraction):
    path = tmp_path / f"c{ending}"
    pack(tmp_path / "cifar-10-batches-bin", path)
    path.write_bytes(path.read_bytes()[: int(path.stat().st_size * fraction)])
    with pytest.raises(DataError, match=rf"c{ending}"):
        load(CifarBinary(path=str(path), **SMALL))


def test_an_archive_without_cifar_files_is_refused(tmp_path):
    (tmp_path / "folder").mkdir()
    (tmp_path / "folder" / "readme").write_text("x" * 50_000)
    pack(tmp_path / "folder", tmp_path / "c.tar.gz")
    with pytest.raises(DataError, match=r"lacks data_batch_1.bin, .*test_batch.bin"):
        load(CifarBinary(path=str(tmp_path / "c.tar.gz"), **SMALL))
    (tmp_path / "noise.tar").write_bytes(b"noise" * 1000)
    with pytest.raises(DataError, match="not a whole tar archive"):
        load(CifarBinary(path=str(tmp_path / "noise.tar"), **SMALL))
