"""Arrays become samples with channels, statistics, gaps and leads, in training and `predict`."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest
import torch

import hpctrain
from hpctrain.config.loader import load_config
from hpctrain.data import ArrayFiles
from hpctrain.data.arrays import statistics
from hpctrain.data.loading import validation_split
from hpctrain.data.non_iid_partition import train_test_split
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError, DataError
from hpctrain.models.loss import per_sample_loss
from tests.support.array_files import load_arrays, read_all, train, write_hdf5
from tests.support.data_files import load

pytestmark = pytest.mark.slow

PLAIN = {"inputs": "a.h5:x", "targets": "a.h5:y"}


def normal(*shape):
    return np.random.default_rng(0).standard_normal(shape)


def with_gaps(values):
    return np.nan_to_num(values, nan=-999), {"_FillValue": -999.0}


@pytest.mark.parametrize(
    ("keys", "input_shape", "target_shape"),
    [
        ({"inputs": "field", "targets": ["field"]}, (4, 5), (1, 4, 5)),
        ({"inputs": ["field", "first"], "targets": ["first"]}, (4, 4, 5), (1, 3, 4, 5)),
        ({"inputs": "last", "targets": "last", "channels_last": True}, (2, 4, 5), (2, 4, 5)),
        (
            {"inputs": ["last", "field"], "targets": "field", "channels_last": True},
            (3, 4, 5),
            (4, 5),
        ),
        ({"inputs": "first", "targets": "last", "channels_last": "targets"}, (3, 4, 5), (2, 4, 5)),
    ],
)
def test_variable_lists_and_channels_last_arrays_become_channels_first(
    keys, input_shape, target_shape
):
    write_hdf5("a.h5", field=normal(9, 4, 5), first=normal(9, 3, 4, 5), last=normal(9, 4, 5, 2))
    names = {key: np.char.add("a.h5:", keys[key]).tolist() for key in PLAIN}
    spec = load_arrays(**keys | names).spec
    assert (spec.input_shape, spec.target_shape) == (input_shape, target_shape)


def test_tokens_with_an_unused_fill_value_stay_ids_for_a_built_in_model():
    tokens = (np.arange(40).reshape(10, 4), {"_FillValue": -1})
    write_hdf5("a.h5", x=tokens, y=tokens)
    spec = load(ArrayFiles(**PLAIN, n_outputs=40).with_input_target_pairs()).spec
    assert (spec.task, spec.input_dtype) == ("language", "int64")


def test_a_short_last_axis_gets_a_channels_last_hint():
    write_hdf5("a.h5", x=normal(9, 8, 8, 2), y=normal(9))
    assert "data.channels_last = true" in load_arrays(**PLAIN).hint
    assert not load_arrays(**PLAIN, channels_last=True).hint


def test_only_the_default_validation_batch_shrinks_for_large_fields():
    default = load_config(None).run.evaluate
    assert default.batch_for(3 * 224 * 224) == 250
    assert default.batch_for(2 * 21 * 721 * 1440) == 1
    assert default.model_copy(update={"batch": 8}).batch_for(10**9) == 8


def test_the_loss_refuses_another_order_of_axes_but_not_merged_axes():
    spec = Spec("regression", (2, 6, 8), "float32", 96)
    values = torch.arange(96.0).reshape(1, 2, 6, 8)
    for shape in [(96,), (2, 48), (1, 2, 6, 8, 1)]:
        assert per_sample_loss(torch.nn.Identity(), spec, values, values.view(1, *shape))[0] == 0
    with pytest.raises(ConfigError, match=r"\(2, 6, 8\) .* \(6, 8, 2\).*channels_last"):
        per_sample_loss(torch.nn.Identity(), spec, values, values.movedim(1, -1))


def test_the_loss_warns_once_if_outputs_and_targets_match_only_when_flattened(capsys):
    spec = Spec("regression", (10, 6), "float32", 60)
    values = torch.arange(60.0).reshape(1, 10, 6)
    for _ in range(2):
        assert per_sample_loss(torch.nn.Identity(), spec, values, values.view(1, 4, 15))[0] == 0
    assert capsys.readouterr().err.count("Both are flattened") == 1


def test_statistics_come_from_the_training_rows_and_skip_missing_values(monkeypatch):
    monkeypatch.setattr(statistics, "_BLOCK_VALUES", 16)
    values = normal(20, 2, 3, 4) + np.array([1e5, 3])[:, None, None]
    values[:, 1, 0, 0] = np.nan
    write_hdf5("a.h5", x=with_gaps(values), y=np.arange(20) % 2)
    data = load_arrays(**PLAIN, standardize=True)
    training = values[data.train.rows]
    mean = np.nanmean(training, (0, 2, 3), keepdims=True)
    std = np.nanstd(training, (0, 2, 3), keepdims=True)
    expected = np.nan_to_num((values[data.test.rows] - mean) / std)
    np.testing.assert_allclose(read_all(data.test)[0], expected, atol=1e-8)
    assert data.hint == "16 gaps (4.17 %) in 16 training inputs"
    with pytest.raises(ConfigError, match="data.std has 1 value.* 2 channel"):
        load_arrays(**PLAIN, standardize=True, std=[1.0])


def test_nan_is_refused_unless_it_is_declared_as_the_fill_value():
    write_hdf5("a.h5", x=with_gaps(normal(10)), y=np.full(10, np.nan))
    with pytest.raises(DataError, match="a.h5:y holds inf or NaN that are not declared"):
        load_arrays(inputs="a.h5:x", targets=["a.h5:x", "a.h5:y"])


@pytest.mark.parametrize("shape", [(30,), (30, 2, 2)])
def test_integer_labels_with_missing_values_stay_classes(shape):
    labels = np.resize(np.array([0, 1, 2, 255], "u1"), shape)
    write_hdf5("a.h5", x=normal(30, 2, 2), y=(labels, {"_FillValue": np.uint8(255)}))
    data = load_arrays(**PLAIN, standardize=True)
    assert (data.spec.task, data.spec.n_outputs) == ("classification", 3)
    assert data.spec.ignore_index == 255
    assert np.array_equal(read_all(data.train)[1], labels[data.train.rows])


@pytest.mark.parametrize("fill_value", [np.nan, -999.0])
def test_float_label_maps_with_missing_values_become_classes_on_request(fill_value):
    labels = np.resize([0, 1, 2, fill_value], (30, 2, 2))
    write_hdf5("a.h5", x=normal(30, 2, 2), y=(labels, {"_FillValue": fill_value}))
    data = load_arrays(**PLAIN, task="classification")
    assert data.spec.n_outputs == 3
    assert read_all(data.train)[1][0].tolist() == [[0, 1], [2, data.spec.ignore_index]]


@pytest.mark.parametrize("attributes", [{"missing_value": False}, {"_Unsigned": [1, 2]}])
def test_unrelated_attributes_do_not_change_how_labels_are_read(attributes):
    write_hdf5("a.h5", x=normal(10, 2), y=(np.arange(10) % 2, attributes))
    assert load_arrays(**PLAIN).spec == Spec("classification", (2,), "float32", 2)


def test_a_missing_integer_input_becomes_the_unrounded_mean_for_a_built_in_model():
    write_hdf5("a.h5", x=[[0], [1]], y=normal(2), held_out=([[-1], [1]], {"_FillValue": -1}))
    config = ArrayFiles(**PLAIN, test_inputs="a.h5:held_out", test_targets="a.h5:y")
    assert read_all(load(config.with_input_target_pairs()).test)[0].tolist() == [[0.5], [1]]


def test_ids_padded_with_the_fill_value_get_a_hint_to_turn_decoding_off():
    write_hdf5("a.h5", x=([[3, 0]] * 10, {"_FillValue": 0}), y=normal(10))
    assert "data.decode = false" in load_arrays(**PLAIN).hint
    assert load_arrays(**PLAIN, decode=False).spec.input_dtype == "int64"


def test_standardizing_refuses_validation_files_with_other_channels():
    write_hdf5("a.h5", x=normal(4, 2, 3, 3), y=normal(4), other=normal(4, 4, 3, 3))
    with pytest.raises(DataError, match="same channels"):
        load_arrays(**PLAIN, test_inputs="a.h5:other", test_targets="a.h5:y", standardize=True)


def test_forecast_pairs_span_hourly_wrf_files():
    for hour in range(6):
        write_hdf5(f"wrfout_{hour}:00", T2=normal(1, 2), XTIME=[60.0 * hour])
    data = load_arrays(inputs="wrfout_*:T2", targets="wrfout_*:T2", lead=1)
    assert len(data.train) + len(data.test) == 5
    with pytest.raises(DataError, match=r"wrfout_0\?00:NAME"):
        load_arrays(inputs="wrfout_*:00:T2", targets="wrfout_*:T2")


@pytest.mark.parametrize("attributes", [{}, {"_FillValue": -1}])
def test_integers_stay_ids_for_a_custom_model_and_are_floats_for_a_built_in_one(attributes):
    counts = np.arange(20, dtype="i2").reshape(10, 2)
    write_hdf5("a.h5", x=(counts, attributes), y=(np.arange(10) % 2, attributes))
    custom = load_arrays(**PLAIN)
    assert custom.spec == Spec("classification", (2,), "int64", 2)
    assert read_all(custom.train)[0].dtype == np.int64
    built_in = load(ArrayFiles(**PLAIN, task="regression").with_input_target_pairs())
    inputs, targets = read_all(built_in.train)
    assert inputs.dtype.kind == targets.dtype.kind == "f"
    assert np.array_equal(inputs, counts[built_in.train.rows])


@pytest.mark.parametrize(
    ("times", "first_rows"),
    [
        ([[0, 31, 59], [90, 120, 151]], [0, 1, 2, 3, 4]),
        ([[0, 1, 2], [4, 5, 6]], [0, 1, 3, 4]),
        ([[0, 1, 2], [0, 1, 2]], [0, 1, 3, 4]),
        ([[0, 1, 2], [2, 3, 4]], [0, 1, 3, 4]),
        ([[0], [6], [12], [24], [30], [36]], [0, 1, 3, 4]),
        ([[None] * 3, [None] * 3], [0, 1, 3, 4]),
    ],
)
def test_forecast_pairs_span_files_only_where_time_is_contiguous(times, first_rows):
    for number, rows in enumerate(np.split(np.arange(6.0), len(times))):
        coordinate = {} if None in times[number] else {"time": times[number]}
        write_hdf5(f"{number}.h5", x=rows, **coordinate)
    data = load_arrays(inputs="*.h5:x", targets="*.h5:x", lead=1)
    for samples, expected in ((data.train, first_rows[:-1]), (data.test, first_rows[-1:])):
        inputs, targets = read_all(samples)
        assert inputs.tolist() == (targets[:, 0] - 1).tolist() == expected
    assert len(data.warnings) == 5 - len(first_rows)


@pytest.mark.parametrize("form", ["NETCDF3_CLASSIC", "NETCDF4", "zarr"])
def test_each_file_may_count_time_from_its_own_start(form):
    import xarray

    for year in (2000, 2001, 2003):
        units = {"units": f"days since {year}-01-01", "calendar": "360_day"}
        variables = {"x": (["time", "y"], normal(12, 2)), "turned": (["y", "time"], normal(2, 12))}
        dataset = xarray.Dataset(variables, {"time": ("time", np.arange(12.0) * 30, units)})
        if form == "zarr":
            dataset.to_zarr(f"{year}.data", consolidated=False)
        else:
            dataset.to_netcdf(f"{year}.data", format=form)
    data = load_arrays(inputs="*.data:x", targets="*.data:x", lead=2)
    data.close()
    assert len(data.train) + len(data.test) == 22 + 10
    assert "first in 2003.data" in data.warnings[0]
    turned = load_arrays(inputs="*.data:turned", targets="*.data:turned", lead=1)
    assert np.array_equal(read_all(turned.train)[0][:12], normal(2, 12).T)
    turned.close()


def test_a_lazy_split_holds_each_row_once_and_a_resumed_run_keeps_its_split(monkeypatch):
    write_hdf5("a.h5", x=np.arange(50.0)[:, None], y=normal(50))
    _, released = train_test_split(None, 50, 0.2)
    assert np.array_equal(load_arrays(**PLAIN).test.rows, released)
    whole = train(PLAIN, out="whole")
    train(PLAIN, steps=2)
    saved = Path("run/config.toml")
    saved.write_text(re.sub("(split_in_memory|decode) = .*", "", saved.read_text()))
    monkeypatch.setattr(validation_split, "MAX_LISTED_ROWS", 10)
    data = load_arrays(**PLAIN)
    held_out = read_all(data.test)[0].ravel()
    assert sorted([*read_all(data.train)[0].flat, *held_out]) == list(range(50))
    assert set(held_out) != set(released)
    assert train(PLAIN).results == whole.results


def test_rmse_skips_missing_values_on_any_number_of_ranks_and_predict_agrees():
    values = 280 + 5 * normal(31, 3, 4)
    values[np.random.default_rng(1).random(values.shape) < 0.3] = np.nan
    values[[4, 29]] = np.nan
    write_hdf5("a.h5", x=with_gaps(values))
    data = {"inputs": ["a.h5:x"], "targets": ["a.h5:x"], "lead": 1, "standardize": True}
    results = train(data).results
    assert train(data, out="three", ranks=3).results == pytest.approx(results, rel=1e-10)
    errors = hpctrain.predict("run", "a.h5").reshape(values.shape)[24:30] - values[25:]
    assert results["rmse"] == pytest.approx(np.sqrt(np.nanmean(errors**2)))


def test_predictions_have_the_units_and_axes_of_the_files():
    u, v = normal(2, 30, 3, 3)
    targets = np.stack([1000 + 50 * u, v / 10], axis=-1)
    write_hdf5("a.h5", u=u + 1e5, v=v, y=targets)
    data = {"inputs": ["a.h5:u", "a.h5:v"], "targets": "a.h5:y"}
    data |= {"channels_last": True, "standardize": True}
    arguments = {"in_channels": 2, "out_channels": 2, "kernel_size": 1}
    train(data, {"kind": "torch.nn:Conv2d", "args": arguments}, steps=150)
    for source in ("a*.h5", "a.h5:u, a.h5:v"):
        np.testing.assert_allclose(hpctrain.predict("run", source), targets, rtol=0.01, atol=0.01)


def test_a_resume_keeps_the_stored_statistics():
    write_hdf5("a.h5", x=normal(30, 2), y=normal(30))
    train(PLAIN | {"standardize": True}, steps=2)
    before = load_config(Path("run/config.toml")).run.data
    write_hdf5("a.h5", x=normal(30, 2) + 1, y=normal(30) * 2)
    accepted = {"changed_after_step": 2}
    train(PLAIN | {"standardize": True} | accepted)
    assert len(before.mean) == 2
    assert dict(load_config(Path("run/config.toml")).run.data) == dict(before) | accepted


def make_pairs():
    inputs = torch.from_numpy(normal(30, 2))
    return torch.utils.data.TensorDataset(inputs, inputs.sum(1))


def test_predict_takes_an_array_for_a_dataset_function_with_pairs():
    train({"kind": f"{__name__}:make_pairs"})
    np.save("new.npy", normal(5, 2))
    expected = hpctrain.load("run")(torch.from_numpy(normal(5, 2)))
    assert np.array_equal(hpctrain.predict("run", "new.npy"), expected.detach().numpy())
