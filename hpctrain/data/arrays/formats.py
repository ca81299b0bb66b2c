"""Opens NumPy, HDF5, NetCDF and Zarr files behind one interface."""

from __future__ import annotations

import importlib
import os
import posixpath
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.arrays import hdf5
from hpctrain.data.arrays.stored_array import StoredArray, import_reader
from hpctrain.data.file_io import check_memmap_not_truncated, check_regular_file
from hpctrain.errors import DataError, HpctrainError

HDF5_SUFFIXES = (".h5", ".hdf5", ".hdf", ".he5", ".nc")
ZARR_METADATA = ("zarr.json", ".zmetadata", ".zarray", ".zgroup")

_HDF4_SIGNATURE = b"\x0e\x03\x13\x01"
_OTHER_FORMATS = {
    b"MATLAB 7.3": "a MATLAB 7.3 file, which is HDF5 with the axes reversed. If the samples lie "
    "along MATLAB's last axis, give it the suffix .h5; otherwise transpose the arrays first",
    b"MATLAB": "a MATLAB file. Read it with scipy.io.loadmat, and save it with numpy.savez",
    b"GRIB": "a GRIB file. Convert it to NetCDF, for example with grib_to_netcdf",
    _HDF4_SIGNATURE: "an HDF4 file. Convert it with h4toh5",
    b"PK": "a zip archive without the suffix .npz. Unpack it, or rename it if NumPy wrote it",
}
"""Maps the first bytes of an unsupported file to its description and advice for the user."""


class ArrayFile(ABC):
    """An open file of named arrays."""

    def __init__(self, path: Path, content: Any) -> None:
        self.path = path
        self._content = content
        self._arrays: dict[str, StoredArray] = {}
        self._coordinates: dict[object, np.ndarray | None] = {}

    def get_array(self, name: str, *, decode: bool = True) -> StoredArray:
        """Return an array that stays open with the file; `decode=False` omits its attributes.

        Raises:
            DataError: The array cannot be read.
        """
        if name not in self._arrays:
            label = f"{self.path}:{name}".removesuffix(":")
            with explain_read_errors(label):
                self._arrays[name] = self._open_array(name, label)
        array = self._arrays[name]
        return array if decode else replace(array, attributes={}, is_netcdf=False)

    def read_coordinate(self, name: str, shape: tuple[int, ...]) -> np.ndarray | None:
        """Return the numbers or labels of an array, if it exists and has this shape."""
        if (name, shape) not in self._coordinates:
            self._coordinates[name, shape] = self._read_coordinate(name, shape)
        return self._coordinates[name, shape]

    def _read_coordinate(self, name: str, shape: tuple[int, ...]) -> np.ndarray | None:
        if not self.has_array(name):
            return None
        array = self.get_array(name)
        if array.stored_dtype == "S1" and array.shape[:-1] == shape != ():  # NetCDF-3's strings
            rows = array.read_stored(...)
            return np.array([os.fsdecode(row.tobytes().rstrip(b"\0 ")) for row in rows])
        if array.shape != shape or array.stored_dtype.kind not in "iufOSTU":
            return None
        if array.stored_dtype.kind not in "iuf":
            labels = np.ravel(array.read_stored(...)).tolist()
            return np.array([os.fsdecode(x) if isinstance(x, bytes) else str(x) for x in labels])
        return array.read(np.zeros(1, int), axis=None).reshape(shape)

    @abstractmethod
    def _open_array(self, name: str, label: str) -> StoredArray: ...

    def has_array(self, name: str) -> bool:
        """Return True if `name` is an array of this file, and not a group."""
        return name in self._content and hasattr(self._content[name], "shape")

    def list_names(self) -> list[str]:
        """Return the arrays and groups at the top of the file."""
        return list(self._content)

    def list_dimensions(self, name: str) -> list[str]:
        """Return the names of an array's axes, if the file has any."""
        return []

    def check_complete(self, name: str) -> None:  # noqa: B027 - most libraries notice it themselves
        """Raise DataError if the library would make up values for a missing part of an array."""

    def close(self) -> None:
        """Close the file and its arrays."""
        self._arrays.clear()
        if hasattr(self._content, "close"):
            self._content.close()


