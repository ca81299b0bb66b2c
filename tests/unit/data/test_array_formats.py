"""The samples of array files are the values that xarray or h5py return, or the run is refused."""

from __future__ import annotations

import subprocess
import sys
import tracemalloc
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch

from hpctrain.builders.data import inspect_files, load_datasets
from hpctrain.data import ArrayFiles, Libsvm
from hpctrain.data.arrays import hdf5, joined_array
from hpctrain.data.fingerprint import fingerprint_data
from hpctrain.data.node_staging import stage_data_to_local_disk
from hpctrain.errors import BackendError, DataError
from hpctrain.transport.threads import run_threads
from tests.support.array_files import load_arrays, read_all, write_hdf5
from tests.support.data_files import load

FORMATS = ["NETCDF3_CLASSIC", "NETCDF3_64BIT_DATA", "NETCDF4", "zarr2", "zarr3", "h5", "npz"]


def draw_array(rng, form, shape):
    """Return stored numbers and their attributes."""
    dtype = np.dtype(rng.choice(["i1", "i2", "i4", "f4", "f8"]))
    stored = rng.uniform(-90, 90, shape).astype(dtype)
    attributes = {}
    if form in ("h5", "npz"):
        return stored, attributes
    # CF forbids float32 attributes on float64 data, and xarray then overlooks a fill value of 1e20.
    number = np.float64 if dtype == "f8" else rng.choice([np.float32, np.float64])
    if rng.random() < 0.5:
        attributes["scale_factor"] = number(rng.uniform(0.01, 2))
    if rng.random() < 0.4:
        attributes["add_offset"] = number(rng.uniform(0, 300))
    if rng.random() < 0.7:
        fill_value = dtype.type(rng.choice([-99, np.nan, 1e20] if dtype.kind == "f" else [-99]))
        attributes[str(rng.choice(["_FillValue", "missing_value"]))] = fill_value
        stored[rng.random(shape) < 0.2] = fill_value
    if dtype == "i1" and "missing_value" not in attributes and rng.random() < 0.5:
        attributes["_Unsigned"] = "true"
    return stored, attributes


def write_drawn_file(rng, form, path, shape):
    """Write the variable v, and return what the field's own reader returns for it."""
    import netCDF4
    import xarray
    import zarr

    stored, attributes = draw_array(rng, form, shape)
    swapped = stored.astype(stored.dtype.newbyteorder(rng.choice(["<", ">"])))
    chunks = tuple(int(rng.integers(1, n + 1)) for n in shape) if rng.random() < 0.7 else None
    compresses = bool(chunks) and rng.random() < 0.5
    dimensions = ["time", "y", "x"][: len(shape)]
    if form == "npz":
        np.savez(path, v=np.asfortranarray(swapped))
        return stored
    if form == "h5":
        with h5py.File(path, "w") as file:
            compression = "gzip" if compresses else None
            return file.create_dataset("v", data=swapped, chunks=chunks, compression=compression)[:]
    if form.startswith("zarr"):
        version = {"zarr_format": int(form[-1])} if zarr.__version__ >= "3" else {}
        encoding = {"v": {"chunks": chunks or shape}}
        dataset = xarray.Dataset({"v": (dimensions, swapped, attributes)})
        dataset.to_zarr(path, encoding=encoding, consolidated=False, **version)
        return xarray.load_dataset(path, engine="zarr", consolidated=False)["v"].values
    with netCDF4.Dataset(path, "w", format=form) as file:
        for name, length in zip(dimensions, shape, strict=True):
            file.createDimension(name, None if name == "time" and chunks else length)
        options = {"fill_value": attributes.pop("_FillValue", None)}
        if form == "NETCDF4":
            options |= {"chunksizes": chunks, "zlib": compresses}
            if swapped.dtype.byteorder == ">":
                stored = swapped
                options["endian"] = "big"
        variable = file.createVariable("v", stored.dtype, dimensions, **options)
        variable[:] = stored
        variable.setncatts(attributes)
    return xarray.load_dataset(path)["v"].values


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMATS)
@pytest.mark.parametrize(
    "seeds", [range(10), pytest.param(range(10, 30), marks=pytest.mark.release)], ids=str
)
def test_randomly_generated_files_are_read_as_xarray_or_h5py_reads_them(seeds, form):
    for seed in seeds:
        rng = np.random.default_rng([FORMATS.index(form), seed])
        shape = tuple(rng.integers(1, 5, rng.integers(0, 3)).tolist())
        suffix = "nc" if form.startswith("NETCDF") else form
        parts = [
            write_drawn_file(rng, form, f"{seed}-{n}.{suffix}", (int(rng.integers(3, 9)), *shape))
            for n in range(8, 8 + rng.integers(1, 5))  # 10 must follow 9
        ]
        names = [f"{seed}-*.{suffix}:v"]
        data = load_arrays(inputs=names, targets=names, test_inputs=names, test_targets=names)
        indices = rng.integers(0, len(data.train), 12)
        inputs, targets = data.train.batch(indices, 0)
        data.close()
        expected = np.concatenate(parts)[data.train.rows[indices], None]
        np.testing.assert_array_equal(targets.numpy(), expected, f"seed {seed}")
        mean = inputs.new_tensor(data.found.get("mean", [0]))
        assert torch.equal(inputs, torch.where(targets.isnan(), mean, targets))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["a.zarr:fields/v", "a.zarr/fields/v"])
