"""Measure what a start on large or many array files costs.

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
from pathlib import Path

import h5py
import numpy as np

from benchmarks.machine import describe_machine

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "benchmarks/results/array_files.jsonl"
TURNS = 3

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
import json, sys, time, torch
from hpctrain.data import ArrayFiles
from hpctrain.transport.threads import run_threads

if hasattr(ArrayFiles, "load"):  # the other checkout may have no builders
    load_datasets = ArrayFiles.load
else:
    from hpctrain.builders.data import load_datasets

for line in sys.stdin:
    config = ArrayFiles(**json.loads(line))
    started = time.perf_counter()
    (data,) = run_threads(1, lambda comm: load_datasets(config, comm, 0))
    seconds = time.perf_counter() - started
    data.close()
    print(seconds, flush=True)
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
    """Write 10,000 files in each format, and yield each case's keys of [data]."""
    inputs = np.random.default_rng(0).standard_normal((4, 12, 16), "f4").round(2)
    for number in range(10_000):
        write_days(f"part{number}.nc", 4 * number, inputs)
        with h5py.File(f"part{number}.h5", "w") as file:
            file["x"] = inputs
    for name, lead in (("part*.h5:x", 0), ("part*.nc:x", 0), ("part*.nc:x", 1)):
        yield {"inputs": name, "targets": name, "lead": lead, "standardize": True}


def measure_beside_release(checkout):
    """Load the same files in turns with this version and with another checkout."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    command = [sys.executable, "-c", TIME_LOADING]
    with (
        subprocess.Popen(command, cwd=checkout, **pipes) as release,
        subprocess.Popen(command, cwd=ROOT, **pipes) as current,
    ):
        for keys in write_release_cases():
            turns = {"release": [], "current": []}
            for _ in range(TURNS):
                for found, process in zip(turns.values(), (release, current), strict=True):
                    print(json.dumps(keys | {"root": os.getcwd()}), file=process.stdin, flush=True)
                    found.append(float(process.stdout.readline()))
            yield keys | {
                f"{version}_start_s": round(statistics.median(found), 2)
                for version, found in turns.items()
            }


def main():
    measurements = {"start-up": measure_start_up}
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
