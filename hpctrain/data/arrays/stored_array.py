"""One array of one file, decoded according to the Climate and Forecast (CF) conventions.

Attributes such as `scale_factor` say how to unpack the stored numbers, and `_FillValue` marks the
gaps (missing values). A valid range and NetCDF's default fill value imply further gaps.
"""

from __future__ import annotations

import importlib
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Literal

import numpy as np

from hpctrain.errors import BackendError, DataError

DefaultFill = Literal["value", "gap", "error"]
"""What NetCDF's default fill value becomes when it is read."""

_NEUTRAL_PACKING = {"scale_factor": 1, "add_offset": 0}
_DEFAULT_FILL_VALUES = {
    "i2": -32767,
    "u2": 65535,
    "i4": -2147483647,
    "u4": 4294967295,
    "i8": -9223372036854775806,
    "u8": 18446744073709551614,
    "f4": 9.969209968386869e36,
    "f8": 9.969209968386869e36,
}
"""What NetCDF stores for unwritten values. Bytes are left out, since images use all 256 values."""
_SAMPLE_VALUES = 1 << 16
_NEAR_SHARE = 0.25
"""A number is near the data within this share of their span, since a sample lacks the extremes."""


def import_reader(module: str, name: object) -> Any:
    """Import an optional library that the file or array `name` needs, or raise BackendError."""
    try:
        return importlib.import_module(module)
    except ImportError as error:
        packages = "h5py" if module == "h5py" else "xarray netCDF4 zarr"
        raise BackendError(f"{name}: needs {module}: pip install {packages} ({error})") from None


