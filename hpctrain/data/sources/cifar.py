"""CIFAR-10 in its binary version: a folder or a tar archive, also compressed.

    a file is a number of records:  1 byte label, 1024 bytes red, 1024 green, 1024 blue (32x32)

Source: A. Krizhevsky, "Learning multiple layers of features from tiny images", 2009.
"""

from __future__ import annotations

import tarfile
from pathlib import Path, PurePosixPath
from typing import IO, TYPE_CHECKING, Any, cast

import numpy as np

from hpctrain.data.array_dataset import ArraySamples
from hpctrain.data.file_io import Root, Stream
from hpctrain.data.shared_memory import Survey, load_once
from hpctrain.data.sources.base import at_most, check_images, scale, scale_as_keys
from hpctrain.data.spec import DataSets, Spec
from hpctrain.errors import DataError
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from hpctrain.data.config import CifarBinary

_CLASSES = 10
_SHAPE = (3, 32, 32)
_RECORD_BYTES = 1 + 3 * 32 * 32
_BLOCK_RECORDS = 1000
_TEST_FILE = "test_batch.bin"


def load(table: CifarBinary, node: Communicator, seed: int) -> DataSets:
    """Collective over the node.

    Raises:
        DataError: a file is missing, cut short, corrupt, or has a label above 9.
        ConfigError: mean and std do not have three channels.
    """
    shared = load_once(node, lambda: _survey(table))
    arrays, mean, std = shared.arrays, shared.facts["mean"], shared.facts["std"]
    splits = []
    for split in ("train", "test"):
        augments = split == "train" and table.augment == "crop-flip"
        images, labels = arrays[f"{split}_images"], arrays[f"{split}_labels"]
        splits.append(
            ArraySamples(images, labels, tuple(mean), tuple(std), seed if augments else None)
        )
    spec = Spec("classification", _SHAPE, "float32", _CLASSES)
    found = scale_as_keys(table, mean, std)
    return DataSets(splits[0], splits[1], spec, found=found, windows=shared.windows)


def _survey(table: CifarBinary) -> Survey:
    check_images(table, *_SHAPE)
    path = table.files()["path"]
    n_train = at_most(table.train_files * table.records_per_file, table.limit_train)
    n_test = at_most(table.records_per_file, table.limit_test)
    shapes: dict[str, tuple[tuple[int, ...], Any]] = {}
    for split, count in (("train", n_train), ("test", n_test)):
        shapes[f"{split}_images"] = ((count, *_SHAPE), np.uint8)
        shapes[f"{split}_labels"] = ((count,), np.uint8)

    def fill(arrays: dict[str, np.ndarray]) -> dict[str, Any]:
        if path.is_dir():
            _fill_from_folder(table, path, arrays)
        else:
            _fill_from_archive(table, path, arrays)
        return scale(table, arrays["train_images"])

    return Survey(shapes, fill)


def _places(table: CifarBinary) -> dict[str, tuple[str, int]]:
    """File name -> (split, number of its first record in that split)."""
    train = {
        f"data_batch_{number + 1}.bin": ("train", number * table.records_per_file)
        for number in range(table.train_files)
    }
    return train | {_TEST_FILE: ("test", 0)}


def _fill_from_folder(table: CifarBinary, folder: Path, arrays: dict[str, np.ndarray]) -> None:
    for name, place in _places(table).items():
        path = Root([folder], "data.path").find(name, [name], key="path")
        _check_size(table, str(path), path.stat().st_size)
        with Stream(path) as stream:
            _read(table, stream, str(path), place, arrays)


def _fill_from_archive(table: CifarBinary, path: Path, arrays: dict[str, np.ndarray]) -> None:
    missing = _places(table)
    with Stream(path) as stream, stream.reporting():
        try:
            # One pass, nothing unpacked to disk: the archive's order decides.
            archive = tarfile.open(fileobj=cast("IO[bytes]", stream), mode="r|")  # noqa: SIM115
            for member in archive:
                name = PurePosixPath(member.name).name
                if not member.isfile() or name not in missing:
                    continue
                label = f"{path} ({member.name})"
                _check_size(table, label, member.size)
                content = archive.extractfile(member)
                assert content is not None
                _read(table, content, label, missing.pop(name), arrays)
                if not missing:
                    return
        except tarfile.TarError as error:
            raise DataError(
                f"{path}: not a whole tar archive ({error}; read up to byte {stream.offset}); "
                "fetch it again"
            ) from error
    raise DataError(f"{path}: the archive lacks {', '.join(missing)}")


def _check_size(table: CifarBinary, label: str, nbytes: int) -> None:
    expected = table.records_per_file * _RECORD_BYTES
    if nbytes != expected:
        records, rest = divmod(nbytes, _RECORD_BYTES)
        raise DataError(
            f"{label}: has {nbytes} bytes = {records} records and {rest} bytes; "
            f"{table.records_per_file} records of {_RECORD_BYTES} bytes are {expected}. Fetch "
            "it again, or set data.records_per_file"
        )


def _read(
    table: CifarBinary, file: Any, label: str, place: tuple[str, int], arrays: dict[str, np.ndarray]
) -> None:
    """Records of one file into their rows, as far as those are kept."""
    split, first = place
    images, labels = arrays[f"{split}_images"], arrays[f"{split}_labels"]
    kept = max(0, min(table.records_per_file, len(labels) - first))
    for done in range(0, kept, _BLOCK_RECORDS):
        count = min(_BLOCK_RECORDS, kept - done)
        block = bytearray()
        while len(block) < count * _RECORD_BYTES:
            piece = file.read(count * _RECORD_BYTES - len(block))
            if not piece:
                at = done * _RECORD_BYTES + len(block)
                raise DataError(f"{label}: ends at byte {at}, in record {at // _RECORD_BYTES}")
            block += piece
        records = np.frombuffer(block, np.uint8).reshape(count, _RECORD_BYTES)
        bad = np.flatnonzero(records[:, 0] >= _CLASSES)
        if len(bad):
            number = done + int(bad[0])
            raise DataError(
                f"{label}: label {records[bad[0], 0]} of record {number} (byte "
                f"{number * _RECORD_BYTES}) is not in 0..{_CLASSES - 1}; fetch it again"
            )
        rows = slice(first + done, first + done + count)
        labels[rows] = records[:, 0]
        images[rows] = records[:, 1:].reshape(count, *_SHAPE)
