"""The same physical data give the same samples, however the files arrange them."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from hpctrain.data.arrays.fields import Fields
from tests.support.array_files import load_arrays, read_all
from tests.support.field_files import make_series

TIME_UNITS = ["days since 2001-01-01", "hours since 1900-01-01 06:00", "seconds since 1970-01-01"]
SEEDS_PER_CASE = 25


def rearrange(rng, part, *, keeps_time_first):
    """Return the fields with other directions, longitudes, precision, names and order of axes."""
    part = part.isel(level=rng.permutation(part.sizes["level"]))
    part = part.isel({axis: slice(None, None, rng.choice([1, -1])) for axis in part.dims})
    if rng.random() < 0.5:
        part = part.assign_coords(lon=(part.lon + 180) % 360 - 180).sortby("lon")
    if rng.random() < 0.5:
        part = part.assign_coords(lat=part.lat.astype("f4"), lon=part.lon.astype("f4"))
    part = part.transpose(*rng.permutation(part.dims).tolist())
    if keeps_time_first:
        part = part.transpose("time", ...)
    elif part.sizes["time"] == 1:
        part = part.squeeze("time")
    if rng.random() < 0.3:
        part = part.rename(lat="latitude", lon="longitude", level="pressure_level")
    return part.assign_attrs(units=str(rng.choice(["K", "kelvin"])))


def write_rearranged(rng, series, folder, *, keeps_time_first=False):
    Path(folder).mkdir()
    cuts = np.sort(rng.choice(np.arange(1, len(series)), rng.integers(0, 5), replace=False))
    for rows in np.split(np.arange(len(series)), cuts):
        part = rearrange(rng, series[rows], keeps_time_first=keeps_time_first)
        path = f"{folder}/{rng.bytes(4).hex()}.data"
        encoding = {"time": {"units": str(rng.choice(TIME_UNITS)), "dtype": "f8"}}
        form = str(rng.choice(["NETCDF4", "NETCDF3_64BIT", "zarr"], p=[0.7, 0.2, 0.1]))
        if form == "zarr":
            part.to_zarr(path, encoding=encoding, consolidated=False)
        else:
            part.to_netcdf(path, encoding=encoding, format=form)
    return f"{folder}/*.data:v"


def select_by_coordinate(series, axes):
    """Return the series with the axes and the points in the order that the run describes."""
    names = [{"latitude": "lat", "longitude": "lon", "level": "level"}[axis.role] for axis in axes]
    points = {name: np.array(axis.values) for name, axis in zip(names, axes, strict=True)}
    points["lon"] %= 360
    return series.sel(points, method="nearest", tolerance=1e-4).transpose("time", *names).values


@pytest.mark.slow
@pytest.mark.ci_cases("0")
@pytest.mark.parametrize("first_seed", range(0, 300, SEEDS_PER_CASE))
def test_rearranged_files_give_the_same_samples_by_coordinate(first_seed):
    whole = make_series(24, levels=[1000, 850, 500, 250])
    days = [*range(9), *range(12, 24)]
    for seed in range(first_seed, first_seed + SEEDS_PER_CASE):
        rng = np.random.default_rng(seed)
        lead = int(rng.integers(0, 3))
        inputs = write_rearranged(rng, whole[days], f"x{seed}", keeps_time_first=not lead)
        targets = write_rearranged(rng, -whole[days], f"y{seed}")
        with closing(load_arrays(inputs=inputs, targets=targets, lead=lead)) as data:
            x, y = map(np.concatenate, zip(read_all(data.train), read_all(data.test), strict=True))
        if not lead:  # only forecasts are sorted
            order = x.max((1, 2, 3)).argsort()
            x, y = x[order], y[order]
        expected = select_by_coordinate(whole, Fields.from_json(data.fields).inputs[0].axes)
        starts = np.array([day for day in days if day + lead in days])
        assert np.array_equal(x, expected[starts]), seed
        assert np.array_equal(y, -expected[starts + lead]), seed
        hole = ["from 2001-01-09 to 2001-01-13" in text for text in data.warnings]
        assert hole == [True] * bool(lead), seed
