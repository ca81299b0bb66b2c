"""Reads the binary version of CIFAR-10 from a folder or a (compressed) tar archive.

    a file is a number of records:  1 byte label, 1024 bytes red, 1024 green, 1024 blue (32x32)

Source: A. Krizhevsky, "Learning multiple layers of features from tiny images", 2009.
"""

from __future__ import annotations

import tarfile
from pathlib import Path, PurePosixPath
from typing import IO, TYPE_CHECKING, Any, cast

import numpy as np

from hpctrain.data.file_io import DataSearchPath, DecompressingReader
from hpctrain.data.required_files import find_required_files
from hpctrain.data.shared_memory import ArrayLoadPlan, load_into_shared_memory
from hpctrain.data.sources import base
from hpctrain.data.spec import DataSets
from hpctrain.errors import DataError
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from hpctrain.data.config import CifarBinary

_CLASSES = 10
_SHAPE = (3, 32, 32)
_RECORD_BYTES = 1 + 3 * 32 * 32
_BLOCK_RECORDS = 1000
_TEST_FILE = "test_batch.bin"
Arrays = dict[str, np.ndarray]


def load_cifar10(config: CifarBinary, node: Communicator, seed: int) -> DataSets:
    """Load CIFAR-10 into the node's shared memory. Collective over the node.

    Raises:
        DataError: a file is missing, cut short, corrupt, or has a label above 9.
        ConfigError: mean and std do not have three channels.
    """
    shared = load_into_shared_memory(node, lambda: _plan_cifar_arrays(config))
    return base.build_image_datasets(config, shared, _CLASSES, seed)


def _plan_cifar_arrays(config: CifarBinary) -> ArrayLoadPlan:
    """Work out the shapes of CIFAR-10's image and label arrays, before allocating shared memory.

    Returns them with a function that reads the files into the allocated arrays.
    """
    base.check_image_config(config, *_SHAPE)
    path = find_required_files(config)["path"]
    n_stored = config.train_files * config.records_per_file
    n_train = base.cap_sample_count(n_stored, config.limit_train)
    n_test = base.cap_sample_count(config.records_per_file, config.limit_test)
    shapes: dict[str, tuple[tuple[int, ...], Any]] = {}
    for split, count in (("train", n_train), ("test", n_test)):
        shapes[f"{split}_images"] = ((count, *_SHAPE), np.uint8)
        shapes[f"{split}_labels"] = ((count,), np.uint8)

    def fill(arrays: Arrays) -> dict[str, Any]:
        if path.is_dir():
            _read_from_folder(config, path, arrays)
        else:
            _read_from_tar_archive(config, path, arrays)
        return base.image_normalization_stats(config, arrays["train_images"])

    return ArrayLoadPlan(shapes, fill)


def _first_record_per_file(config: CifarBinary) -> dict[str, tuple[str, int]]:
    """Return, for each CIFAR-10 file, where its images go: ("train" or "test", first row)."""
    per_file = config.records_per_file
    train = {f"data_batch_{n + 1}.bin": ("train", n * per_file) for n in range(config.train_files)}
    return train | {_TEST_FILE: ("test", 0)}


def _read_from_folder(config: CifarBinary, folder: Path, arrays: Arrays) -> None:
    for name, slot in _first_record_per_file(config).items():
        path = DataSearchPath([folder], "data.path").find_file(name, [name], key="path")
        _check_file_size(config, str(path), path.stat().st_size)
        with DecompressingReader(path) as stream:
            _read_records(config, stream, str(path), slot, arrays)


def _read_from_tar_archive(config: CifarBinary, path: Path, arrays: Arrays) -> None:
    missing = _first_record_per_file(config)
    with DecompressingReader(path) as stream, stream.wrap_read_errors():
        try:
            # Stream the archive once, reading its files in stored order without unpacking them to
            # disk.
            archive = tarfile.open(fileobj=cast("IO[bytes]", stream), mode="r|")  # noqa: SIM115
            for member in archive:
                name = PurePosixPath(member.name).name
                if not member.isfile() or name not in missing:
                    continue
                label = f"{path} ({member.name})"
                _check_file_size(config, label, member.size)
                content = archive.extractfile(member)
                assert content is not None
                _read_records(config, content, label, missing.pop(name), arrays)
                if not missing:
                    return
        except tarfile.TarError as error:
            raise DataError(
                f"{path}: not a whole tar archive ({error}; read up to byte {stream.offset}); "
                "fetch it again"
            ) from error
    raise DataError(f"{path}: the archive lacks {', '.join(missing)}")


def _check_file_size(config: CifarBinary, label: str, nbytes: int) -> None:
    expected = config.records_per_file * _RECORD_BYTES
    if nbytes != expected:
        records, rest = divmod(nbytes, _RECORD_BYTES)
        raise DataError(
            f"{label}: has {nbytes} bytes = {records} records and {rest} bytes; "
            f"{config.records_per_file} records of {_RECORD_BYTES} bytes were expected, "
            f"{expected} bytes in all. Fetch it again, or set data.records_per_file"
        )


def _read_records(
    config: CifarBinary, file: Any, label: str, slot: tuple[str, int], arrays: Arrays
) -> None:
    """Read one CIFAR-10 file's records into the image and label arrays, up to the sample limit."""
    split, first = slot
    images = arrays[f"{split}_images"]
    labels = arrays[f"{split}_labels"]
    n_records = max(0, min(config.records_per_file, len(labels) - first))
    for done in range(0, n_records, _BLOCK_RECORDS):
        count = min(_BLOCK_RECORDS, n_records - done)
        block = bytearray()
        while len(block) < count * _RECORD_BYTES:
            piece = file.read(count * _RECORD_BYTES - len(block))
            if not piece:
                offset = done * _RECORD_BYTES + len(block)
                raise DataError(
                    f"{label}: ends at byte {offset}, in record {offset // _RECORD_BYTES}, so it "
                    "is truncated; fetch it again"
                )
            block += piece
        records = np.frombuffer(block, np.uint8).reshape(count, _RECORD_BYTES)
        if len(bad := np.flatnonzero(records[:, 0] >= _CLASSES)):
            number = done + int(bad[0])
            raise DataError(
                f"{label}: label {records[bad[0], 0]} of record {number} (byte "
                f"{number * _RECORD_BYTES}) is not in 0..{_CLASSES - 1}; fetch it again"
            )
        rows = slice(first + done, first + done + count)
        labels[rows] = records[:, 0]
        images[rows] = records[:, 1:].reshape(count, *_SHAPE)
