"""Reads images and labels from plain or compressed IDX files (MNIST, Fashion-MNIST, EMNIST).

    bytes 0-3   0, 0, 8 (uint8), number of dimensions
    then        one big-endian 32-bit size per dimension, then the values

Source of the format: Y. LeCun, C. Cortes, C. Burges, "The MNIST database of handwritten digits".
"""

from __future__ import annotations

import math
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.data.file_io import DecompressingReader, is_compressed
from hpctrain.data.required_files import find_required_files
from hpctrain.data.shared_memory import ArrayLoadPlan, load_into_shared_memory
from hpctrain.data.sources import base
from hpctrain.data.spec import DataSets
from hpctrain.errors import DataError
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from hpctrain.data.config import Idx

_UINT8 = 0x08
_SPLITS = ("train", "test")


def load_idx_dataset(config: Idx, node: Communicator, seed: int) -> DataSets:
    """Load the IDX images and labels into the node's shared memory. Collective over the node.

    Raises:
        DataError: a file is missing, cut short, corrupt or not what it should be.
        ConfigError: mean, std or augment do not fit the images.
    """
    shared = load_into_shared_memory(node, lambda: _plan_idx_arrays(config))
    return base.build_image_datasets(config, shared, config.classes, seed)


def _plan_idx_arrays(config: Idx) -> ArrayLoadPlan:
    """Read the array shapes from the headers of MNIST-style IDX files, before allocating memory.

    Returns them with a function that reads the images and labels into the allocated arrays.
    """
    paths = find_required_files(config)
    shapes: dict[str, tuple[tuple[int, ...], Any]] = {}
    counts: dict[str, int] = {}
    image_shapes: dict[str, tuple[int, ...]] = {}
    for split, limit in (("train", config.limit_train), ("test", config.limit_test)):
        images = _read_shape_from_header(paths[f"{split}_images"], dimensions=(3, 4))
        labels = _read_shape_from_header(paths[f"{split}_labels"], dimensions=(1,))
        if images[0] != labels[0]:
            raise DataError(
                f"{paths[f'{split}_images']} has {images[0]} images, "
                f"{paths[f'{split}_labels']} {labels[0]} labels; the numbers must be equal, "
                "so check that both files belong to the same dataset"
            )
        # Images without a channel axis, (n, height, width), get one channel.
        image = (1, *images[1:]) if len(images) == 3 else images[1:]
        counts[split] = images[0]
        count = base.cap_sample_count(images[0], limit)
        shapes[f"{split}_images"] = ((count, *image), np.uint8)
        shapes[f"{split}_labels"] = ((count,), np.uint8)
        image_shapes[split] = image
    train = image_shapes["train"]
    test = image_shapes["test"]
    if train != test:
        raise DataError(
            f"{paths['train_images']} has images of shape {train}, {paths['test_images']} of "
            f"{test}; training and validation images must have one shape"
        )
    base.check_image_config(config, *train)

    def fill(arrays: dict[str, np.ndarray]) -> dict[str, Any]:
        for name, path in paths.items():
            _read_records(path, arrays[name], counts[name.split("_")[0]])
        for split in _SPLITS:
            _check_label_range(config, paths[f"{split}_labels"], arrays[f"{split}_labels"])
        return base.image_normalization_stats(config, arrays["train_images"])

    return ArrayLoadPlan(shapes, fill)


def _check_label_range(config: Idx, path: Path, labels: np.ndarray) -> None:
    if len(bad := np.flatnonzero(labels >= config.classes)):
        offset = 8 + bad[0]  # the header of a label file has 8 bytes
        raise DataError(
            f"{path}: label {labels[bad[0]]} of record {bad[0]} (byte {offset}) is not in "
            f"0..{config.classes - 1}; set data.classes, or fetch the file again"
        )


def _read_header(stream: DecompressingReader, dimensions: tuple[int, ...]) -> tuple[int, ...]:
    """Parse an IDX header and return the shape, leaving the stream at the first value."""
    magic = np.empty(4, np.uint8)
    stream.read_into(magic, "the magic number of an IDX file")
    n_dimensions = int(magic[3])
    if magic[:3].tolist() != [0, 0, _UINT8] or n_dimensions not in dimensions:
        raise DataError(
            f"{stream.path}: starts with bytes {magic.tobytes().hex(' ')}; an IDX file of uint8 "
            f"with {' or '.join(map(str, dimensions))} dimension(s) starts with "
            f"{' or '.join(f'00 00 08 {n:02x}' for n in dimensions)}"
        )
    sizes = np.empty(n_dimensions, ">u4")
    stream.read_into(sizes, "the sizes in the header")
    shape = tuple(int(size) for size in sizes)
    if 0 in shape:
        raise DataError(f"{stream.path}: its header states a shape of {shape}; it holds nothing")
    return shape


def _read_shape_from_header(path: Path, dimensions: tuple[int, ...]) -> tuple[int, ...]:
    """Return the shape in an IDX file's header, checked against the size of a plain file."""
    with DecompressingReader(path) as stream:
        shape = _read_header(stream, dimensions)
    plain_size = None if is_compressed(path) else path.stat().st_size
    header_bytes = 4 + 4 * len(shape)  # the magic number, and a size for each dimension
    expected = header_bytes + math.prod(shape)
    if plain_size is not None and plain_size != expected:
        raise DataError(
            f"{path}: its header (shape {shape}) asks for {expected} bytes, the file has "
            f"{plain_size}: {'truncated' if plain_size < expected else 'too long'}; fetch it again"
        )
    return shape


def _read_records(path: Path, target: np.ndarray, total: int) -> None:
    """Fill the array `target` with the first images or labels of an MNIST-style IDX file.

    If all `total` records are read, it also checks that the file ends there.
    """
    with DecompressingReader(path) as stream:
        _read_header(stream, dimensions=(1, 3, 4))
        stream.read_into(target, f"record {len(target) - 1}")
        if len(target) == total:
            stream.check_at_end_of_file(f"its last record ({total - 1})")
