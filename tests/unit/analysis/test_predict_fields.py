"""Forecasts keep their units, their input's layout and their times, also in NetCDF files."""

from __future__ import annotations

import json
import re
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import hpctrain
from hpctrain.cli.predict import predict
from hpctrain.errors import DataError, UsageError
from tests.support.array_files import train
from tests.support.field_files import UNET, forecast_of, make_series, shift

pytestmark = pytest.mark.slow

BOTH = {"history": 3, "predict_change": True, "standardize": True}


def predict_netcdf(source="a.nc"):
    import xarray

    predict(Path("run"), source, Path("out.nc"))
    return xarray.load_dataset("out.nc")


def rmse(errors):
    return float(np.sqrt(np.nanmean(np.square(errors))))


def largest_target(outputs, targets):
    return {"own": rmse((outputs - targets).numpy()), "largest": np.nanmax(targets.numpy())}


@pytest.mark.parametrize("keys", [{"inputs": "a.nc:v", "targets": "a.nc:v"}, BOTH])
def test_a_prediction_has_the_layout_of_its_input(keys, capsys):
    series = make_series(levels=[1000, 850, 500], noise=30)
    series.to_netcdf("a.nc")
    train(forecast_of(**keys), UNET)
    expected = series.copy(data=hpctrain.predict("run", "a.nc"))
    for change in (
        lambda v: v[::-1, [1, 2, 0], ::-1],
        lambda v: v.transpose(..., "lon", "lat").roll(lon=1, roll_coords=True),
        lambda v: shift(v, "lat", -50),
    ):
        assert "lat" not in capsys.readouterr().err
        change(series).to_netcdf("b.nc")
        np.testing.assert_allclose(hpctrain.predict("run", "b.nc"), change(expected))
        written = predict_netcdf("b.nc").v
        wanted = shift(change(expected), "time", np.timedelta64(1, "D"))
        np.testing.assert_allclose(written, wanted)
        assert written.identical(wanted.copy(data=written.values).assign_coords(time=written.time))
        assert np.array_equal(written.time, wanted.time)
    assert re.search("lat = -19.9, .* the training set has lat = 30.1", capsys.readouterr().err)
    series.T.to_netcdf("b.nc")
    np.testing.assert_allclose(predict_netcdf("b.nc").v, expected.T)
    series.assign_attrs(units="degC").to_netcdf("b.nc")
    with pytest.raises(DataError, match='"degC", but the training set is in "K"'):
        hpctrain.predict("run", "b.nc")


@pytest.mark.parametrize(("keys", "model"), [(BOTH, UNET), ({}, UNET), (BOTH, {"kind": "mlp"})])
def test_subtracting_the_truth_from_the_file_gives_the_reported_errors(keys, model, capsys):
    truth = make_series(26, freq="MS", noise=30).to_dataset()
    truth["w"] = make_series(26, freq="MS", levels=[850, 500], noise=9) / 1000
    truth.w.attrs["units"] = "m s-1"
    truth.v[:, 0, 1] = truth.v[22, 2] = np.nan
    truth = truth.assign_coords(area=truth.lat * truth.lon)
    truth.to_netcdf("a.nc")
    truth.v.mean("time").rename("z").to_netcdf("z.nc")
    names = {"inputs": ["a.nc:v", "z.nc:z", "a.nc:w"], "targets": ["a.nc:w", "a.nc:v"]}
    results = train(forecast_of(**names, **keys), model, ranks=2).results
    assert re.search(r"rmse_v .* \(persistence 1\d\d", capsys.readouterr().out)
    written = predict_netcdf()
    for name in "vw":
        assert written[name].units == truth[name].units
        assert rmse((written - truth)[name][-5:]) == pytest.approx(results[f"rmse_{name}"])
        persistence = rmse(truth[name].diff("time")[-5:])
        assert persistence == pytest.approx(results[f"persistence_rmse_{name}"])
    assert np.argwhere(written.v[-1].isnull().values).tolist() == [[0, 1]]
    assert np.array_equal(written.area, truth.area)


def test_land_is_a_gap_in_a_part_of_the_region_but_not_elsewhere():
    series = make_series()
    series[:, 1, 2] = np.nan
    series.to_netcdf("a.nc")
    train(forecast_of(), UNET)
    series[:, :2, 1:].to_netcdf("b.nc")
    assert np.array_equal(predict_netcdf("b.nc").v.isnull(), series[:, :2, 1:].isnull())
    shift(series, "lat", 45).to_netcdf("b.nc")
    assert predict_netcdf("b.nc").v.notnull().all()


@pytest.mark.parametrize("freq", ["6h", "MS", "ME", "YS", "mid-month"])
def test_valid_times_continue_the_calendar_even_from_one_row(freq):
    series = make_series(17, freq=freq.replace("mid-month", "MS"))
    if freq == "mid-month":
        series = shift(series[:-1], "time", np.diff(series.time) / 2)
    series.to_netcdf("a.nc")
    train(forecast_of(lead=2), UNET, steps=1)
    for row in (1, 11):
        series[row].to_netcdf("b.nc")
        assert predict_netcdf("b.nc").time.values == series.time.values[row + 2]


@pytest.mark.parametrize(("freq", "ahead", "stride"), [("D", 3, 1), ("MS", 12, 1), ("8h", 1, 3)])
def test_targets_that_the_user_shifted_get_their_own_times(freq, ahead, stride):
    series = make_series(60, freq=freq)
    series[:-ahead:stride].to_netcdf("a.nc")
    series[ahead::stride].to_netcdf("y.nc")
    train({"inputs": "a.nc:v", "targets": "y.nc:v", "align": False}, UNET, steps=1)
    assert np.array_equal(predict_netcdf().time, series.time[ahead::stride])


