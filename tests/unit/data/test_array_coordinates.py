"""Coordinates, units and gaps of array files are put in order, warned of, or refused."""

from __future__ import annotations

import json
import re
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from hpctrain.cli.check_config import check
from hpctrain.data import ArrayFiles
from hpctrain.data.arrays import implied_gaps, statistics
from hpctrain.data.arrays.unit_names import are_same_unit
from hpctrain.data.file_hashes import find_rewritten_files, hash_data_files
from hpctrain.errors import DataError
from tests.support.array_files import load_arrays, read_all, write_hdf5
from tests.support.data_files import load
from tests.support.field_files import forecast_of, make_series, read_samples, row_numbers, shift

pytestmark = pytest.mark.slow


def read_pairs(**keys):
    """Return (input row, target row) of all pairs of a forecast, and the warnings."""
    train, test, warnings = read_samples(**forecast_of("*.nc:v", **keys))
    rows = row_numbers(np.concatenate([np.concatenate(train, 1), np.concatenate(test, 1)]))
    return [tuple(pair) for pair in rows], warnings


def consecutive(*stretches):
    return [(row, row + 1) for start, stop in stretches for row in range(start, stop - 1)]


@pytest.mark.parametrize(
    ("change", "both_values"),
    [
        (lambda v: shift(v, "time", np.timedelta64(10, "D")), "2001-01-11 .* 2001-01-01"),
        (lambda v: shift(shift(v, "lon", 45), "lat", 5), "lat = 35.1, .* lat = 30.1,"),
        (lambda v: shift(v, "lat", 5).sortby("lat"), "lat = 35.1, .* lat = 30.1,"),
        (lambda v: v.assign_coords(lat=-v.lat), "lat = -30.1, .* lat = 30.1,"),
    ],
)
def test_targets_of_other_times_or_places_are_paired_by_position_only_on_request(
    change, both_values
):
    make_series().to_netcdf("x.nc")
    change(make_series()).to_netcdf("y.nc")
    with pytest.raises(DataError, match=f"{both_values}.* data.align = false"):
        load_arrays(inputs="x.nc:v", targets="y.nc:v")
    _, _, warnings = read_samples(inputs="x.nc:v", targets="y.nc:v", align=False)
    assert re.search(both_values, warnings[0])
    stored_run = ArrayFiles(inputs="x.nc:v", targets="y.nc:v").for_model("mlp", {})
    with closing(load(stored_run)) as data:
        assert np.array_equal(*read_all(data.train))
        (warning,) = data.warnings
    assert re.search(both_values, warning)


def test_targets_in_another_unit_are_another_variable():
    make_series().to_netcdf("x.nc")
    make_series().assign_attrs(units="degC").to_netcdf("y.nc")
    (inputs, targets), _, (warning,) = read_samples(inputs="x.nc:v", targets="y.nc:v")
    assert np.array_equal(inputs, targets)
    assert re.search('in "degC", .* in "K"', warning)


def test_labeled_channels_and_validation_files_take_the_order_of_training():
    series = make_series(levels=["u", "w"]).rename(level="channel")
    series.to_netcdf("a.nc")
    series[:, ::-1, ::-1].to_netcdf("b.nc")
    names = {"test_inputs": ["b.nc:v"], "test_targets": ["b.nc:v"]}
    train, test, warnings = read_samples(**forecast_of(**names))
    assert np.array_equal(train, test)
    assert not warnings


def test_a_file_for_each_day_is_one_row_and_needs_its_time():
    for row, day in enumerate(make_series(12)):
        day.to_netcdf(f"{5 * row % 12}.nc")
    assert read_pairs() == (consecutive((0, 12)), [])
    assert "counted along lat" in read_samples(**forecast_of("*.nc:v", lead=0))[2][0]
    day.drop_vars("time").to_netcdf("12.nc")
    with pytest.raises(DataError, match="12.nc:v .* along lat instead of time. Give each file"):
        read_pairs()