class _NumpyFile(ArrayFile):
    def has_array(self, name: str) -> bool:
        return isinstance(self._content, np.ndarray) or name in self._content.files

    def _read_coordinate(self, name: str, shape: tuple[int, ...]) -> np.ndarray | None:
        # pandas saves times as Python objects, which are never loaded. Training needs no times.
        with suppress(DataError):
            return super()._read_coordinate(name, shape)
        return None

    def _open_array(self, name: str, label: str) -> StoredArray:
        array = self._content if isinstance(self._content, np.ndarray) else self._content[name]

        def read(rows: Any) -> np.ndarray:
            check_memmap_not_truncated(array)
            # A slice gives a view, which must be copied. Indices give a copy already.
            return (
                np.asarray(array[rows]) if isinstance(rows, np.ndarray) else np.array(array[rows])
            )

        return StoredArray(label, array.shape, array.dtype, read)


class _Hdf5File(ArrayFile):
    """An HDF5 or NetCDF-4 file, read with h5py. Only packed (scaled) values need xarray."""

    def __init__(self, path: Path, content: Any) -> None:
        super().__init__(path, content)
        self._datasets: dict[str, Any] = {}

    def _find(self, name: str) -> Any:
        if name not in self._datasets:
            self._datasets[name] = hdf5.find_dataset(self._content, name)
        return self._datasets[name]

    def has_array(self, name: str) -> bool:
        return self._find(name) is not None

    def _open_array(self, name: str, label: str) -> StoredArray:
        dataset = self._find(name) if self.has_array(name) else self._content[name]  # which raises
        chunks = dataset.chunks
        if chunks:
            hdf5.load_filters(dataset, label)
        # A virtual dataset's source files may need compression plugins. Only rank 0 inspects those
        # files, so every rank loads the plugins in advance.
        if dataset.is_virtual:
            with suppress(ImportError):
                importlib.import_module("hdf5plugin")
        read = dataset.__getitem__
        if chunks or dataset.is_virtual:
            read = partial(hdf5.read_by_chunk, dataset, chunks[0] if chunks else 1)
        attributes = hdf5.Attributes(dataset)
        is_netcdf = "DIMENSION_LIST" in attributes and (
            self.path.suffix in (".nc", ".nc4") or "_NCProperties" in self._content.attrs
        )
        return StoredArray(label, dataset.shape, dataset.dtype, read, attributes, chunks, is_netcdf)

    def _read_coordinate(self, name: str, shape: tuple[int, ...]) -> np.ndarray | None:
        dataset = self._find(name)
        if dataset is None:
            return None
        values = hdf5.read_plain_numbers(dataset) if dataset.shape == shape else None
        if values is None:
            return super()._read_coordinate(name, shape)
        # NetCDF-4 stores a dimension without a coordinate as an array of zeros, and marks that
        # array with this text in its NAME attribute.
        if not values.any() and "not a netCDF variable" in str(dataset.attrs.get("NAME")):
            return None
        return values

    def list_dimensions(self, name: str) -> list[str]:
        try:
            return hdf5.name_axes(self._find(name), self.get_array(name).attributes)
        except (RuntimeError, OSError, ValueError, IndexError):
            # A dataset copied from another file may refer to dimension scales that were not copied.
            return []

    def check_complete(self, name: str) -> None:
        hdf5.check_virtual_sources(self._find(name), f"{self.path}:{name}")

    def close(self) -> None:
        self._datasets.clear()
        super().close()


class _Netcdf3File(ArrayFile):
    def _open_array(self, name: str, label: str) -> StoredArray:
        array = self._content.variables[name]
        return StoredArray(
            label,
            array.shape,
            array.dtype,
            lambda rows: np.array(array[rows]),
            array.attrs,
            is_netcdf=True,
        )

    def has_array(self, name: str) -> bool:
        return name in self._content.variables

    def list_dimensions(self, name: str) -> list[str]:
        return list(self._content.variables[name].dims)

    def check_complete(self, name: str) -> None:
        size = self.path.stat().st_size
        if size < self._content.nbytes:
            raise DataError(
                f"{self.path}: is truncated: it has {size:,} bytes, and its variables need "
                f"{self._content.nbytes:,}. Copy it again"
            )


