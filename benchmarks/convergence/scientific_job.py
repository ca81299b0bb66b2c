"""Run one job as a scientist would, from the installation of a wheel to `predict`.

    python -m benchmarks.convergence.scientific_job A1B_north_america.nc

A U-Net learns next year's air temperature with AdamW from eight NetCDF files, under MPICH and
SLURM on four virtual nodes of two ranks. One job uses the four methods and is preempted, and
another trains densely. It needs root and micromamba. The file is of SciTools/iris-sample-data.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import tempfile
import venv
from pathlib import Path

import numpy as np
import xarray

from benchmarks.convergence.whole_runs import ROOT, Result, read_results, store_result
from tests.cluster import mpi_environments
from tests.cluster.cluster import Cluster
from tests.cluster.container_jobs import finish, preempt
from tests.cluster.site import Site, job_id, reach
from tests.cluster.slurm import Slurm
from tests.support.full_run import activity

LOG = ROOT / "benchmarks/results/scientific_job.jsonl"
YEARS_PER_FILE = 30
VALIDATION_YEARS = 48
PREEMPT_AFTER_STEP = 50
TIMEOUT_S = 1800
SETTINGS = {
    "dense": [],
    "four-methods": [
        "exchange.dense_backend=horovod",
        "exchange.kind=topk",
        "exchange.density=0.01",
        "topology.groups=auto",
        "batch.kind=diversity",
        "batch.batch_max=64",
        "batch.micro_batch=32",
    ],
}


def install(home: Path) -> list[str]:
    """Install a wheel into a new environment; return the words that run a command in it."""
    environment = home / "env"
    venv.create(environment, symlinks=True, with_pip=True)
    variables = mpi_environments.activation(mpi_environments.install("mpich"))
    variables["VIRTUAL_ENV"] = str(environment)
    variables["PATH"] = os.pathsep.join([str(environment / "bin"), variables["PATH"]])
    prefix = ["env", "-u", "PYTHONPATH", *(f"{name}={value}" for name, value in variables.items())]
    commands = [
        'git clone --quiet "$0" source',
        "pip wheel --quiet --no-deps --wheel-dir dist ./source",
        "pip install --quiet -c source/tools/lock/torch.txt dist/hpctrain-*.whl",
        "rm -rf source",
        "pip install --quiet xarray netCDF4 zarr h5py",
        "hpctrain horovod",
        "hpctrain config --example fields > fields.toml",
    ]
    subprocess.run([*prefix, "sh", "-c", " && ".join(commands), ROOT], cwd=home, check=True)
    return prefix


def write_task(home: Path, climate: xarray.Dataset) -> None:
    """Split the data into files, and name them in the example's configuration."""
    for first in range(0, climate.sizes["time"], YEARS_PER_FILE):
        years = climate.isel(time=slice(first, first + YEARS_PER_FILE))
        years.to_netcdf(home / f"tas_{first}.nc")
    config = home / "fields.toml"
    text = config.read_text()
    text = text.replace("ostia_monthly.nc:surface_temperature", "tas_*.nc:air_temperature")
    text = re.sub(r"(?m)^(history|predict_change) = .*\n", "", text)
    config.write_text(text.replace("batch_global = 6", "batch_global = 16"))


def train(slurm: Slurm, site: Site, method: str) -> Result:
    """Submit a job and wait for its end; return its error and traffic."""
    run = site.folder / "runs" / method
    command = ["hpctrain", "submit", "fields.toml", "--scheduler=slurm", f"--name={method}"]
    command += ["--nodes=4", "--ranks-per-node=2", "--time=30m"]
    command += [f"--set={setting}" for setting in SETTINGS[method]]
    output = slurm.call(*site.prefix, *command, cwd=site.folder)
    print(output, flush=True)
    job = job_id(output)
    result: Result = {"method": method}
    if method == "four-methods":
        reach(slurm, job, run, PREEMPT_AFTER_STEP, TIMEOUT_S)
        result["preempted_at"] = preempt(slurm, site, job, run)
    print(finish(slurm, site, job, run, TIMEOUT_S), flush=True)
    if method == "four-methods":
        result["activity"] = activity(run)
    last = {line["kind"]: line for line in read_results(run / "metrics.jsonl")}
    return result | {
        "rmse": last["eval"]["rmse"],
        "steps": last["eval"]["step"],
        "mb_between_nodes": last["totals"]["bytes_sent_inter"] / 1e6,
    }


def predict(site: Site, method: str) -> np.ndarray:
    """Return the forecast (years, latitudes, longitudes) that starts from each year."""
    file = site.folder / f"{method}.npy"
    command = ["hpctrain", "predict", f"runs/{method}", "tas_*.nc", f"--out={file}"]
    subprocess.run([*site.prefix, *command], cwd=site.folder, check=True)
    return np.load(file).squeeze(axis=1)


def validation_rmse(forecast: np.ndarray, temperatures: np.ndarray) -> float:
    errors = forecast[:-1] - temperatures[1:]
    return float(np.sqrt(np.mean(errors[-VALIDATION_YEARS:] ** 2)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("file", type=Path, help="the path of A1B_north_america.nc")
    climate = xarray.load_dataset(parser.parse_args().file)
    temperatures = climate["air_temperature"].values
    home = Path(tempfile.mkdtemp(prefix="scientific-job."))
    print(f"the environment and the runs are kept in {home}", flush=True)
    prefix = install(home)
    write_task(home, climate)
    with (
        Cluster.up(4, "none", switches=2, mpi="mpich", shared=[home], measure=False) as cluster,
        Slurm(cluster) as slurm,
    ):
        site = Site(home, slurm)
        site.prefix = prefix
        for method in SETTINGS:
            result = train(slurm, site, method)
            result["predict_rmse"] = validation_rmse(predict(site, method), temperatures)
            result["last_year_rmse"] = validation_rmse(temperatures, temperatures)
            store_result(LOG, result)


if __name__ == "__main__":
    main()