def test_a_forecast_along_trajectories_is_refused():
    make_series().expand_dims(member=5).to_netcdf("a.nc")
    write_hdf5("well.h5", v=(np.ones((9, 4, 3)), {"sample_varying": True}))
    for name in ("a.nc:v", "well.h5:v"):
        with pytest.raises(DataError, match="along (member|trajectory) instead of time"):
            load_arrays(**forecast_of(name))


def test_no_pair_spans_a_hole_inside_a_file():
    make_series(30)[[*range(10), *range(17, 30)]].to_netcdf("a.nc")
    pairs, (warning,) = read_pairs()
    assert pairs == consecutive((0, 10), (17, 30))
    assert "from 2001-01-10 to 2001-01-18" in warning


def test_months_are_regular_and_an_irregular_series_is_paired_by_row():
    make_series(freq="MS").to_netcdf("a.nc")
    assert read_pairs() == (consecutive((0, 20)), [])
    days = np.cumsum(np.resize([1, 3, 2, 7], 20)) * np.timedelta64(1, "D")
    make_series().assign_coords(time=np.datetime64("2001-01-01") + days).to_netcdf("a.nc")
    pairs, (warning,) = read_pairs()
    assert pairs == consecutive((0, 20))
    assert "from 1 days to 7 days" in warning


def test_working_days_and_dates_written_as_numbers_have_no_holes():
    make_series(freq="B").to_netcdf("a.nc")
    assert read_pairs()[0] == consecutive((0, 20))
    months = make_series(freq="MS")
    months.assign_coords(time=months.time.dt.strftime("%Y%m%d").astype(int)).to_netcdf("a.nc")
    assert read_pairs() == (consecutive((0, 20)), [])


@pytest.mark.parametrize(("freq", "notation"), [("MS", "%Y%m"), ("2h", "%Y%m%d%H")])
def test_the_jumps_of_other_notations_of_dates_are_no_holes(freq, notation):
    series = make_series(freq=freq)
    series.assign_coords(time=series.time.dt.strftime(notation).astype(int)).to_netcdf("a.nc")
    pairs, (warning,) = read_pairs()
    assert pairs == consecutive((0, 20))
    assert "irregular" in warning


def test_restart_files_may_share_their_ends():
    make_series()[:11].to_netcdf("1.nc")
    make_series()[10:].to_netcdf("2.nc")
    pairs, (warning,) = read_pairs()
    assert pairs == consecutive((0, 20))
    assert "first in 2.nc" in warning


def test_times_saved_as_python_objects_are_ignored():
    values = np.arange(20.0).reshape(10, 2)
    np.savez("x.npz", x=values, time=np.array(["2001-01-01"] * 10, object))
    np.save("y.npy", values)
    (inputs, targets), _, warnings = read_samples(inputs="x.npz:x", targets="y.npy")
    assert np.array_equal(inputs, targets)
    assert not warnings


def test_the_same_dates_in_two_calendars_agree():
    encoding = {"time": {"units": "days since 1850-01-01"}}
    make_series().convert_calendar("noleap").to_netcdf("x.nc", encoding=encoding)
    make_series().to_netcdf("y.nc")
    assert not read_samples(inputs="x.nc:v", targets="y.nc:v")[2]


def test_targets_without_coordinates_turn_with_their_input_files():
    for number, part in enumerate([make_series()[:10], make_series()[10:, ::-1]]):
        part.to_netcdf(f"x{number}.nc")
        np.save(f"y{number}.npy", part)
    assert np.array_equal(*read_samples(inputs="x*.nc:v", targets="y*.npy")[0])
    np.save("all.npy", make_series())
    with pytest.raises(DataError, match="all.npy has none"):
        load_arrays(inputs="x*.nc:v", targets="all.npy")


@pytest.mark.parametrize("form", ["NETCDF4", "NETCDF3_CLASSIC"])
def test_curved_grids_and_named_stations_are_put_in_order(form):
    series = make_series()
    curved = series.assign_coords(nav_lat=series.lat + series.lon / 100).drop_vars(["lat", "lon"])
    curved.nav_lat.attrs = {}
    stations = series[:, 0].drop_vars(["lat", "lon"]).rename(lon="station")
    names = ("station", ["Oslo", "Rome", "Bern", "Nuuk"])
    for fields in (
        curved.rename(lat="y", lon="x"),
        stations.assign_coords(station=names),
        stations.assign_coords(town=names),
    ):
        fields.to_netcdf("x.nc", format=form)
        fields[:, ::-1].to_netcdf("y.nc", format=form)
        assert np.array_equal(*read_samples(inputs="x.nc:v", targets="y.nc:v")[0])