def test_zeros_in_a_plain_zarr_array_are_not_treated_as_missing_values(name):
    import zarr

    values = np.eye(10, dtype="f4")
    zarr.save_array("a.zarr", values, path="fields/v")
    data = load_arrays(inputs=name, targets=name)
    assert not data.spec.has_gaps
    assert np.array_equal(read_all(data.train)[1], values[data.train.rows])


def test_hdf5_needs_xarray_only_for_variables_with_a_scale_factor(monkeypatch):
    monkeypatch.setitem(sys.modules, "xarray", None)
    values = np.ones((10, 2), "f4")
    neutral = {"_FillValue": -999.0, "scale_factor": 1.0, "missing_value": "N/A"}
    write_hdf5("a.nc", x=(values, neutral), packed=(values, {"scale_factor": 2.0}))
    assert (read_all(load_arrays(inputs="a.nc:x", targets="a.nc:x").train)[0] == 1).all()
    with pytest.raises(BackendError, match="has scale_factor: needs xarray: pip install"):
        load_arrays(inputs="a.nc:packed", targets="a.nc:x")
    stored = load_arrays(inputs="a.nc:packed", targets="a.nc:x", decode=False)
    assert (read_all(stored.train)[0] == 1).all()


def stage(**keys):
    config = ArrayFiles(stage="local", **keys)
    return run_threads(1, lambda comm: stage_data_to_local_disk(config, comm, print))[0]