@dataclass
class StoredArray:
    """An open array (N, ...) in any format."""

    name: str
    """FILE:NAME, for messages."""
    shape: tuple[int, ...]
    stored_dtype: np.dtype
    read_stored: Callable[[Any], np.ndarray]
    """Returns a new array for an index of slices and at most one array of ascending rows."""
    attributes: Mapping[str, Any] = field(default_factory=dict)
    chunks: tuple[int, ...] | None = None
    is_netcdf: bool = False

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
            if key not in self.attributes:
                continue
            declared = np.ravel(self.get_attribute(key))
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

    @property
    def is_packed(self) -> bool:
        """True if the values are the stored numbers after scaling."""
        return bool(self._packing.keys() & _NEUTRAL_PACKING.keys())

    @property
    def _has_unit(self) -> bool:
        return self.is_packed or str(self.get_attribute("units", "")) not in ("", "1")

    @cached_property
    def default_fill_value(self) -> Any:
        """The number that marks unwritten values in NetCDF, or None if it does not apply."""
        value = _DEFAULT_FILL_VALUES.get(self.stored_dtype.str[1:])
        is_replaced = "_FillValue" in self.attributes or "_Unsigned" in self._packing
        if value is None or is_replaced or not self.is_netcdf:
            return None
        # Among plain integers, that number may be a saturated pixel, a clipped signal or an id.
        kind = self.stored_dtype.kind
        if (kind == "u" and not self.is_packed) or (kind == "i" and not self._has_unit):
            return None
        return self.stored_dtype.type(value)

    @cached_property
    def valid_range(self) -> tuple[Any, Any] | None:
        """The smallest and the largest valid number, if the array declares a usable range."""
        if not any(key in self.attributes for key in ("valid_range", "valid_min", "valid_max")):
            return None
        bounds = [self.get_attribute("valid_min", -np.inf), self.get_attribute("valid_max", np.inf)]
        if np.size(self.get_attribute("valid_range")) == 2:
            bounds = list(np.ravel(self.get_attribute("valid_range")))
        are_numbers = all(isinstance(bound, int | float | np.number) for bound in bounds)
        # Images and classes have no unit, and often use a value outside the range, such as 0.
        may_be_codes = self.stored_dtype.itemsize == 1 or "flag_values" in self.attributes
        if (
            not are_numbers
            or self.stored_dtype.kind not in "iuf"
            or (may_be_codes and not self._has_unit)
        ):
            return None
        low, high = (self._apply_sign(np.array(bound))[()] for bound in bounds)
        if self.stored_dtype.kind == "f":  # a float32 value may have been rounded past its bound
            with np.errstate(over="ignore"):
                low, high = np.array([low, high]).astype(self.stored_dtype)
        elif not self.is_packed and high > np.iinfo(self.dtype).max and 0 <= low < high < 256:
            return None  # bytes from 0 to 255, which NetCDF-3 can store only as signed ones
        return (low, high) if low < high else None

    def has_range_in_unpacked_units(self) -> bool:
        """Tell from some rows whether a packed array's valid range applies after unpacking.

        CF prescribes stored units, but many files differ, such as NCEP's. Taking such a range
        literally would discard most distinct values, whereas real flags are few.
        """
        assert self.valid_range
        stored = self._sample_stored()
        is_outside = self._is_outside(self._apply_sign(stored))
        n_disputed = (is_outside & ~self._is_outside(self._unpack(stored))).sum()
        if not n_disputed:
            return any(np.isfinite(b) and b.dtype.kind == "f" for b in self.valid_range)
        return bool(n_disputed > (~is_outside).sum())

    def reaches_default_fill(self) -> bool:
        """Tell from some rows whether the stored numbers come near NetCDF's default fill value.

        Packing often uses all integers, and then stores the smallest value as -32767.
        """
        others = np.setdiff1d(self._sample_stored(), [self.default_fill_value]).astype(float)
        if not len(others):
            return False
        distance = np.abs(others - float(self.default_fill_value)).min()
        return bool(distance < _NEAR_SHARE * np.ptp(others))

    def _sample_stored(self) -> np.ndarray:
        """Return the distinct stored numbers of some rows, without the declared fill values."""
        count = max(3, _SAMPLE_VALUES // max(1, math.prod(self.shape[1:])))
        rows = np.unique(np.linspace(0, self.shape[0] - 1, min(count, 64)).astype(int))
        stored: np.ndarray = np.setdiff1d(self.read_stored(rows), self._fill_numbers)
        return stored.astype(self.stored_dtype.newbyteorder("="))

    def read(
        self,
        rows: np.ndarray,
        axis: int | None = 0,
        *,
        default_fill: DefaultFill = "value",
        applies_range: bool = False,
        range_is_unpacked: bool = False,
    ) -> np.ndarray:
        """Return the values (B, ...) of ascending, distinct rows, with NaN for gaps.

        Args:
            rows: Indices along `axis`.
            axis: The axis of rows, or None to read the whole array as one row.
            default_fill: What NetCDF's default fill value becomes. An error is a DataError.
            applies_range: Turn the values outside the valid range into gaps, as netCDF4 does.
            range_is_unpacked: Keep the values that lie in the valid range after unpacking.
        """
        is_range = rows[-1] - rows[0] == len(rows) - 1
        index = slice(rows[0], rows[-1] + 1) if is_range else rows
        if axis is None:
            stored = np.asarray(self.read_stored(...))[None]
        elif axis:
            stored = np.moveaxis(self.read_stored((*[slice(None)] * axis, index)), axis, 0)
        else:
            stored = self.read_stored(index)
        # torch supports only the native byte order.
        stored = np.require(stored, stored.dtype.newbyteorder("="), ["C_CONTIGUOUS", "WRITEABLE"])
        values = self._unpack(stored)
        gaps = [stored == fill_value for fill_value in self._fill_numbers]
        default = None if default_fill == "value" else self.default_fill_value
        # Finding the maximum is faster than comparing, and rules out the default of floats.
        if default is not None and not stored.max(initial=0) < default:
            gaps.append(stored == default)
            if default_fill == "error" and gaps[-1].any():
                raise DataError(
                    f"{self.name} has unwritten values, which the rows sampled at the start did "
                    f"not show. Declare them as gaps with the attribute missing_value = {default}"
                )
        if applies_range and self.valid_range:
            gaps.append(self._is_outside(self._apply_sign(stored)))
            if range_is_unpacked and self.is_packed:
                rounding = abs(self._packing.get("scale_factor", 0))
                gaps[-1] &= self._is_outside(values, rounding)
        for is_gap in gaps:
            if is_gap.any():
                values = values.astype(float_dtype(values.dtype), copy=False)
                np.putmask(values, is_gap, np.nan)
        return values

    def _is_outside(self, numbers: np.ndarray, margin: float = 0) -> np.ndarray:
        assert self.valid_range
        low, high = self.valid_range
        is_outside: np.ndarray = (numbers < low - margin) | (numbers > high + margin)
        return is_outside

    def _apply_sign(self, stored: np.ndarray) -> np.ndarray:
        """Apply `_Unsigned` to numbers of the stored type."""
        if "_Unsigned" not in self._packing or stored.dtype.str[1:] != self.stored_dtype.str[1:]:
            return stored
        return stored.astype(f"{'u' if stored.dtype.kind == 'i' else 'i'}{stored.itemsize}")

    def _unpack(self, stored: np.ndarray) -> np.ndarray:
        if not self._packing:
            return stored
        xarray = import_reader("xarray", f"{self.name} has {' and '.join(self._packing)}")
        attributes = dict(self._packing)
        if self.fill_values and self.is_packed:
            # The float dtype that xarray chooses depends on whether `_FillValue` is set.
            attributes["_FillValue"] = (self._fill_numbers or self.fill_values)[0]
        packed = xarray.Variable(["element"], stored.ravel(), attributes)
        values: np.ndarray = xarray.conventions.decode_cf_variable(self.name, packed).values
        return values.reshape(stored.shape)


def float_dtype(dtype: np.dtype | str) -> np.dtype:
    """Return the smallest type from float32 upward that holds the values of `dtype`."""
    return np.promote_types(dtype, np.float32)