def test_a_repeated_time_keeps_the_stored_order():
    series = make_series()
    series.assign_coords(time=np.tile(series.time[:10], 2)).to_netcdf("a.nc")
    pairs, (warning,) = read_pairs()
    assert pairs == consecutive((0, 20))
    assert "2001-01-01 more than once" in warning


@pytest.mark.parametrize("parts", [(slice(10), slice(10, 20)), (slice(0, 20, 2), slice(1, 20, 2))])
def test_files_follow_time_and_targets_without_times_follow_them(parts):
    january, february = (make_series()[part] for part in parts)
    january.to_netcdf("Jan.nc")
    february.to_netcdf("Feb.nc")
    np.save("y.npy", np.concatenate([february, january]))
    assert read_pairs() == read_pairs(targets=["y.npy"]) == (consecutive((0, 20)), [])


@pytest.mark.parametrize("name", ["m{member}_{part}.nc", "{part}_m{member}.nc"])
def test_ensemble_members_are_never_merged(name):
    for member in range(2):
        series = make_series(10) + 5000 * member
        series[:5].to_netcdf(name.format(member=member, part="Jan"))
        series[5:].to_netcdf(name.format(member=member, part="Feb"))
    pairs, (warning,) = read_pairs()
    assert pairs == consecutive((0, 10), (50, 60))
    assert "2 ensemble members" in warning
    Path(name.format(member=0, part="Jan")).unlink()
    assert all(target == row + 1 for row, target in read_pairs()[0])


def test_an_ensemble_with_a_missing_file_is_not_joined_across_members():
    series = make_series(10)
    series[:5].to_netcdf("1_m0.nc")
    (series[:5] + 5000).to_netcdf("1_m1.nc")
    series[5:].to_netcdf("2_m0.nc")
    assert read_pairs()[0] == consecutive((0, 5), (50, 55), (5, 10))


def test_simulations_of_different_lengths_are_separate_series():
    for start, stop in ((0, 8), (8, 20)):
        part = make_series()[start:stop].assign_coords(time=np.linspace(0, 1, stop - start))
        part.to_netcdf(f"{start}.nc")
    assert read_pairs()[0] == consecutive((0, 8), (8, 20))


@pytest.mark.parametrize("times", [np.arange(20.0)[::-1], np.arange(355, 375) % 365])
def test_a_falling_time_that_is_no_date_keeps_the_stored_order(times):
    make_series().assign_coords(time=times).to_netcdf("a.nc")
    pairs, (warning,) = read_pairs()
    assert pairs == consecutive((0, 20))
    assert "keep their stored order" in warning


@pytest.mark.parametrize("n_leads", [2, 20])
def test_a_lead_time_of_the_targets_does_not_count_the_samples(n_leads):
    make_series().to_netcdf("x.nc")
    stored = make_series(levels=[*range(n_leads)]).drop_vars("time")
    stored = stored.rename(time="init", level="lead")
    stored.lead.attrs = {"axis": "T"}
    stored.to_netcdf("y.nc")
    (_, targets), _, _ = read_samples(inputs="x.nc:v", targets="y.nc:v", lead=1)
    assert np.array_equal(targets, stored[1 : 1 + len(targets)])


@pytest.mark.parametrize("units", ["s", "seconds since 2001-01-01"])
def test_adaptive_simulations_may_start_apart_but_a_duplicate_is_refused(units):
    def write(start, times):
        part = make_series()[start : start + 10]
        part.assign_coords(time=("time", times, {"units": units})).to_netcdf(f"{start}.nc")

    times = np.cumsum([1, 0.9, *[1] * 9])
    write(0, times[:10])
    write(10, 1.04 * times[:10])
    assert read_pairs()[0] == consecutive((0, 10), (10, 20))
    write(10, times[1:])
    with pytest.raises(DataError, match="overlap in part"):
        read_pairs()


