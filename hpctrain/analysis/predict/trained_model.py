"""Rebuilds the model of a configured run, with its trained weights."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import torch
from torch import Tensor, nn

from hpctrain.builders.lora import build_lora_model
from hpctrain.builders.models import build_module
from hpctrain.config.loader import load_config
from hpctrain.config.resume_check import with_saved_class_labels
from hpctrain.config.run_config import Run
from hpctrain.data.config import TextTable
from hpctrain.data.shared_rng import GLOBAL_RNGS
from hpctrain.errors import DataError, UsageError, warn_user
from hpctrain.models.config import CustomModel, ModelConfig
from hpctrain.models.hugging_face import set_class_names
from hpctrain.models.lora import is_bfloat16_slow, merge_loaded_adapter, widen_base
from hpctrain.models.module_snapshot import SnapshotError, preserve_generators
from hpctrain.models.output_probe import OutputProbe
from hpctrain.params.complex_tensors import cast_module
from hpctrain.runs.best_model import find_best_model
from hpctrain.runs.checkpoint.manifest import find_checkpoint_at_path
from hpctrain.runs.data_description import DATA_FILE, DataDescription, read_data_description
from hpctrain.runs.find_runs import suggest_nearby_runs
from hpctrain.runs.model_export import MODEL_FILE, check_is_final, read_model_tensors
from hpctrain.runs.saved_model import SavedModel
from hpctrain.runs.size_limited_read import read_json_object
from hpctrain.runs.status import read_status
from hpctrain.runs.status_text import is_custom_loop_run
from hpctrain.trainer.trainer_builder import load_data
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import RankError, run_threads


@dataclass(frozen=True)
class TrainedModel:
    """A run's configuration, the description of its data, and its module in eval mode."""

    run: Run
    data: DataDescription
    module: nn.Module
    batch_size: int
    """The most samples of a forward pass."""


def load(
    run: str | os.PathLike[str], *, weights: Literal["last", "best"] = "last", check: bool = True
) -> nn.Module:
    """Return the trained model of a configured run, on the CPU and in eval mode.

    The module takes preprocessed inputs, as in training; `hpctrain.predict` also does the
    preprocessing. Neither needs MPI or the training data. A custom model is built by the function
    that the run's configuration names, so load only runs that you trust.

    Args:
        run: The run folder.
        weights: "last" takes the final model, or the newest checkpoint of an unfinished run. "best"
            takes the model that `evaluate.keep_best` has kept.
        check: Compare the model's outputs for a made-up input with those that the run has stored
            beside its final or best weights.

    Raises:
        UsageError: The folder holds no configured run, or not these weights.
        DataError: The weights are damaged or do not fit the model, or the check fails.
    """
    folder = check_configured_run(Path(run).expanduser())
    config = load_config(folder / "config.toml", needs_secrets=False).run
    module = load_trained_model(folder, config, weights, check=check).module
    if is_bfloat16_slow():
        widen_base(module)
    return module


def check_configured_run(folder: Path) -> Path:
    """Return the folder if it holds a run that was trained from a configuration.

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


def load_trained_model(
    folder: Path, run: Run, weights: str | SavedModel, *, check: bool = True
) -> TrainedModel:
    """Build the model as training did, and load the "last", the "best" or the given weights.

    The caller's random number generators are left unchanged. `check` is described in `load`.
    """
    saved = weights if isinstance(weights, SavedModel) else _read_weights(folder, weights)
    run = with_saved_class_labels(run, folder)
    with preserve_generators():
        data = read_data_description(folder) or _describe_training_data(folder, run)
        # Random values that the model creates but does not save must match those of training.
        GLOBAL_RNGS.seed(run.seed)
        if run.lora:
            module, _ = build_lora_model(
                run, data.spec, folder, data.fields.get("answer_tokens", ())
            )
        else:
            module = build_module(_without_hub(run, folder), data.spec, is_new_run=False)
            merge_loaded_adapter(run.model, module, saved)
        set_class_names(module, data.classes)
        module = cast_module(module, torch.device("cpu"), getattr(torch, run.train.dtype))
        missing = load_saved_state(folder, module, saved)
        module.eval()
    is_confirmed = bool(check and saved.probe and _check_probe(folder, module, saved.probe))
    if missing and check and not is_confirmed:
        raise DataError(
            f"{folder}: the model file lacks the extra state {missing[0]}, so the model may not be "
            "the trained one. `hpctrain export` writes the last model with it. To use its initial "
            "value, pass --no-check, or check=False in Python"
        )
    ranks = read_json_object(folder / "env.json").get("ranks") or 1
    return TrainedModel(run, data, module, run.eval_batch(ranks, data.spec))


def _without_hub(run: Run, folder: Path) -> ModelConfig:
    """Return the [model] section, which for a complete run on texts names the run's own files."""
    model = run.model
    is_saved = all((folder / name).is_file() for name in ("config.json", MODEL_FILE))
    if not (is_saved and isinstance(run.data, TextTable) and isinstance(model, CustomModel)):
        return model
    # The run folder lacks the code of an architecture that Transformers does not have.
    is_library = model.kind.startswith("transformers:") and not model.args.get("trust_remote_code")
    if not (is_library and model.uses_from_pretrained):
        return model
    # The other arguments have located the original files, or are part of config.json.
    return model.model_copy(update={"args": {"pretrained_model_name_or_path": str(folder)}})


