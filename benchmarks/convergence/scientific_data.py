"""Does a TOML file alone train on scientific files as well as a plain PyTorch loop?

    ostia   configs/fields.toml forecasts next month's sea surface temperature with the U-Net.
    a1b     The same file, with other names, forecasts next year's air temperature.
    darcy   The FNO of neuraloperator solves Darcy flow on a 16x16 grid.

hpctrain trains on 2 ranks with three seeds, and once more with SIGUSR1 and a resume. The plain loop
has the same model, optimizer, schedule and split, and reads the files by itself. Each run appends
its validation rmse to benchmarks/results/scientific_data.jsonl. The run "same-order" is the plain
loop with the seed and the sample order of hpctrain, and "baselines" scores simple forecasts.

The data folder holds the two NetCDF files of SciTools/iris-sample-data, and darcy_train_16.npz and
darcy_test_16.npz, which are the tensors x and y of neuraloperator's .pt files of these names.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import math
import signal
import subprocess
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
import xarray
from matplotlib.figure import Figure
from safetensors.numpy import load_file
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.machine import describe_machine
from hpctrain.builders.models import build_module
from hpctrain.config.loader import load_config
from hpctrain.data.spec import Spec
from hpctrain.data.stateless_rng import RngPurpose, make_seeded_generator

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "benchmarks/results/scientific_data.jsonl"
SERIES = {
    "ostia": "ostia_monthly.nc:surface_temperature",
    "a1b": "A1B_north_america.nc:air_temperature",
}
ROWS_PER_YEAR = {"ostia": 12, "a1b": 1}
CONFIGS = dict.fromkeys(SERIES, ROOT / "configs/fields.toml")
CONFIGS["darcy"] = Path(__file__).with_name("darcy.toml")
SEEDED = [f"{trainer}-{seed}" for trainer in ("hpctrain", "plain") for seed in range(3)]
RUNS = [*SEEDED, "resumed", "same-order", "baselines"]
STOP_STEP = 100
EXIT_STOPPED = 75


def read_series(task: str, data: Path) -> tuple[xarray.DataArray, int]:
    """Return a forecast's fields, and how many of the last are validation targets."""
    file, name = SERIES[task].split(":")
    series = xarray.load_dataset(data / file, decode_timedelta=False)[name]
    return series, round(load_config(CONFIGS[task]).run.data.test_fraction * (len(series) - 1))


def read_pairs(task: str, data: Path) -> tuple[Tensor, Tensor, int]:
    """Return the inputs and targets (N, C, H, W), and how many of the first are for training."""
    if task in SERIES:
        series, held_out = read_series(task, data)
        history = load_config(CONFIGS[task]).run.data.history
        windows = torch.tensor(series.values).unfold(0, history + 1, 1).movedim(-1, 1)
        return windows[:, :-1], windows[:, -2:].diff(dim=1), len(windows) - held_out
    train, test = (np.load(data / f"darcy_{split}_16.npz") for split in ("train", "test"))
    inputs, targets = (torch.tensor(np.concatenate([train[key], test[key]])) for key in "xy")
    return inputs.float().unsqueeze(1), targets.float().unsqueeze(1), len(train["x"])


def standardize(fields: Tensor, n_train: int) -> tuple[Tensor, float]:
    values = fields[:n_train, -1].double().numpy()
    std = float(np.nanstd(values))
    return (fields - float(np.nanmean(values))) / std, std


def rmse(predicted: Tensor, targets: Tensor) -> float:
    return (predicted - targets)[targets.isfinite()].square().mean().sqrt().item()


def train_plain(task: str, data: Path, seed: int, *, same_order: bool = False) -> dict[str, Any]:
    run = load_config(CONFIGS[task]).run
    inputs, targets, n_train = read_pairs(task, data)
    inputs = standardize(inputs, n_train)[0].nan_to_num()
    targets, unit = standardize(targets, n_train)
    shape = tuple(targets.shape[1:])
    spec = Spec(
        "regression", tuple(inputs.shape[1:]), "float32", math.prod(shape), target_shape=shape
    )
    torch.manual_seed(seed)
    model = build_module(run.model, spec)
    groups = [
        {"params": [p for p in model.parameters() if p.ndim > 1]},
        {"params": [p for p in model.parameters() if p.ndim <= 1], "weight_decay": 0.0},
    ]
    optimizer = torch.optim.AdamW(groups, lr=run.lr.base)
    dataset = TensorDataset(inputs[:n_train], targets[:n_train])
    loader = DataLoader(dataset, run.batch.batch_global, shuffle=True)
    epochs = int(run.train.epochs)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs * len(loader))
    for epoch in range(epochs):
        if same_order:
            order = make_seeded_generator(RngPurpose.ORDER, seed, epoch).permutation(n_train)
            loader = DataLoader(dataset, run.batch.batch_global, sampler=order)
        for x, y in loader:
            errors = (model(x) - y)[y.isfinite()]
            loss = errors.square().sum() / (2 * len(x))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            schedule.step()
    with torch.no_grad():
        predicted = model.eval()(inputs[n_train:])
    return {"rmse": unit * rmse(predicted, targets[n_train:]), "steps": schedule.last_epoch}