class _ZarrStore(ArrayFile):
    def _open_array(self, name: str, label: str) -> StoredArray:
        array = self._find(name)
        attributes = dict(array.attrs)
        if "_ARRAY_DIMENSIONS" in attributes or isinstance(attributes.get("_FillValue"), str):
            # xarray has its own ways to store _FillValue, which differ between Zarr 2 and 3.
            place = self.path / name.strip("/")
            backend = import_reader("xarray", label).backends.ZarrStore
            group = backend.open_group(str(place.parent), consolidated=False)
            attributes = group.open_store_variable(place.name).attrs
        read = array.get_orthogonal_selection if array.shape else array.__getitem__
        return StoredArray(label, array.shape, array.dtype, read, attributes, array.chunks)

    def _find(self, name: str) -> Any:
        return self._content[posixpath.normpath(name)] if name else self._content

    def has_array(self, name: str) -> bool:
        if hasattr(self._content, "shape"):  # the store is a single array
            return not name
        return bool(name) and super().has_array(name)

    def list_names(self) -> list[str]:
        return [] if hasattr(self._content, "shape") else super().list_names()

    def list_dimensions(self, name: str) -> list[str]:
        array = self._find(name)
        names = getattr(getattr(array, "metadata", None), "dimension_names", None)
        return list(names or array.attrs.get("_ARRAY_DIMENSIONS", []))


def open_array_file(path: Path) -> ArrayFile:
    """Open a file or a Zarr store, detecting the format from its content.

    Raises:
        DataError: It has another format, or cannot be read.
        BackendError: The library for its format is not installed.
    """
    check_regular_file(path)
    with explain_read_errors(str(path)):
        if path.is_dir():
            if not any((path / name).exists() for name in ZARR_METADATA):
                raise DataError(
                    f"{path}: is a folder, but no Zarr store. Name its files by a pattern, such "
                    f'as "{path.name}/*.nc:NAME"'
                )
            return _ZarrStore(path, import_reader("zarr", path).open(str(path), mode="r"))
        with open(path, "rb") as file:
            start = file.read(16)
        if start.startswith(b"CDF"):
            import_reader("netCDF4", f"{path} is NetCDF-3")
            xarray = import_reader("xarray", f"{path} is NetCDF-3")
            content = xarray.open_dataset(path, engine="netcdf4", decode_cf=False, cache=False)
            return _Netcdf3File(path, content)
        if start.startswith(b"PK") and path.suffix == ".npz":
            return _NumpyFile(path, np.lib.npyio.NpzFile(path))  # type: ignore[arg-type]
        if start.startswith(b"\x93NUMPY"):
            return _NumpyFile(path, np.load(path, mmap_mode="r", allow_pickle=False))
        # An HDF5 file may begin with a user-defined header instead of its signature, so also accept
        # an HDF5 suffix unless the first bytes show another format.
        is_disguised = start.startswith((b"GRIB", _HDF4_SIGNATURE, b"PK\x03\x04"))
        if start.startswith(b"\x89HDF") or (path.suffix in HDF5_SUFFIXES and not is_disguised):
            return _Hdf5File(path, hdf5.open_hdf5(path))
    raise DataError(f"{path}: is {_describe_other_format(path, start)}")


def _describe_other_format(path: Path, start: bytes) -> str:
    if path.suffix in (".pt", ".pth"):
        return "a PyTorch file. Save its tensors with numpy.save, or load it in a dataset function"
    for signature, description in _OTHER_FORMATS.items():
        if start.startswith(signature):
            return description
    return (
        "not a NumPy array, nor HDF5, NetCDF or Zarr. Tables of text (CSV) are read by "
        'data.kind = "table"'
    )


@contextmanager
def explain_read_errors(name: str) -> Iterator[None]:
    """Turn whatever a library raises for the file or array `name` into a DataError."""
    try:
        yield
    except HpctrainError:
        raise
    except Exception as error:
        if "allow_pickle" in str(error):
            raise DataError(
                f"{name} is an array of Python objects, whose loading could run code. It must hold "
                "numbers; save it with a type, such as array.astype(float)"
            ) from None
        raise DataError(f"{name}: cannot be read as arrays: {error}") from None
