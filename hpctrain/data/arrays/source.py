"""Opens input and target arrays stored in NumPy (.npy, .npz) or HDF5 files."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.arrays.dataset import OnDiskArrayDataset
from hpctrain.data.file_io import DataSearchPath, check_regular_file
from hpctrain.errors import BackendError, DataError, HpctrainError

HDF5_SUFFIXES = (".h5", ".hdf5", ".hdf", ".he5", ".nc")


def open_array_datasets(
    root: str, inputs: str, targets: str, test_inputs: str, test_targets: str
) -> tuple[OnDiskArrayDataset, OnDiskArrayDataset | None]:
    """Open the array files and return (training set, validation set or None). Local.

    Raises:
        DataError: a file or array is missing or holds no numbers, or two differ in length.
        BackendError: h5py is not installed.
    """
    if bool(test_inputs) != bool(test_targets):
        raise DataError("data.test_inputs and data.test_targets: give both or neither")
    train = _open_split(root, inputs, targets, "")
    if (test_inputs, test_targets) == (inputs, targets):
        return train, train
    return train, _open_split(root, test_inputs, test_targets, "test_") if test_inputs else None


def _open_split(root: str, inputs: str, targets: str, prefix: str) -> OnDiskArrayDataset:
    """Open and validate the input and target arrays of the training or the validation set."""
    names = ((inputs, "inputs"), (targets, "targets"))
    arrays = [open_array(root, name, prefix + key) for name, key in names]
    for array, (name, _) in zip(arrays, names, strict=True):
        if array.dtype.kind not in "biufc":
            raise DataError(f"{name} is an array of {array.dtype}; it must hold numbers")
        if not array.shape:
            raise DataError(f"{name} is a single number; it must hold a row for each sample")
        if array.dtype.char in "gG":  # longdouble
            raise DataError(
                f"{name} is an array of {array.dtype}, which torch does not know; save it as "
                'float64: array.astype("float64")'
            )
    if len(arrays[0]) != len(arrays[1]):
        raise DataError(
            f"{inputs} has {len(arrays[0]):,} rows and {targets} {len(arrays[1]):,}: they must be "
            "of the same samples"
        )
    return OnDiskArrayDataset(*arrays)


def open_array(root: str, name: str, key: str) -> Any:
    """Open an array in a NumPy or HDF5 file, memory-mapped where the format allows. Local.

    `name` is FILE, or FILE:NAME for one of several arrays in the file.
    """
    file, _, member = name.partition(":")
    path = DataSearchPath.resolve(root).find_file(f"the array of data.{key}", [file], key=key)
    check_regular_file(path)
    if path.suffix not in HDF5_SUFFIXES:
        _check_is_numpy_file(path)
    try:
        if path.suffix in HDF5_SUFFIXES:
            return _get_named_array(_open_hdf5(path), member, path, key)
        loaded = np.load(path, mmap_mode="r", allow_pickle=False)
        if path.suffix != ".npz":
            return loaded
        with loaded:
            return _get_named_array(loaded, member, path, key)
    except HpctrainError:
        raise
    except Exception as error:  # NumPy reads a header as Python text, and h5py raises what it likes
        if "allow_pickle" in str(error):
            raise DataError(
                f"{name} is an array of Python objects, which may be programs, and it must hold "
                "numbers; save it with a type, such as array.astype(float)"
            ) from None
        raise DataError(f"{path}: cannot be read as arrays: {error}") from None


def _get_named_array(archive: Any, name: str, path: Path, key: str) -> Any:
    """Return the named array of an .npz or HDF5 file, or raise with the names that exist."""
    if name not in archive or not hasattr(array := archive[name], "shape"):
        names = ", ".join(list(archive)[:10])
        raise DataError(
            f'{path}: no array "{name}"; write data.{key} = "{path.name}:NAME" with one of {names}'
        )
    return array


def _open_hdf5(path: Path) -> Any:
    try:
        import h5py
    except ImportError:
        raise BackendError(f"{path}: needs h5py: pip install h5py") from None
    # The file is only read, and some file systems do not support locks.
    return h5py.File(path, "r", locking=False)


def _check_is_numpy_file(path: Path) -> None:
    """Check that a file is .npy or .npz: NumPy treats any other file as an unsafe pickle."""
    try:
        with open(path, "rb") as file:
            start = file.read(6)
    except OSError as error:
        raise DataError(f"{path}: cannot be read: {error.strerror}") from None
    if not start.startswith((b"\x93NUMPY", b"PK")):
        raise DataError(
            f"{path}: is not a NumPy or HDF5 array ({', '.join(HDF5_SUFFIXES)}). Tables of text "
            '(CSV) are read by data.kind = "table"'
        )
