"""Arrays in files: NumPy's .npy and .npz, and HDF5."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.file_io import Root, require_regular
from hpctrain.data.sources.array_rows import Rows
from hpctrain.errors import BackendError, DataError, HpctrainError

HDF5 = (".h5", ".hdf5", ".hdf", ".he5", ".nc")


def open_arrays(
    root: str, inputs: str, targets: str, test_inputs: str, test_targets: str
) -> tuple[Rows, Rows | None]:
    """The data sets for training and evaluations. Local.

    Raises:
        DataError: a file or array is missing or holds no numbers, or two differ in length.
        BackendError: h5py is not installed.
    """
    if bool(test_inputs) != bool(test_targets):
        raise DataError("data.test_inputs and data.test_targets: give both or neither")
    train = _rows(root, inputs, targets, "")
    if (test_inputs, test_targets) == (inputs, targets):
        return train, train
    return train, _rows(root, test_inputs, test_targets, "test_") if test_inputs else None


def _rows(root: str, inputs: str, targets: str, prefix: str) -> Rows:
    wanted = ((inputs, "inputs"), (targets, "targets"))
    found = [_array(root, name, prefix + key) for name, key in wanted]
    for array, (name, _) in zip(found, wanted, strict=True):
        if array.dtype.kind not in "biufc":
            raise DataError(f"{name} is an array of {array.dtype}; it must hold numbers")
        if not array.shape:
            raise DataError(f"{name} is a single number; it must hold a row for each sample")
        if array.dtype.char in "gG":  # longdouble
            raise DataError(
                f"{name} is an array of {array.dtype}, which torch does not know; save it as "
                'float64: array.astype("float64")'
            )
    if len(found[0]) != len(found[1]):
        raise DataError(
            f"{inputs} has {len(found[0]):,} rows and {targets} {len(found[1]):,}: they must be of "
            "the same samples"
        )
    return Rows(*found)


def _find(root: str, file: str, key: str) -> Path:
    return Root.of(root).find(f"the array of data.{key}", [file], key=key)


def _array(root: str, name: str, key: str) -> Any:
    file, _, inside = name.partition(":")
    path = _find(root, file, key)
    require_regular(path)
    if path.suffix not in HDF5:
        _require_numpy(path)
    try:
        if path.suffix in HDF5:
            return _inside(_hdf5(path), inside, path, key)
        loaded = np.load(path, mmap_mode="r", allow_pickle=False)
        if path.suffix != ".npz":
            return loaded
        with loaded:
            return _inside(loaded, inside, path, key)
    except HpctrainError:
        raise
    except Exception as error:  # NumPy reads a header as Python text, and h5py raises what it likes
        if "allow_pickle" in str(error):
            raise DataError(
                f"{name} is an array of Python objects, which may be programs, and it must hold "
                "numbers; save it with a type, such as array.astype(float)"
            ) from None
        raise DataError(f"{path}: cannot be read as arrays: {error}") from None


def _inside(holder: Any, name: str, path: Path, key: str) -> Any:
    if name not in holder or not hasattr(found := holder[name], "shape"):
        names = ", ".join(list(holder)[:10])
        raise DataError(
            f'{path}: no array "{name}"; write data.{key} = "{path.name}:NAME" with one of {names}'
        )
    return found


def _hdf5(path: Path) -> Any:
    try:
        import h5py
    except ImportError:
        raise BackendError(f"{path}: needs h5py: pip install h5py") from None
    # Nobody writes there, and some file systems know no locks.
    return h5py.File(path, "r", locking=False)


def _require_numpy(path: Path) -> None:
    """NumPy takes all that it does not know for a pickle, which may be a program."""
    try:
        with open(path, "rb") as file:
            start = file.read(6)
    except OSError as error:
        raise DataError(f"{path}: cannot be read: {error.strerror}") from None
    if not start.startswith((b"\x93NUMPY", b"PK")):
        raise DataError(
            f"{path}: is no array of NumPy or HDF5 ({', '.join(HDF5)}). Tables of text (CSV) are "
            'read by data.kind = "table"'
        )