def write_overlap(series):
    series[:12].to_netcdf("1.nc")
    series[10:].to_netcdf("2.nc")


def write_two_units(series):
    series[:10].to_netcdf("1.nc")
    series[10:].assign_attrs(units="degC").to_netcdf("2.nc")


def write_empty_end(series):
    series.where(series < 1500).to_netcdf("1.nc")


def write_late_channel(series):
    series.where((series.level == 1) | (series > 1700)).to_netcdf("1.nc")


@pytest.mark.parametrize(
    ("write", "message"),
    [
        (write_overlap, r"to 2001-01-12\) and 2.nc \(2001-01-11 .* overlap in part"),
        (write_two_units, '2.nc:v is in "degC", but .*1.nc:v is in "K"'),
        (write_empty_end, "all 4 validation targets consist of gaps"),
        (write_late_channel, r"channel 1 of \*.nc:v has only gaps in all 15 training samples"),
    ],
)
def test_training_and_check_refuse_alike_and_unaligned_runs_only_warn(write, message):
    write(make_series(levels=[1, 5]))
    keys = {"kind": "arrays", "inputs": "*.nc:v", "targets": "*.nc:v", "lead": 1}
    with pytest.raises(DataError, match=message):
        load_arrays(**keys)
    lines = [f"{key} = {json.dumps(value)}" for key, value in keys.items()]
    Path("a.toml").write_text("\n".join(["[data]", *lines]))
    with pytest.raises(DataError, match=message):
        check(Path("a.toml"), ["model.kind=unet", "lr.base=0.1", "train.epochs=1"])
    assert any(re.search(message, text) for text in read_samples(**keys, align=False)[2])


def test_a_rare_or_always_empty_channel_is_accepted(monkeypatch):
    monkeypatch.setattr(statistics, "_MAX_ROWS", 1)
    series = make_series(levels=[1, 2, 3])
    series[:, 1:] = np.nan
    series[[7, 18], 1] = 5
    series.to_netcdf("a.nc")
    data = load_arrays(inputs="a.nc:v", targets="a.nc:v", lead=1)
    data.close()
    assert data.found["mean"][1:] == [5, 0]


@pytest.mark.parametrize(
    ("first", "second", "are_same"),
    [
        ("K", "kelvin", True),
        ("degC", "degrees_Celsius", True),
        ("m/s", "m s**-1", True),
        ("kg kg-1", "1", True),
        ("kg m-2 s-1", "mm/s", True),
        ("hPa", "millibars", True),
        ("K", "°C", False),
        ("Pa", "hPa", False),
        ("kg/m^2/s", "mm day-1", False),
        ("%", "1", False),
        ("m2 s-2", "gpm", False),
        ("psu", "1e-3", None),
        ("m/s", "ms-1", None),
    ],
)
def test_units_are_equal_different_or_unknown(first, second, are_same):
    assert are_same_unit(first, second) is are_same


def test_an_unknown_spelling_of_a_unit_warns():
    make_series()[:10].to_netcdf("1.nc")
    make_series()[10:].assign_attrs(units="Kelvn").to_netcdf("2.nc")
    (warning,) = read_pairs()[1]
    assert re.search('"Kelvn", but .* "K"', warning)


def write_and_read(stored, attributes, form="NETCDF4", **keys):
    """Return the numbers as hpctrain reads targets, and as netCDF4 reads them."""
    import netCDF4

    with netCDF4.Dataset("a.nc", "w", format=form) as file:
        file.createDimension("n", len(stored))
        variable = file.createVariable("v", stored.dtype, ("n",))
        variable[:] = stored
        variable.setncatts(attributes)
        expected = variable[:]
    names = dict.fromkeys(["inputs", "targets", "test_inputs", "test_targets"], "a.nc:v")
    return read_samples(**names, **keys)[0][1].ravel(), expected


