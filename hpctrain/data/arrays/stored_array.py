"""One array of one file, decoded according to the Climate and Forecast (CF) conventions.

Attributes such as `scale_factor` say how to unpack the stored numbers, and `_FillValue` marks the
gaps (missing values).
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np

from hpctrain.errors import BackendError, DataError

_NEUTRAL_PACKING = {"scale_factor": 1, "add_offset": 0}


def import_reader(module: str, name: object) -> Any:
    """Import an optional library that the file or array `name` needs, or raise BackendError."""
    try:
        return importlib.import_module(module)
    except ImportError as error:
        packages = "h5py" if module == "h5py" else "xarray netCDF4 zarr"
        raise BackendError(f"{name}: needs {module}: pip install {packages} ({error})") from None


@dataclass
class StoredArray:
    """An open array (N, ...) in any format. Local."""

    name: str
    """FILE:NAME, for messages."""
    shape: tuple[int, ...]
    stored_dtype: np.dtype
    read_stored: Callable[[Any], np.ndarray]
    """Returns a new array with the rows of a slice, or of ascending indices."""
    attributes: Mapping[str, Any] = field(default_factory=dict)
    rows_per_chunk: int = 1

    def get_attribute(self, key: str, default: Any = None) -> Any:
        """Return an attribute as a number or text, which HDF5 may hold as an array or as bytes."""
        if key not in self.attributes:
            return default
        value = self.attributes[key]
        if isinstance(value, np.ndarray | list) and np.size(value) == 1:
            value = np.ravel(value)[0]
        return value.decode(errors="replace") if isinstance(value, bytes) else value

    @cached_property
    def fill_values(self) -> list[Any]:
        """The stored numbers that mark a gap."""
        values: list[Any] = []
        kind = self.stored_dtype.kind
        for key in ("_FillValue", "missing_value"):
            declared = np.ravel(self.get_attribute(key, []))
            # A boolean attribute is a flag. As a fill value, it would turn every 0 or 1 into a gap.
            if declared.dtype == bool:
                continue
            # Cast to the stored dtype: a float32 array often declares 1e20 as a float64, which
            # equals no float32 value. Text such as "N/A" fails the cast and is ignored.
            with suppress(ValueError, TypeError, OverflowError), np.errstate(all="ignore"):
                stored = declared.astype(self.stored_dtype)
                if kind == "f" or "_Unsigned" in self._packing:
                    values += list(stored)
                elif kind in "iu":
                    # Only values that the integer type holds exactly can occur in the data.
                    values += list(stored[stored == declared.astype(float)])
        return list(dict.fromkeys(values))

    @cached_property
    def _fill_numbers(self) -> list[Any]:
        return [value for value in self.fill_values if not np.isnan(value)]

    @cached_property
    def _packing(self) -> dict[str, Any]:
        """The attributes that convert stored numbers to values: scale, offset and signedness."""
        packing: dict[str, Any] = {}
        for key, neutral in _NEUTRAL_PACKING.items():
            value = self.get_attribute(key, neutral)
            if not isinstance(value, int | float | np.number):
                raise DataError(
                    f"{self.name}: its {key} is {value!r}, but it must be one number. Correct the "
                    "file, or set data.decode = false to use the stored numbers"
                )
            if key in self.attributes:
                packing[key] = value
        if all(value == _NEUTRAL_PACKING[key] for key, value in packing.items()):
            packing = {}
        # `_Unsigned` says that stored signed integers are to be read as unsigned, or the reverse.
        unsigned = str(self.get_attribute("_Unsigned"))
        becomes_unsigned = self.stored_dtype.kind == "i" and unsigned == "true"
        becomes_signed = self.stored_dtype.kind == "u" and unsigned == "false"
        if becomes_unsigned or becomes_signed:
            packing["_Unsigned"] = unsigned
        return packing

    @property
    def dtype(self) -> np.dtype:
        """The type of the unpacked values, before gaps turn integers into floats."""
        return self._unpack(np.zeros(1, self.stored_dtype.newbyteorder("="))).dtype

    def read(self, rows: np.ndarray) -> np.ndarray:
        """Return the values of ascending, distinct rows, with NaN for gaps."""
        is_range = rows[-1] - rows[0] == len(rows) - 1
        stored = self.read_stored(slice(rows[0], rows[-1] + 1) if is_range else rows)
        # torch supports only the native byte order.
        stored = np.require(stored, stored.dtype.newbyteorder("="), ["C_CONTIGUOUS", "WRITEABLE"])
        values = self._unpack(stored)
        for fill_value in self._fill_numbers:
            values = values.astype(float_dtype(values.dtype), copy=False)
            np.putmask(values, stored == fill_value, np.nan)
        return values

    def _unpack(self, stored: np.ndarray) -> np.ndarray:
        if not self._packing:
            return stored
        xarray = import_reader("xarray", f"{self.name} has {' and '.join(self._packing)}")
        attributes = dict(self._packing)
        if self.fill_values and attributes.keys() & _NEUTRAL_PACKING.keys():
            # The float dtype that xarray chooses depends on whether `_FillValue` is set.
            attributes["_FillValue"] = (self._fill_numbers or self.fill_values)[0]
        packed = xarray.Variable(["element"], stored.ravel(), attributes)
        values: np.ndarray = xarray.conventions.decode_cf_variable(self.name, packed).values
        return values.reshape(stored.shape)


def float_dtype(dtype: np.dtype | str) -> np.dtype:
    """Return the smallest type from float32 upward that holds the values of `dtype`."""
    return np.promote_types(dtype, np.float32)
