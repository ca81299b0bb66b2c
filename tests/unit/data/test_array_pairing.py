"""A new run is refused if the coordinates of its arrays leave doubt about what belongs together."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import numpy as np
import pytest

import hpctrain
from hpctrain.cli.check_config import check
from hpctrain.data import ArrayFiles
from hpctrain.errors import DataError, DataMismatchError
from hpctrain.transport.threads.rank_thread_scheduler import RankError
from tests.support.array_files import load_arrays, train
from tests.support.field_files import UNET, forecast_of, make_series, read_samples, shift

pytestmark = pytest.mark.slow

PAIRS = {"inputs": "x*.nc:v", "targets": "y*.nc:v"}
HELD_OUT = {"test_inputs": ["b.nc:v"], "test_targets": ["b.nc:v"]}


def write(**files):
    for name, series in files.items():
        series.to_netcdf(f"{name}.nc")


def list_dates(start, **options):
    import xarray

    return xarray.date_range(start, periods=20, use_cftime=True, **options)


def days_later(series, days):
    return shift(series, "time", np.timedelta64(int(24 * days), "h"))


def stations(names):
    series = make_series()[:, 0].drop_vars(["lat", "lon"]).rename(lon="station")
    return series.assign_coords(station=list(names))


def write_shifted_second_input():
    write(x=make_series(), y=days_later(make_series(), 1))
    return {"inputs": ["x.nc:v", "y.nc:v"], "targets": "x.nc:v"}


def write_shifted_validation_targets():
    write(a=make_series(), b=make_series(), c=days_later(make_series(), -2))
    return forecast_of(**HELD_OUT | {"test_targets": ["c.nc:v"]})


def write_means_of_the_previous_month():
    months = make_series(freq="MS")
    write(x=months, y=days_later(months, -15))
    return PAIRS


def write_days_of_another_calendar():
    days = list_dates("2011-02-20", calendar="360_day")
    write(x=make_series(), y=make_series().assign_coords(time=days))
    return PAIRS


def write_other_stations():
    write(x=stations("ABCD"), y=stations("ABCE"))
    return PAIRS


def write_static_field_of_another_area():
    write(a=make_series(), z=shift(make_series()[0], "lat", 50))
    return forecast_of(inputs=["a.nc:v", "z.nc:v"])


def write_later_file_on_a_shifted_grid():
    write(x1=make_series()[:10], x2=shift(make_series()[10:], "lat", 10))
    return {"inputs": "x*.nc:v", "targets": "x*.nc:v"}


def write_series_that_moves_to_another_area():
    write(x2=make_series()[:10], x1=shift(make_series()[10:], "lat", 50))
    return forecast_of("x*.nc:v")


def write_tiles_whose_targets_are_swapped():
    north = shift(make_series()[10:], "lat", 50)
    south = make_series()[:10]
    write(x1=south, x2=north, y1=shift(south, "lat", 50), y2=shift(north, "lat", -50))
    return PAIRS


def write_validation_on_other_levels():
    write(a=make_series(levels=[500, 850]), b=make_series(levels=[700, 850]))
    return forecast_of(**HELD_OUT)


def write_validation_with_another_time_step():
    write(a=make_series(), b=make_series(freq="6h"))
    return forecast_of(**HELD_OUT)


@pytest.mark.parametrize(
    ("write_files", "message"),
    [
        (write_shifted_second_input, "y.nc:v has the time 2001-01-02 .* data.lead"),
        (write_shifted_validation_targets, "c.nc:v has the time 2000-12-30"),
        (write_means_of_the_previous_month, "has the time 2000-12-17"),
        (write_days_of_another_calendar, "has the time 2011-02-20"),
        (write_other_stations, "station = A, B, C, E"),
        (write_static_field_of_another_area, "z.nc:v has lat = 80.1"),
        (write_later_file_on_a_shifted_grid, "x2.nc:v has lat = 40.1"),
        (write_series_that_moves_to_another_area, "x1.nc:v has lat = 80.1"),
        (write_tiles_whose_targets_are_swapped, r"y\d.nc:v has lat"),
        (write_validation_on_other_levels, "b.nc:v has level = 700"),
        (write_validation_with_another_time_step, "b.nc:v has time steps of 6 hours"),
    ],
)
def test_doubtful_pairs_are_refused_unless_alignment_is_off(write_files, message):
    keys = write_files()
    with pytest.raises(DataMismatchError, match=f"{message}.* data.align = false"):
        load_arrays(**keys)
    if write_files is not write_static_field_of_another_area:  # which needs the alignment
        load_arrays(**keys, align=False).close()


@pytest.mark.parametrize(
    "change",
    [
        lambda v: v[::-1, ::-1].transpose("time", "lon", "lat"),
        lambda v: days_later(v, 0.25),
        lambda v: v.assign_coords(lat=v.lat.round(), lon=v.lon.round()),
        lambda v: v.assign_coords(lon=(v.lon + 180) % 360 - 180).sortby("lon"),
    ],
    ids=["reversed", "later on the same day", "rounded", "other longitudes"],
)
def test_coordinates_that_leave_no_doubt_pair_the_arrays(change):
    write(x=make_series(), y=change(make_series()))
    assert np.array_equal(*read_samples(**PAIRS)[0])


@pytest.mark.parametrize(
    ("freq", "other_freq", "calendar", "days"),
    [
        ("MS", "MS", "standard", 15),
        ("MS", "ME", "standard", 0),
        ("ME", "ME", "360_day", 0),
        ("YS", "YS", "noleap", 182),
    ],
)
def test_means_of_the_same_month_or_year_are_paired(freq, other_freq, calendar, days):
    times = list_dates("2001-01-01", freq=other_freq, calendar=calendar)
    other = make_series().assign_coords(time=times + timedelta(days))
    write(x=make_series(freq=freq), y=other)
    assert np.array_equal(*read_samples(**PAIRS)[0])


def test_predict_accepts_for_a_single_time_what_training_accepted():
    series = make_series(noise=30)
    later = days_later(series, 0.25)
    write(x=series, y=later, x0=series[:1], y0=later[:1], y1=later[1:2])
    train({"inputs": ["x.nc:v", "y.nc:v"], "targets": "x.nc:v"}, UNET)
    assert len(hpctrain.predict("run", "x0.nc,y0.nc")) == 1
    with pytest.raises(DataError, match="Select the same times"):
        hpctrain.predict("run", "x0.nc,y1.nc")


def test_tiles_other_levels_and_another_resolution_need_no_common_grid():
    south = make_series()[:10]
    north = shift(make_series()[10:], "lat", 30)  # the tiles share a row of points
    write(x1=south, x2=north, y1=south, y2=north)
    assert np.array_equal(*read_samples(**PAIRS)[0])
    write(a=make_series(), b=shift(make_series(), "lat", 50))
    assert np.array_equal(*read_samples(**forecast_of(**HELD_OUT))[:2])
    write(a=make_series(levels=[500, 850]), b=make_series(levels=[700, 925]))
    assert np.array_equal(*read_samples(inputs="a.nc:v", targets="b.nc:v")[0])
    write(a=make_series().coarsen(lat=2, lon=2).mean(), b=make_series())
    assert read_samples(inputs="a.nc:v", targets="b.nc:v")[0][1].shape[1:] == (4, 4)


def test_shifted_times_stop_a_new_run_and_check_but_not_a_stored_run(monkeypatch):
    write(x=make_series(noise=30), y=days_later(make_series(noise=30), 3))
    with pytest.raises(RankError, match="data.lead .* data.align = false"):
        train(PAIRS, UNET, ranks=2)
    assert not Path("run/config.toml").exists()
    Path("a.toml").write_text('[data]\nkind = "arrays"\ninputs = "x.nc:v"\ntargets = "y.nc:v"')
    with pytest.raises(DataError, match="data.align = false"):
        check(Path("a.toml"), ["model.kind=unet", "lr.base=0.1", "train.epochs=1"])
    with monkeypatch.context() as patch:
        patch.setattr(ArrayFiles, "is_for_stored_run", True)
        whole = train(PAIRS, UNET, out="whole")
        train(PAIRS, UNET, steps=2)
    assert train(PAIRS, UNET).results == whole.results
    assert np.array_equal(hpctrain.predict("run", "x.nc"), hpctrain.predict("whole", "x.nc"))


def test_predict_refuses_unpaired_inputs_unless_the_run_was_trained_on_such(monkeypatch):
    series = make_series(noise=30)
    north = shift(series, "lat", 50)
    write(x=series, y=series, late=days_later(series, 3), north=north)
    train({"inputs": ["x.nc:v", "y.nc:v"], "targets": "x.nc:v"}, UNET)
    expected = hpctrain.predict("run", "x.nc,y.nc")
    assert np.array_equal(hpctrain.predict("run", "north.nc,north.nc"), expected)
    for name, message in (("late", "Select the same times in both$"), ("north", "on one grid$")):
        with pytest.raises(DataError, match=message):
            hpctrain.predict("run", f"x.nc,{name}.nc")
    with monkeypatch.context() as patch:
        patch.setattr(ArrayFiles, "is_for_stored_run", True)
        train({"inputs": ["x.nc:v", "late.nc:v"], "targets": "x.nc:v"}, UNET, out="shifted")
    assert np.array_equal(hpctrain.predict("shifted", "x.nc,late.nc"), expected)


def test_a_resume_with_another_history_is_refused():
    write(a=make_series(noise=30))
    train(forecast_of(), UNET, steps=2)
    with pytest.raises(RankError, match="trained with data.history = 1 instead of 2"):
        train(forecast_of(history=2), UNET)