@pytest.mark.parametrize(("n_dry", "n_warnings"), [(1, 0), (100, 1)])
def test_the_smallest_of_values_packed_into_all_integers_is_no_gap(n_dry, n_warnings):
    stored = np.int16([*[-32767] * n_dry, *range(-32000, 32767, 300)])
    rain, _ = write_and_read(stored, {"scale_factor": 0.5, "add_offset": 32767 / 2})
    assert np.array_equal(rain, stored / 2 + 32767 / 2)
    _, _, warnings = read_samples(inputs="a.nc:v", targets="a.nc:v")
    assert len(warnings) == n_warnings
    assert all("are read as 0 " in warning for warning in warnings)


@pytest.mark.parametrize("form", ["NETCDF4", "NETCDF3_CLASSIC"])
@pytest.mark.parametrize(
    ("stored", "attributes"),
    [
        (np.float32([1, 2, 9.969209968386869e36]), {}),
        (np.int16([1, 2, -32767]), {"units": "m"}),
        (np.int16([1, 2, -32767]), {"scale_factor": 0.5}),
        (np.float32([150, 350, -999]), {"valid_range": np.float32([150, 350])}),
        (np.int32([0, 2, -1]), {"valid_min": np.int32(0)}),
        (np.int16([5, 90, 250]), {"scale_factor": 0.1, "valid_range": np.int16([0, 100])}),
        (
            np.int8([0, -9, -2]),
            {
                "_Unsigned": "true",
                "units": "%",
                "valid_max": np.int8(-6),
                "missing_value": np.int8(9),
            },
        ),
    ],
)
def test_values_that_netcdf4_masks_are_gaps(stored, attributes, form):
    found, expected = write_and_read(stored, attributes, form, task="regression")
    assert np.isnan(found).tolist() == expected.mask.tolist() == [False, False, True]
    assert np.allclose(found[:2], expected[:2])
    kept, _ = write_and_read(stored, attributes, form, task="regression", align=False)
    assert np.isfinite(kept).all()


@pytest.mark.parametrize(
    ("stored", "attributes", "task"),
    [
        (np.uint8([0, 7, 255]), {}, "regression"),
        (np.uint8([0, 7, 255]), {"valid_min": np.uint8(1)}, "regression"),
        (np.int8([0, -127, -1]), {"valid_range": np.int8([0, -1])}, "regression"),
        (np.int16([0, 1, 2]), {"valid_range": np.int16([1, 2])}, "classification"),
        (np.int16([50, 900, 10000]), {"scale_factor": 0.01, "valid_range": [0.0, 100.0]}, None),
        (np.int16([50, 900, 10000]), {"scale_factor": 0.01, "valid_max": np.int16(100)}, None),
    ],
)
def test_bytes_labels_and_ranges_in_unpacked_units_lose_no_values(stored, attributes, task):
    found, _ = write_and_read(stored, attributes, task=task)
    assert np.allclose(found, stored * attributes.get("scale_factor", 1))


@pytest.mark.parametrize(
    ("stored", "n_gaps", "message"),
    [
        (np.arange(-20.0, 0), 0, "100% .* valid_min .* is ignored"),
        (np.arange(-10.0, 10), 10, r"50% .* \(-10 to -1\) .* become gaps"),
        (np.tile([-999.0, 5], 10), 10, "^$"),
    ],
)
def test_a_valid_range_erases_no_measurements_silently(stored, n_gaps, message):
    found, _ = write_and_read(stored, {"valid_min": 0.0})
    assert np.isnan(found).sum() == n_gaps
    assert re.search(message, "".join(read_samples(inputs="a.nc:v", targets="a.nc:v")[2]))


@pytest.mark.parametrize(
    "stored",
    [np.float32([1, np.nan, -np.inf]), np.uint16([1, 2, 65535]), np.int64([1, 2, 2**60 + 1])],
)
def test_netcdf_variables_without_gaps_arrive_unchanged(stored):
    write_and_read(stored, {"units": "count"}, task="own")
    names = dict.fromkeys(["inputs", "targets", "test_inputs", "test_targets"], "a.nc:v")
    for found in read_samples(**names, task="own")[0]:
        np.testing.assert_equal(found.ravel().tolist(), stored.tolist())