def test_a_virtual_dataset_is_read_only_if_its_sources_are_reachable():
    values = np.arange(40.0).reshape(20, 2)
    layout = h5py.VirtualLayout(values.shape, "f8")
    for start in (0, 10):
        write_hdf5(f"years/{start}.h5", x=values[start : start + 10])
        layout[start : start + 10] = h5py.VirtualSource(f"{start}.h5", "x", (10, 2))
    with h5py.File("years/all.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
    keys = {"inputs": "years/all.h5:x", "targets": "years/all.h5:x"}
    data = load_arrays(**keys)
    assert np.array_equal(read_all(data.train)[0], values[data.train.rows])
    data.close()
    with pytest.raises(DataError, match="virtual dataset whose source 0.h5:x cannot be read"):
        load(stage(**keys))
    write_hdf5("years/10.h5", renamed=values[10:])
    with pytest.raises(DataError, match="virtual dataset whose source 10.h5:x cannot be read"):
        load_arrays(**keys)


def test_staging_and_fingerprints_cover_every_file_of_a_pattern():
    for year in (1, 2):
        write_hdf5(f"all [v2]/{year}/a.h5", x=np.full((5, 2), year * 1.0))
    keys = {"root": "all [v2]", "inputs": ["*/a.h5:x"], "targets": "*/a.h5:x"}

    def fingerprint():
        return run_threads(1, lambda comm: fingerprint_data(ArrayFiles(**keys), data, comm))

    data = load(stage(**keys))
    before = fingerprint()
    write_hdf5("all [v2]/2/a.h5", x=np.zeros((5, 2)))
    assert set(read_all(data.train)[0].flat) == {1, 2}
    assert fingerprint() != before


@pytest.mark.slow
def test_one_rank_inspects_the_files_and_few_stay_open(monkeypatch):
    n_files = 60
    for number in range(n_files):
        write_hdf5(f"{number}.h5", x=np.ones((2, 3)), y=np.arange(2))
    opened = []
    open_hdf5 = hdf5.open_hdf5
    monkeypatch.setattr(
        hdf5, "open_hdf5", lambda path: opened.append(open_hdf5(path)) or opened[-1]
    )
    config = ArrayFiles(inputs="*.h5:x", targets="*.h5:y")

    def start(comm):
        return load_datasets(inspect_files(config, comm), comm.node(), 0)

    (data,) = run_threads(1, start)
    alone = len(opened)
    read_all(data.train)
    assert sum(map(bool, opened)) == joined_array.MAX_OPEN_FILES < n_files
    data.close()
    opened.clear()
    run_threads(4, start, node_of=[0, 1, 2, 3])
    assert len(opened) == alone + 3


@pytest.mark.parametrize("shape", [(1000, 512, 512), (100_000_000, 1)])
def test_start_up_memory_does_not_grow_with_the_file(shape):
    with h5py.File("a.h5", "w") as file:
        file.create_dataset("x", shape, "f4", fillvalue=0.5)  # takes no space until it is written
    tracemalloc.start()
    try:
        data = load_arrays(inputs="a.h5:x", targets="a.h5:x")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(data.test) == shape[0] // 5
    assert peak < 100e6


def test_no_read_of_a_chunked_dataset_spans_several_chunks(monkeypatch):
    with h5py.File("a.h5", "w") as file:
        file.create_dataset("x", data=np.arange(100.0), chunks=(10,))
    dataset = load_arrays(inputs="a.h5:x", targets="a.h5:x").train.dataset
    reads = []
    read = h5py.Dataset.__getitem__
    monkeypatch.setattr(h5py.Dataset, "__getitem__", lambda d, i: reads.append(i) or read(d, i))
    assert dataset.read_batch([95, 3, 7])[0].tolist() == [95, 3, 7]
    assert [np.ravel(rows).tolist() for rows in reads] == 2 * [[3, 7], [95]]


@pytest.mark.slow
@pytest.mark.parametrize(("rows_per_chunk", "n_warnings"), [(1, 0), (4, 0), (100, 1)])
def test_chunks_that_span_many_samples_get_one_warning_with_the_remedy(rows_per_chunk, n_warnings):
    with h5py.File("a.h5", "w") as file:
        file.create_dataset("x", (999, 64, 64), "f4", chunks=(rows_per_chunk, 8, 8), compression=1)
    warnings = load_arrays(inputs="a.h5:x", targets="a.h5:x").warnings
    assert ["chunks of (1, 64, 64)" in text for text in warnings] == [True] * n_warnings


@pytest.mark.parametrize(
    ("name", "start", "cause"),
    [
        ("a.pt", b"PK\3\4", "is a PyTorch file"),
        ("a.nc", b"PK\3\4", "is a zip archive"),
        ("a.nc", b"GRIB", "is a GRIB file"),
        ("a.mat", b"MATLAB 7.3 MAT-file", "HDF5 with the axes reversed"),
        ("a.mat", b"MATLAB 5.0 MAT-file", "scipy.io.loadmat"),
        ("a.hdf", b"\x0e\x03\x13\x01", "is an HDF4 file"),
        (".", b"", "is a folder, but no Zarr store"),
    ],
)
def test_an_unsupported_file_format_is_named_in_the_error(name, start, cause):
    if start:
        Path(name).write_bytes(start + bytes(100))
    with pytest.raises(DataError, match=cause):
        load_arrays(inputs=f"{name}:x", targets=f"{name}:x")


@pytest.mark.slow
def test_a_truncated_netcdf3_file_is_refused():
    import xarray

    xarray.Dataset({"x": ("n", np.ones(1000))}).to_netcdf("a.nc", format="NETCDF3_CLASSIC")
    Path("a.nc").write_bytes(Path("a.nc").read_bytes()[:4000])
    with pytest.raises(DataError, match="a.nc: is truncated"):
        load_arrays(inputs="a.nc:x", targets="a.nc:x")


@pytest.mark.slow
def test_blosc_is_read_with_hdf5plugin_and_gives_install_advice_without_it():
    import hdf5plugin

    hdf5plugin.register()  # in place of netCDF4's filters, with which h5py cannot write
    with h5py.File("a.h5", "w") as file:
        file.create_dataset("x", data=np.ones((100, 100)), **hdf5plugin.Blosc())
    program = """
import sys
from hpctrain.data.arrays.source import open_array_datasets
sys.modules["hdf5plugin"] = None
for attempt in range(2):
    try:
        print(open_array_datasets("", "a.h5:x", "a.h5:x", "", "")[0][3][0].sum())
    except Exception as error:
        print(error)
    del sys.modules["hdf5plugin"]
"""
    # Importing netCDF4 points this variable to its own filters.
    command = ["env", "-u", "HDF5_PLUGIN_PATH", sys.executable, "-c", program]
    refusal, total = subprocess.check_output(command, text=True).splitlines()
    assert "blosc, which h5py lacks: pip install hdf5plugin" in refusal
    assert total == "100.0"


def test_files_on_different_grids_are_refused():
    write_hdf5("1.h5", x=np.ones((5, 2, 3)))
    write_hdf5("2.h5", x=np.ones((5, 3, 2)))
    with pytest.raises(DataError, match=r"2.h5:x has rows of shape \(3, 2\), but 1.h5 has"):
        load_arrays(inputs="*.h5:x", targets="*.h5:x")
    with pytest.raises(DataError, match="must be on one grid"):
        load_arrays(inputs=["1.h5:x", "2.h5:x"], targets="1.h5:x")


def test_swapped_axes_of_a_square_grid_are_put_in_order():
    values = np.tile(np.arange(9.0).reshape(3, 3), (5, 1, 1))
    for number, labels in enumerate(["tyx", "txy"]):
        with h5py.File(f"{number}.h5", "w") as file:
            file["v"] = np.einsum(f"tyx->{labels}", values)
            for axis, label in zip(file["v"].dims, labels, strict=True):
                axis.label = label
    for inputs in ("*.h5:v", ["0.h5:v", "1.h5:v"]):
        assert (read_all(load_arrays(inputs=inputs, targets=inputs).train)[0] == values[0]).all()


def test_a_pattern_of_libsvm_files_is_refused():
    Path("1.txt").write_text("1 1:2\n")
    with pytest.raises(DataError, match="only tables, arrays and token ids can come from several"):
        load(Libsvm(train="*.txt"))


def test_a_forecast_may_have_a_second_time_axis():
    with h5py.File("a.h5", "w") as file:
        file["v"] = np.ones((40, 3))
        file["v"].dims[0].label = "time"
        file["v"].dims[1].label = "valid_time"
    data = load_arrays(inputs="a.h5:v", targets="a.h5:v", lead=1)
    data.close()
    assert data.spec.input_shape == (3,)
