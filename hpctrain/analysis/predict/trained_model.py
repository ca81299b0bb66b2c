"""Rebuilds the model of a configured run, with its trained weights."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor, nn

from hpctrain.config.loader import load_config
from hpctrain.config.resume_check import with_saved_class_labels
from hpctrain.config.run_config import Run
from hpctrain.errors import DataError, UsageError, warn_user
from hpctrain.models.complex_tensors import cast_module
from hpctrain.runs.checkpoint.manifest import find_checkpoint_at_path
from hpctrain.runs.data_description import DataDescription, read_data_description
from hpctrain.runs.find_runs import suggest_nearby_runs
from hpctrain.runs.model_export import BEST_MODEL_FILE, MODEL_FILE, read_model_tensors
from hpctrain.runs.status import read_status
from hpctrain.runs.status_text import is_custom_loop_run
from hpctrain.trainer.trainer_builder import load_data
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import RankError, run_threads


@dataclass(frozen=True)
class TrainedModel:
    """A run's configuration, what it found out about its data, and its module in eval mode."""

    run: Run
    data: DataDescription
    module: nn.Module


def load(run: str | os.PathLike[str], *, weights: Literal["last", "best"] = "last") -> nn.Module:
    """Return the trained model of a configured run, on the CPU and in eval mode. Local.

    The module takes preprocessed inputs, as in training; `hpctrain predict` also does the
    preprocessing. Neither needs MPI or the training data. A custom model is built by the function
    that the run's configuration names, so load only runs that you trust.

    Args:
        run: The run folder.
        weights: "last" takes the final model, or the newest checkpoint of an unfinished run. "best"
            takes the model that `evaluate.keep_best` has kept.

    Raises:
        UsageError: The folder holds no configured run, or not these weights.
        DataError: The weights are damaged, or do not fit the model.
    """
    folder = check_configured_run(Path(run).expanduser())
    return load_trained_model(folder, load_config(folder / "config.toml").run, weights).module


def check_configured_run(folder: Path) -> Path:
    """Return the folder if it holds a run that was trained from a configuration. Local.

    Raises:
        UsageError: It does not.
    """
    if is_custom_loop_run(folder):
        raise UsageError(
            f"{folder} was trained by a script, which alone knows the model. Build it there, and "
            "load the weights that `hpctrain export` writes"
        )
    if not (folder / "config.toml").is_file():
        raise UsageError(f"{folder} is not a run folder; {suggest_nearby_runs(folder)}")
    return folder


def load_trained_model(folder: Path, run: Run, weights: str) -> TrainedModel:
    """Build the model that `run` describes, and load the "last" or "best" weights. Local."""
    tensors = _read_weights(folder, weights)
    with torch.random.fork_rng(devices=[]):
        data = read_data_description(folder) or _describe_training_data(folder, run)
        module = run.model.build(data.spec)
    module = cast_module(module, torch.device("cpu"), getattr(torch, run.train.dtype))
    for name, own in module.state_dict().items():
        if not isinstance(own, Tensor):
            tensors[name] = own  # extra state, which safetensors cannot hold
        elif own.is_complex() and name in tensors and not tensors[name].is_complex():
            tensors[name] = torch.view_as_complex(tensors[name])
    try:
        module.load_state_dict(tensors)
    except RuntimeError as error:
        raise DataError(f"{folder}: its weights do not fit the model any more: {error}") from None
    return TrainedModel(run, data, module.eval())


def _read_weights(folder: Path, weights: str) -> dict[str, Tensor]:
    if weights not in ("last", "best"):
        raise UsageError(f'weights = "{weights}": write "last" or "best"')
    file = folder / (BEST_MODEL_FILE if weights == "best" else MODEL_FILE)
    if weights == "best" and not file.is_file():
        raise UsageError(f"{folder} has no best model; only a run with evaluate.keep_best has one")
    status = read_status(folder)
    if weights == "last" and not (file.is_file() and status and status.state == "complete"):
        return read_model_tensors(find_checkpoint_at_path(folder).path)
    try:
        return load_file(file)
    except (OSError, SafetensorError) as error:
        raise DataError(f"{file}: cannot be read: {error}") from None


def _describe_training_data(folder: Path, run: Run) -> DataDescription:
    """Load the data of a run from before release 0.4.0, which has not saved their description."""
    warn_user(f"{folder} is from an earlier release, so its data are read for their shapes")

    def describe(comm: Communicator) -> DataDescription:
        config = with_saved_class_labels(run, folder)
        unused = {"stage": "", "workers": 0}
        update = {key: value for key, value in unused.items() if hasattr(config.data, key)}
        data = load_data(
            config.model_copy(update={"data": config.data.model_copy(update=update)}), comm
        )
        data.close()
        return DataDescription.of(data)

    try:
        return run_threads(1, describe)[0]
    except RankError as error:
        raise error.__cause__ or error from None
