"""Measure how fast array files are read, and what a start on large ones costs.

    python -m benchmarks.speed.array_files reading
    python -m benchmarks.speed.array_files start-up    # needs strace
    python -m benchmarks.speed.array_files release --checkout FOLDER    # beside another version

Each run is appended to benchmarks/results/array_files.jsonl.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import h5py
import numpy as np

from benchmarks.machine import describe_machine

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "benchmarks/results/array_files.jsonl"
SHAPE = (4000, 64, 64)
ONE_ROW = (1, *SHAPE[1:])
BATCH = 64
TURNS = 5
PACKED = {"dtype": "i2", "scale_factor": 0.001, "_FillValue": -32767}
STORAGE = {
    "contiguous.h5": {},
    "chunked.h5": {"chunks": ONE_ROW},
    "compressed.h5": {"chunks": ONE_ROW, "compression": "gzip"},
    "long-chunks.h5": {"chunks": True, "compression": "gzip"},
    "classic.nc": {},
    "contiguous.nc": {},
    "chunked.nc": {"chunksizes": ONE_ROW},
    "compressed.nc": {"chunksizes": ONE_ROW, "zlib": True, **PACKED},
    "chunked.zarr": {"chunks": ONE_ROW, "compressors": None},
    "compressed.zarr": {"chunks": ONE_ROW},
}


class Pairs:
    """The dataset that one would write by hand, on arrays that stay open."""

    def __init__(self, file):
        self.inputs = file["x"]
        self.targets = file["y"]

    def __getitem__(self, row):
        return np.asarray(self.inputs[row]), np.asarray(self.targets[row])


def write_and_open(name, inputs):
    """Write a file, and open it with each library that returns its decoded values."""
    import netCDF4
    import xarray
    import zarr

    targets = inputs.mean((1, 2))
    if name.endswith(".h5"):
        with h5py.File(name, "w") as file:
            file.create_dataset("x", data=inputs, **STORAGE[name])
            file["y"] = targets
        return {"h5py": h5py.File(name, locking=False)}
    dataset = xarray.Dataset({"x": (["n", "h", "w"], inputs), "y": ("n", targets)})
    encoding = {"x": STORAGE[name]}
    if name.endswith(".zarr"):
        dataset.to_zarr(name, encoding=encoding, consolidated=False)
        return {"zarr": zarr.open(name, mode="r")}
    form = "NETCDF3_64BIT" if name == "classic.nc" else "NETCDF4"
    dataset.to_netcdf(name, format=form, encoding=encoding)
    readers = {"xarray": xarray.open_dataset(name, cache=False).variables}
    if form == "NETCDF4" and "scale_factor" not in STORAGE[name]:
        readers["h5py"] = h5py.File(name, locking=False)
    readers["netCDF4"] = netCDF4.Dataset(name)
    readers["netCDF4"].set_auto_mask(False)
    return readers


def samples_per_second(batches):
    started = time.perf_counter()
    count = 0
    for inputs, _ in batches:
        count += len(inputs)
        if time.perf_counter() - started > 0.3:
            break
    return count / (time.perf_counter() - started)


def measure_reading():
    from torch.utils.data import DataLoader

    from hpctrain.data import ArrayFiles
    from hpctrain.transport.threads import run_threads

    rng = np.random.default_rng(0)
    inputs = rng.standard_normal(SHAPE, "f4").round(2)
    for name in STORAGE:
        peers = write_and_open(name, inputs)
        config = ArrayFiles(inputs=f"{name}:x", targets=f"{name}:y")
        (data,) = run_threads(1, lambda comm, config=config: config.load(comm, 0))
        rates = {reader: [] for reader in ("hpctrain", *peers)}
        for _ in range(TURNS):
            batches = rng.permutation(len(data.train)).reshape(-1, BATCH)
            rates["hpctrain"].append(samples_per_second(data.train.batch(b, 0) for b in batches))
            for reader, file in peers.items():
                loader = DataLoader(Pairs(file), batch_sampler=data.train.rows[batches].tolist())
                rates[reader].append(samples_per_second(loader))
        medians = {reader: round(statistics.median(found)) for reader, found in rates.items()}
        yield {"file": name, **medians, "warnings": len(data.warnings)}


START = """
import json, resource, sys, hpctrain
from hpctrain.data.loading.loader import PrefetchingLoader

def report_and_read(*arguments, read=PrefetchingLoader.next_batch):
    report("started")
    return read(*arguments)

def report(phase):
    print(f"{phase}={resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024}\\n", end="")

