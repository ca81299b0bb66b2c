"""Exports the trained model from a checkpoint, under the parameter names of the user's module."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from hpctrain.atomic_file import replace_atomically
from hpctrain.errors import DataError, warn_user
from hpctrain.runs.checkpoint.atomic_io import fsync_folder, get_errno
from hpctrain.runs.status import read_status
from hpctrain.state import EXTRA, PER_RANK

if TYPE_CHECKING:
    from torch import Tensor

    from hpctrain.runs.saved_model import SavedModel

MODEL_FILE = "model.safetensors"
"""The name of the final model's file in the folder of a completed run."""
BEST_MODEL_FILE = "best.safetensors"
"""The name of the best model's file in the run folder, if `evaluate.keep_best` is set."""


def export_model(source: Path, out: Path) -> None:
    """Write a checkpoint's model as a safetensors file for `module.load_state_dict`.

    Replicas and per-rank statistics are averaged, which gives the model that the run's last
    evaluation measured.

    Args:
        source: A verified checkpoint folder, or a run's final model file.
        out: The file, which is written atomically.

    Raises:
        DataError: The checkpoint holds no model, or only one rank's part of it.
        OSError: The file cannot be written.
    """
    write_model_safetensors(read_model_for_export(source), out)


def read_model_for_export(source: Path) -> SavedModel:
    """Return the model that `export_model` writes, with the same errors and warnings."""
    from hpctrain.runs.saved_model import SavedModel

    saved = SavedModel.read(source) if source.is_file() else read_model_tensors(source)
    if non_tensors := sorted(saved.unpack_extra_state(None).keys() - saved.keys()):
        names = ", ".join(non_tensors[:3])
        warn_user(
            f"warning: {names} is left out of the file's keys: safetensors holds only tensors"
        )
    return saved


def check_is_final(run: Path, checkpoint_step: int) -> None:
    """Refuse to take a checkpoint for the result of a run that was completed at a later step.

    Raises:
        DataError: The checkpoint is older.
    """
    status = read_status(run)
    if status and status.state == "complete" and status.step > checkpoint_step:
        raise DataError(
            f"{run} was completed at step {status.step:,}, but has no model of that step: its "
            f"newest good checkpoint is of step {checkpoint_step:,}. For that older model, give "
            "`hpctrain export` the checkpoint's folder"
        )


def read_model_tensors(checkpoint: Path) -> SavedModel:
    """Return a checkpoint's model, with the errors of `export_model`."""
    import torch

    from hpctrain.params.frozen_base import BASE_KEY
    from hpctrain.params.module_state import FSDP1_KEY, unpack_extra_state
    from hpctrain.runs.base_copy import read_base_tensors
    from hpctrain.runs.checkpoint import restore
    from hpctrain.runs.run_folder import find_enclosing_run_folder
    from hpctrain.runs.saved_model import SavedModel

    state = restore.load_model_from_checkpoint(checkpoint)
    if state.counters.get(FSDP1_KEY):
        raise DataError(
            f"{checkpoint}: holds the flat shards of FSDP1, which only the script can join. Let "
            "it save model.state_dict() after its loop, or shard the model with fully_shard"
        )
    if name := state.counters.get(PER_RANK):
        raise DataError(
            f"{checkpoint}: parameters such as {name} differ between the ranks, as experts do, and "
            "only the script can join them. Let it save the model after its loop"
        )
    tensors = {
        name.partition(".")[2]: placed.tensor  # without "param." or "buffer."
        for name, placed in state.tensors.items()
        if not name.startswith(f"{EXTRA}.")
    }
    if digest := state.counters.get(BASE_KEY):
        run_folder = find_enclosing_run_folder(checkpoint) or checkpoint.resolve().parents[1]
        tensors |= read_base_tensors(run_folder, str(digest))
    extra = unpack_extra_state(state)
    tensors |= {name: value for name, value in extra.items() if isinstance(value, torch.Tensor)}
    for name, source in state.counters.items():
        kind, _, tied = name.partition(".")
        if kind == "tied":  # safetensors cannot store tensors that share memory
            tensors[tied] = tensors[str(source)].clone()
    saved = SavedModel(tensors)
    if extra.keys() - tensors.keys():  # some extra state is not a tensor
        stored = state.below(EXTRA).tensors
        saved.extra_text = str(state.counters[EXTRA])
        saved.extra_tensors = tuple(stored[str(index)].tensor for index in range(len(stored)))
    return saved


def write_model_safetensors(tensors: Mapping[str, Tensor], out: Path) -> None:
    """Write a model's tensors to a safetensors file atomically.

    complex128 is written as pairs of float64, (..., 2), because safetensors has no such type. The
    extra state and the probe (reference outputs) of a `SavedModel` become metadata.

    Raises:
        OSError: the file cannot be written.
    """
    from safetensors import SafetensorError

    from hpctrain.params.complex_tensors import view_complex128_as_real
    from hpctrain.runs.checkpoint.tensor_writer import write_safetensors
    from hpctrain.runs.saved_model import SavedModel

    metadata = {"format": "pt"}
    if isinstance(tensors, SavedModel):
        metadata |= tensors.encode_metadata()
    try:
        storable = {n: view_complex128_as_real(t) for n, t in tensors.items()}
        with replace_atomically(out) as temporary:
            write_safetensors(temporary, storable, metadata)
    except SafetensorError as error:  # a dtype that the format lacks
        raise OSError(get_errno(error), str(error)) from error
    fsync_folder(out.parent)
