"""Makes small series of fields whose values tell their coordinates, and reads them as samples."""

from __future__ import annotations

from contextlib import closing

import numpy as np

from tests.support.array_files import load_arrays, read_all

UNET = {"kind": "unet", "channels": [3]}


def make_series(rows=20, *, freq="D", levels=None, noise=0.0):
    """Return fields "v" in K whose hundreds count the rows, and whose rest counts the points."""
    import xarray

    coordinates = {
        "time": xarray.date_range("2001-01-01", periods=rows, freq=freq),
        "level": levels or [0],
        "lat": ("lat", [30.1, 20.1, 10.1, 0.1], {"units": "degrees_north"}),
        "lon": ("lon", [0.1, 90.1, 180.1, 270.1], {"units": "degrees_east"}),
    }
    points = np.arange(16.0 * len(coordinates["level"])).reshape(-1, 4, 4)
    values = 100 * np.arange(rows)[:, None, None, None] + points
    values += noise * np.random.default_rng(0).standard_normal(values.shape)
    series = xarray.DataArray(values, coordinates, tuple(coordinates), "v", {"units": "K"})
    return series if levels else series.squeeze("level", drop=True)


def shift(series, axis, offset):
    return series.assign_coords({axis: series[axis].copy(data=series[axis].values + offset)})


def forecast_of(name="a.nc:v", **keys):
    return {"inputs": [name], "targets": [name], "lead": 1} | keys


def read_samples(**keys):
    """Return the inputs and targets of training, those of validation, and the warnings."""
    with closing(load_arrays(**keys)) as data:
        return read_all(data.train), read_all(data.test), list(data.warnings)


def row_numbers(fields):
    """Return the row of `make_series` that each channel of the samples (N, C, H, W) holds."""
    return (fields[:, :, 0, 0] // 100).astype(int).tolist()
