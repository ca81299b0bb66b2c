"""Trains a small configuration on the CPU or on a fake GPU."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from hpctrain.config.loader import load_config_from_dict
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads

TREE: dict[str, Any] = {
    "data": {"kind": "digits"},
    "model": {"kind": "mlp", "widths": [23]},  # nothing behind the first layer is aligned
    "optimiser": {"kind": "sgd", "momentum": 0.9},
    "lr": {"base": 0.2},
    "batch": {"batch_global": 64},
    "train": {"steps": 8, "device": "cuda", "share_gpus": True},
    "evaluate": {"every_epochs": 0},
    "record": {"every_steps": 1, "progress": "none"},
}
SPARSE = {"density": 0.1, "dense_below": 20, "hierarchy": False}


def train(tree: dict[str, Any], folder: Path, resume: str = "never") -> float:
    """Two ranks; the held-out loss at the end."""
    loaded, options = load_config_from_dict(tree), TrainCommandOptions(out=folder, resume=resume)

    def rank_program(comm):
        return run_training(ProcessGroupInfo(comm), loaded, options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", lambda _: None)  # a third of the time, and no disk fails here
        first, _ = run_threads(2, rank_program, only_waits=True)
    return first.results["loss"]