def test_a_further_axis_of_length_one_and_a_namesake_of_the_static_field_change_nothing():
    series = make_series(noise=30)
    series.to_netcdf("a.nc")
    series[0].rename("z").to_netcdf("z.nc")
    train(forecast_of(inputs=["a.nc:v", "z.nc:z"]), UNET)
    series[:, ::-1].expand_dims(height=[2]).to_dataset().assign(z=-series).to_netcdf("b.nc")
    assert predict_netcdf("b.nc").v[:, ::-1].equals(predict_netcdf().v)


def test_a_custom_model_takes_another_resolution_although_netcdf_implies_gaps():
    encoding = {"v": {"_FillValue": None}}
    make_series()[:, 0].to_netcdf("a.nc", encoding=encoding)
    make_series()[:, 0, :3].to_netcdf("b.nc", encoding=encoding)
    train({"inputs": "a.nc:v", "targets": "a.nc:v"}, {"kind": "torch.nn:PReLU"})
    assert hpctrain.predict("run", "b.nc").shape == (20, 3)


def test_predict_names_the_rows_without_a_history_and_keeps_members_apart(capsys):
    series = make_series(noise=30)
    series.to_netcdf("a.nc")
    train(forecast_of(**BOTH), UNET)
    expected = predict_netcdf().v
    series[[0, 1, 2, 5, 6, 7]].to_netcdf("b.nc")
    assert np.isnan(hpctrain.predict("run", "b.nc")[:, 0, 0, 0]).tolist() == [1, 1, 0] * 2
    assert "2 (2001-01-02), 4 (2001-01-06), 5 (2001-01-07) get no" in capsys.readouterr().err
    series[::2].to_netcdf("b.nc")
    with pytest.raises(DataError, match="at most 1 consecutive row"):
        hpctrain.predict("run", "b.nc")
    for member in range(2):
        series[:9].to_netcdf(f"m{member}_Jan.nc")
        series[9:].to_netcdf(f"m{member}_Feb.nc")
    np.testing.assert_allclose(predict_netcdf("m*.nc").v, [expected, expected])
    with pytest.raises(UsageError, match="this is the input"):
        predict(Path("run"), "m*.nc:v", Path("m1_Jan.nc"))


def test_custom_metrics_get_values_and_not_changes():
    series = make_series(noise=30)
    series.to_netcdf("a.nc")
    evaluate = {"metrics": f"{__name__}:largest_target", "batch": 1}
    results = train(forecast_of(**BOTH), UNET, ranks=2, evaluate=evaluate).results
    assert results["own"] == pytest.approx(results["rmse"])
    assert results["largest"] == pytest.approx(series.max())


@pytest.mark.parametrize("scale", [1e40, 1e-50])
def test_targets_beyond_float32_are_predicted_as_float64(scale):
    (make_series() * scale).to_netcdf("a.nc")
    results = train(forecast_of(standardize=True), UNET, train={"steps": 2}).results
    errors = hpctrain.predict("run", "a.nc")[15:19, 0] / scale - make_series().values[16:]
    assert rmse(errors) == pytest.approx(results["rmse"] / scale, rel=1e-5)


def have_equal_weights(*runs):
    first, second = (load_file(f"{run}/model.safetensors") for run in runs)
    return all(np.array_equal(first[name], second[name]) for name in first)


def test_a_resume_is_bitwise_even_if_the_files_were_saved_in_another_order():
    series = make_series(noise=30)
    series.to_netcdf("a.nc")
    train(forecast_of(**BOTH), UNET, out="whole")
    train(forecast_of(**BOTH), UNET, steps=2)
    series[::-1, ::-1].T.to_netcdf("a.nc")
    train(forecast_of(**BOTH), UNET)
    assert have_equal_weights("run", "whole")


def test_a_resume_keeps_the_input_that_orders_the_rows():
    series = make_series(noise=30)
    series.to_netcdf("a.nc")
    series[:9].to_netcdf("uJan.nc")
    series[9:].to_netcdf("uFeb.nc")
    data = {"inputs": ["a.nc:v", "u*.nc:v"], "targets": "a.nc:v"}
    for out, steps in (("whole", 4), ("run", 2), ("run", 4)):
        train(data, UNET, out=out, steps=steps)
    assert have_equal_weights("run", "whole")


def test_a_run_that_began_without_coordinates_keeps_its_samples():
    series = make_series(noise=30)
    series[[0, 1, 2, 3, 7, 8, 9]].to_netcdf("aJan.nc")
    series[10:, ::-1].to_netcdf("aFeb.nc")
    stored = forecast_of("a*.nc:v", standardize=True, align=False)
    train(stored, UNET, out="whole")
    train(stored, UNET, steps=2)
    config = Path("run/config.toml")
    config.write_text(re.sub("(align|history|predict_change) = .*", "", config.read_text()))
    spec = Path("run/data_spec.json")
    spec.write_text(json.dumps(json.loads(spec.read_text()) | {"fields": {}}))
    assert predict_netcdf("aFeb.nc").v.units == "K"
    with pytest.raises(Exception, match="data.history = 1 instead of 3 .* train --resume"):
        train(forecast_of("a*.nc:v", **BOTH), UNET)
    train(forecast_of("a*.nc:v", standardize=True), UNET)
    assert have_equal_weights("run", "whole")
    assert "out of order" in Path("run/metrics.jsonl").read_text()