def load_saved_state(folder: Path, module: nn.Module, saved: SavedModel) -> list[str]:
    """Load the weights; return the names of the extra state that keeps its initial value."""
    current = module.state_dict()
    missing = []
    try:
        state = saved.unpack_extra_state(current) | saved
        for name, own in current.items():
            if not isinstance(own, Tensor) and name not in state:
                state[name] = own
                missing.append(name)
            is_complex = isinstance(own, Tensor) and own.is_complex()
            if is_complex and name in state and not state[name].is_complex():
                state[name] = torch.view_as_complex(state[name])
        if type(module).load_state_dict is nn.Module.load_state_dict:
            # The models of neuraloperator add this key, and the default `load_state_dict` rejects
            # it.
            state.pop("_metadata", None)
        module.load_state_dict(state)
    except (RuntimeError, ValueError) as error:
        raise DataError(f"{folder}: its weights do not fit the model any more: {error}") from None
    return missing


def _check_probe(folder: Path, module: nn.Module, probe: OutputProbe) -> bool:
    """Raise DataError if the rebuilt model computes something else than the trained one did.

    Returns False if they cannot be compared.
    """
    try:
        deviation = probe.measure_deviation(module)
    except Exception as error:  # the user's code, which may need a GPU
        cause = error if isinstance(error, SnapshotError) else f"it fails on the CPU: {error!r}"
        warn_user(
            f"warning: {folder}: the model could not be compared with the trained one, because "
            f"{cause}"
        )
        return False
    if deviation > probe.tolerance:
        raise DataError(
            f"{folder}: the rebuilt model is not the trained one: its outputs for a probe input "
            f"differ by {deviation:.1%}, and rounding explains {probe.tolerance:.1%}. Either its "
            "code or settings have changed, or it has values that state_dict() lacks; keep those "
            "with register_buffer or get_extra_state, and train again. To use it as it is, pass "
            "--no-check, or check=False in Python"
        )
    return True


def _read_weights(folder: Path, weights: str) -> SavedModel:
    if weights not in ("last", "best"):
        raise UsageError(f'weights = "{weights}": write "last" or "best"')
    if weights == "best":
        return SavedModel.read(find_best_model(folder)[0])
    file = folder / MODEL_FILE
    status = read_status(folder)
    if not (file.is_file() and status and status.state == "complete"):
        checkpoint = find_checkpoint_at_path(folder)
        check_is_final(folder, checkpoint.step)
        return read_model_tensors(checkpoint.path)
    return SavedModel.read(file)


def _describe_training_data(folder: Path, run: Run) -> DataDescription:
    """Describe a run's data by loading them, since its file with that description is missing."""
    warn_user(f"{folder} has no {DATA_FILE}, so its data are read for their shapes")

    def describe(comm: Communicator) -> DataDescription:
        unused = {"stage": "", "workers": 0}
        update = {key: value for key, value in unused.items() if hasattr(run.data, key)}
        data = load_data(run.model_copy(update={"data": run.data.model_copy(update=update)}), comm)
        data.close()
        return DataDescription.of(data)

    try:
        return run_threads(1, describe)[0]
    except RankError as error:
        raise error.__cause__ or error from None
