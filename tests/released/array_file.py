"""Writes the data files of the stored run `0.7.0/arrays`, and of the stored forecasts."""

from __future__ import annotations

from pathlib import Path

import numpy as np


def write_array_file(folder: Path) -> None:
    """Write `fields.h5`, whose inputs carry a `scale_factor` that the release ignored."""
    import h5py

    inputs_ND = (np.arange(120 * 6).reshape(120, 6) ** 2 % 127 - 63) / 64
    with h5py.File(folder / "fields.h5", "w", libver="earliest") as file:
        file["x"] = inputs_ND.astype("<f4")
        file["x"].attrs["scale_factor"] = 0.25
        file["y"] = (inputs_ND[:, :2] - inputs_ND[:, 2:4] + 3).astype("<f4")


def write_netcdf_file(folder: Path) -> None:
    """Write `months.nc`, a packed field with a gap, which release 0.8.0 decoded."""
    import netCDF4

    fill_value = -999
    packed_THW = np.arange(60 * 4 * 6).reshape(60, 4, 6) ** 2 % 127
    packed_THW[:, 0, :2] = fill_value
    axes = ("time", "latitude", "longitude")
    with netCDF4.Dataset(folder / "months.nc", "w", format="NETCDF3_CLASSIC") as file:
        for axis, length in zip(axes, packed_THW.shape, strict=True):
            file.createDimension(axis, length)
        variable = file.createVariable("sst", "i2", axes, fill_value=fill_value)
        variable[:] = packed_THW
        variable.setncatts({"scale_factor": 0.25, "add_offset": 270.0})