def test_an_unwritten_record_that_the_sample_misses_is_never_a_value(monkeypatch):
    monkeypatch.setattr(implied_gaps, "_SAMPLE_VALUES", 1)
    stored = np.float32([1, 9.969209968386869e36, 3, 4, 5])
    assert np.isnan(write_and_read(stored, {}, standardize=True)[0][1])
    with pytest.raises(DataError, match=r"missing_value = 9.969209968386869e\+36"):
        write_and_read(stored, {})
    assert np.isnan(write_and_read(stored, {"missing_value": stored[1]})[0][1])


@pytest.mark.parametrize("name", ["a.nc:z", "z.nc:z", "once.nc:z", "z.npy"])
def test_a_static_field_is_one_channel_whatever_the_history(name):
    series = make_series()
    height = -series[0].rename("z")
    series.to_dataset().assign(z=height.drop_vars("time")).to_netcdf("a.nc")
    height.T[::-1].to_netcdf("z.nc")
    height.expand_dims("time").to_netcdf("once.nc")
    np.save("z.npy", height)
    (inputs, _), _, warnings = read_samples(**forecast_of(inputs=["a.nc:v", name], history=2))
    assert np.array_equal(inputs[3], [series[3], series[4], height])
    assert not warnings


def test_an_input_that_only_shares_the_name_of_an_axis_is_not_static():
    table = make_series()[:, 0].drop_vars(["time", "lat", "lon"])
    table.rename(time="x", lon="y").to_netcdf("a.nc")
    table[:, 0].rename(time="y").to_netcdf("b.nc")
    (inputs, _), _, _ = read_samples(inputs=["a.nc:v", "b.nc:v"], targets="b.nc:v")
    assert np.array_equal(inputs[:, 0], inputs[:, -1])


def test_each_file_may_have_its_own_static_field():
    for name, start in (("Jan", 0), ("Feb", 10)):
        part = make_series()[start : start + 10]
        part.to_dataset().assign(z=part.min("time")).to_netcdf(f"{name}.nc")
    pairs, _ = read_pairs(inputs=["*.nc:z", "*.nc:v"])
    assert pairs == [(row // 10 * 10, row, row + 1) for row in range(19)]


def test_the_history_spans_no_hole_and_keeps_the_validation_targets():
    make_series(30)[[*range(10), *range(12, 30)]].to_netcdf("a.nc")
    train, test, _ = read_samples(**forecast_of(history=3))
    assert np.array_equal(test[1], read_samples(**forecast_of())[1][1])
    starts = [*range(7), *range(12, 22)]
    assert row_numbers(np.concatenate(train, 1)) == [[*range(row, row + 4)] for row in starts]
    *_, warnings = read_samples(**forecast_of(history=3, test_fraction=0.8))
    assert "2 validation target(s) are left out" in warnings[-1]


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"lead": 0, "history": 2}, "need a forecast"),
        ({"predict_change": True}, "needs standardize"),
        ({"predict_change": True, "standardize": True, "targets": "a.nc:w"}, "add it to inputs"),
    ],
)
def test_forecast_keys_say_what_they_need(keys, message):
    with pytest.raises(ValueError, match=message):
        ArrayFiles(**forecast_of(**keys))


@pytest.mark.parametrize("zarr_format", [2, 3])
def test_a_rewritten_zarr_store_is_noticed_but_an_old_fingerprint_is_no_change(zarr_format):
    config = ArrayFiles(**forecast_of("a.zarr:v"))

    def write(series):
        options = {"encoding": {"v": {"chunks": (1, 4, 4)}}, "zarr_format": zarr_format}
        series.to_zarr("a.zarr", mode="w", consolidated=False, **options)
        data = load_arrays(**forecast_of("a.zarr:v"))
        return hash_data_files(config, data)

    series = make_series()
    before = write(series)
    old = {key: before[key] for key in config.list_arrays()}
    assert not find_rewritten_files(config, before, write(series))
    assert not find_rewritten_files(config, old, before)
    series[7] += 1
    assert find_rewritten_files(config, before, write(series))
