"""Writes HDF5 files with attributes, and loads and trains on arrays."""

from __future__ import annotations

from pathlib import Path

import h5py
import numpy as np

from hpctrain.config.loader import load_config_from_dict
from hpctrain.data import ArrayFiles
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.data_files import load


def write_hdf5(path, **arrays):
    """Write arrays, each given as values or as (values, attributes)."""
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    with h5py.File(path, "w") as file:
        for name, array in arrays.items():
            file[name], attributes = array if isinstance(array, tuple) else (array, {})
            file[name].attrs.update(attributes)


def load_arrays(**keys):
    return load(ArrayFiles(**keys))


def read_all(samples):
    return [part.numpy() for part in samples.batch(np.arange(len(samples)), 0)]


def train(data, model=None, *, out="run", ranks=1, steps=4, **sections):
    """Train or resume a run with AdamW on threads, and return rank 0's result."""
    tree = {
        "data": {"kind": "arrays"} | data,
        "model": model or {"kind": "logistic"},
        "optimizer": {"kind": "adamw"},
        "lr": {"base": 0.05},
        "batch": {"batch_global": 12},
        "train": {"steps": steps, "dtype": "float64"},
        "evaluate": {"every_epochs": 0},
        "record": {"progress": "none"},
    }
    loaded = load_config_from_dict(tree | sections)
    options = TrainCommandOptions(out=Path(out), resume="auto")
    return run_threads(ranks, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))[0]
