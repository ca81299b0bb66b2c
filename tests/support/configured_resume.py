"""Runs a configuration for the tests of restored state."""

from __future__ import annotations

from hpctrain.config.loader import load_config_from_dict
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions


def configured(comm, model, steps, out):
    tables = {"data": {"kind": "digits"}, "model": {"kind": model}, "train": {"steps": steps}}
    run_training(
        ProcessGroupInfo(comm),
        load_config_from_dict(tables | {"lr": {"base": 0.05}}),
        TrainCommandOptions(out=out, resume="auto"),
    )