PrefetchingLoader.next_batch = report_and_read
hpctrain.train(json.loads(sys.argv[1]))
report("trained")
"""


def start(name, ranks, *, counts_opens=False):
    """Train for one step, and return the peak memory of any rank before it and at the end."""
    arrays = {"inputs": f"{name}:x", "targets": f"{name}:x", "standardize": True}
    config = {
        "data": {"kind": "arrays", "limit_test": 4 * ranks, **arrays},
        "model": {"kind": "torch.nn:PReLU"},
        "lr": {"base": 1e-9},
        "batch": {"batch_global": ranks},
        "train": {"steps": 1},
    }
    command = [ROOT / "tools/launch", str(ranks), "--", sys.executable, "-c", START]
    if counts_opens:
        command = ["strace", "-f", "--seccomp-bpf", "-e", "openat", "-o", "opens", *command]
    output = subprocess.check_output([*command, json.dumps(config)], text=True)
    result = {"file": name, "ranks": ranks}
    for phase in ("started", "trained"):
        result[f"{phase}_mb"] = max(map(int, re.findall(rf"{phase}=(\d+)", output))) // 10**6
    if counts_opens:
        result["opens"] = Path("opens").read_text().count('.h5"')
    return result


def measure_start_up():
    shapes = {"tiny.h5": (100, 1), "rows.h5": (10**8, 1), "fields.h5": (1000, 20, 1000, 1000)}
    for name, shape in shapes.items():
        with h5py.File(name, "w") as file:
            file.create_dataset("x", shape, "f4")[0] = 0.5  # the rest is a hole in the file
        yield start(name, 2)
    for number in range(10_000):
        with h5py.File(f"part{number}.h5", "w") as file:
            file["x"] = np.full((4, 1), number + 0.5, "f4")
    for ranks in (1, 4):
        yield start("part*.h5", ranks, counts_opens=True)


TIME_LOADING = """
import json, sys, time, numpy, torch
from hpctrain.data import ArrayFiles
from hpctrain.transport.threads import run_threads

for line in sys.stdin:
    config = ArrayFiles(**json.loads(line))
    started = time.perf_counter()
    (data,) = run_threads(1, lambda comm: config.load(comm, 0))
    loaded = time.perf_counter()
    rng = numpy.random.default_rng(0)
    count = 0
    while time.perf_counter() - loaded < 0.3 or count < 1000:
        count += len(data.train.batch(rng.choice(len(data.train), 64, replace=False), 0)[0])
    rate = count / (time.perf_counter() - loaded)
    data.close()
    print(json.dumps({"start_s": loaded - started, "samples_per_s": rate}), flush=True)
"""


def write_days(name, first_day, values):
    """Write fields with coordinates, and without a _FillValue, which costs the most to read."""
    import netCDF4

    units = {"time": "days since 1990-01-01", "lat": "degrees_north", "lon": "degrees_east"}
    with netCDF4.Dataset(name, "w") as file:
        for axis, length in zip(units, values.shape, strict=True):
            file.createDimension(axis, length)
            file.createVariable(axis, "f8", (axis,)).units = units[axis]
            file[axis][:] = np.arange(length) + (first_day if axis == "time" else 0)
        file.createVariable("x", "f4", tuple(units)).units = "K"
        file["x"][:] = values


def write_release_cases():
    """Write the files, and yield each case's keys of [data] and its number of turns."""
    inputs = np.random.default_rng(0).standard_normal(SHAPE, "f4").round(2)
    for name in STORAGE:
        if name != "long-chunks.h5":
            write_and_open(name, inputs)
            yield {"inputs": f"{name}:x", "targets": f"{name}:y"}, TURNS
    write_days("days.nc", 0, inputs)
    yield {"inputs": "days.nc:x", "targets": "days.nc:x", "lead": 1, "standardize": True}, TURNS
    for number in range(10_000):
        write_days(f"part{number}.nc", 4 * number, inputs[:4, :12, :16])
        with h5py.File(f"part{number}.h5", "w") as file:
            file["x"] = inputs[:4, :12, :16]
    for name, lead in (("part*.h5:x", 0), ("part*.nc:x", 0), ("part*.nc:x", 1)):
        yield {"inputs": name, "targets": name, "lead": lead, "standardize": True}, 3


def measure_beside_release(checkout):
    """Load and read the same files in turns with this version and with another checkout."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    command = [sys.executable, "-c", TIME_LOADING]
    with (
        subprocess.Popen(command, cwd=checkout, **pipes) as release,
        subprocess.Popen(command, cwd=ROOT, **pipes) as current,
    ):
        for keys, n_turns in write_release_cases():
            turns = {"release": [], "current": []}
            for _ in range(n_turns):
                for found, process in zip(turns.values(), (release, current), strict=True):
                    print(json.dumps(keys | {"root": os.getcwd()}), file=process.stdin, flush=True)
                    found.append(json.loads(process.stdout.readline()))
            yield keys | {
                f"{version}_{name}": round(statistics.median(turn[name] for turn in found), 2)
                for name in ("start_s", "samples_per_s")
                for version, found in turns.items()
            }


def main():
    measurements = {"reading": measure_reading, "start-up": measure_start_up}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("measurement", choices=[*measurements, "release"])
    parser.add_argument("--checkout", type=os.path.abspath, help="the other version's source")
    args = parser.parse_args()
    name = args.measurement
    if name == "release" and not args.checkout:
        parser.error("release needs --checkout")
    measurements["release"] = lambda: measure_beside_release(args.checkout)
    commit = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, text=True)
    run = {"measurement": name, "commit": commit.strip(), "machine": describe_machine(), "rows": []}
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        for row in measurements[name]():
            print(row, flush=True)
            run["rows"].append(row)
    with RESULTS.open("a") as file:
        print(json.dumps(run), file=file)


if __name__ == "__main__":
    main()