def score_baselines(task: str, data: Path) -> dict[str, float]:
    """Return the errors of four forecasts without a network, fitted to the training rows."""
    series, held_out = read_series(task, data)
    fields = torch.tensor(series.values).double()
    truth = fields[-held_out:]
    before = slice(-held_out - 1, -1)
    period = ROWS_PER_YEAR[task]
    normal = torch.stack(
        [fields[row % period : -held_out : period].mean(0) for row in range(len(fields))]
    )
    # One regression for all points predicts the next change from the changes within the input.
    inputs, changes, n_train = read_pairs(task, data)
    features = inputs.diff(dim=1).movedim(1, -1).double()
    changes = changes[:, 0].double()
    is_sea = changes[:n_train].isfinite()
    fit = torch.linalg.lstsq(features[:n_train][is_sea], changes[:n_train][is_sea])
    return {
        "persistence": rmse(fields[before], truth),
        "climatology": rmse(normal[-held_out:], truth),
        "anomaly_persistence": rmse(normal[-held_out:] + (fields - normal)[before], truth),
        "linear": rmse(features[n_train:] @ fit.solution, changes[n_train:]),
    }


def read_last_line(folder: Path, kind: str) -> dict[str, Any]:
    """Return the newest complete line of this kind in a run's metrics, or {}."""
    file = folder / "metrics.jsonl"
    lines = file.read_text().split("\n")[:-1] if file.exists() else []
    return next((line for line in map(json.loads, reversed(lines)) if line["kind"] == kind), {})


def train_hpctrain(
    task: str, data: Path, folder: Path, seed: int, *, stops: bool
) -> dict[str, Any]:
    command = ["mpirun", "-n", "2", "hpctrain", "train", str(CONFIGS[task]), f"--out={folder}"]
    command += [f"--set=data.root={data}", f"--set=seed={seed}"]
    if task in SERIES:
        command += [f'--set=data.{key}=["{SERIES[task]}"]' for key in ("inputs", "targets")]
    result = {}
    if stops:
        with subprocess.Popen(command) as job:
            while job.poll() is None and read_last_line(folder, "step").get("step", 0) < STOP_STEP:
                time.sleep(0.1)
            job.send_signal(signal.SIGUSR1)
        if job.returncode != EXIT_STOPPED:
            raise SystemExit(f"the stopped run exited with {job.returncode}, not {EXIT_STOPPED}")
        result["stopped_at"] = read_last_line(folder, "checkpoint")["step"]
        command.append("--resume=auto")
    subprocess.run(command, check=True)
    weights = load_file(folder / "model.safetensors")
    digest = hashlib.sha256(b"".join(weights[name].tobytes() for name in sorted(weights)))
    last = read_last_line(folder, "eval")
    return result | {"rmse": last["rmse"], "steps": last["step"], "weights": digest.hexdigest()}


def check_forecast(task: str, data: Path, folder: Path) -> dict[str, float]:
    """Subtract the truth from the file that `predict` writes, and draw the last sea forecast."""
    truth, held_out = read_series(task, data)
    file = folder / "forecast.nc"
    subprocess.run(["hpctrain", "predict", folder, data / SERIES[task], "--out", file], check=True)
    forecast = xarray.load_dataset(file)[truth.name]
    if task == "ostia":
        draw_forecast(truth[-1], forecast.sel(time=truth.time[-1]).values)
    errors = (forecast - truth)[-held_out:]
    return {"predict_rmse": float((errors**2).mean() ** 0.5)}


def draw_forecast(truth: xarray.DataArray, predicted: np.ndarray) -> None:
    month = truth.time.dt.strftime("%B %Y").item()
    panels = {
        "Predicted from the three months before": predicted,
        f"True sea surface temperature, {month}": truth.values,
    }
    limits = {"vmin": float(truth.min()), "vmax": float(truth.max())}
    figure = Figure(figsize=(8, 3), layout="constrained")
    axes = figure.subplots(2, sharex=True)
    for axis, (title, field) in zip(axes, panels.items(), strict=True):
        mesh = axis.pcolormesh(truth.longitude, truth.latitude, field, cmap="inferno", **limits)
        axis.set(title=title, ylabel="Latitude (°N)", facecolor="lightgray")
    axes[-1].set_xlabel("Longitude (°E)")
    figure.colorbar(mesh, ax=axes, label="Kelvin", pad=0.02)
    figure.savefig(ROOT / "docs/figures/ostia_prediction.png", dpi=100)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("data", type=Path, help="the folder of the data files")
    parser.add_argument("--out", type=Path, default=Path("runs/scientific-data"))
    parser.add_argument("--tasks", nargs="+", choices=CONFIGS, default=list(CONFIGS))
    parser.add_argument("--runs", nargs="+", choices=RUNS, default=RUNS)
    args = parser.parse_args()
    describe = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    commit = subprocess.check_output(describe, cwd=ROOT, text=True).strip()
    for task in args.tasks:
        for run in args.runs:
            row = {"task": task, "run": run, "commit": commit}
            folder = args.out / f"{task}-{run}"
            if run.startswith("plain-"):
                row |= train_plain(task, args.data, seed=int(run.removeprefix("plain-")))
            elif run == "same-order":
                row |= train_plain(task, args.data, seed=0, same_order=True)
            elif run == "baselines":
                if task not in SERIES:
                    continue
                row |= score_baselines(task, args.data)
            else:
                seed = 0 if run == "resumed" else int(run.removeprefix("hpctrain-"))
                row |= train_hpctrain(task, args.data, folder, seed, stops=run == "resumed")
            if task in SERIES and run == "resumed":
                row |= check_forecast(task, args.data, folder)
            print(row, flush=True)
            with RESULTS.open("a") as file:
                print(json.dumps(row | {"machine": describe_machine()}), file=file)


if __name__ == "__main__":
    main()
