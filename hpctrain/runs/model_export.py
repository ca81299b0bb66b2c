"""Exports the trained model from a checkpoint, under the parameter names of the user's module."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from hpctrain.errors import DataError, warn_user
from hpctrain.runs.checkpoint.atomic_io import fsync_folder, get_errno
from hpctrain.state import EXTRA, PER_RANK

if TYPE_CHECKING:
    from torch import Tensor

MODEL_FILE = "model.safetensors"
"""The name of the final model's file in the folder of a completed run."""
BEST_MODEL_FILE = "best.safetensors"
"""The name of the best model's file in the run folder, if `evaluate.keep_best` is set."""


def export_model(checkpoint: Path, out: Path) -> None:
    """Write a checkpoint's model as a safetensors file for `module.load_state_dict`. Local.

    Replicas and per-rank statistics are averaged, which gives the model that the run's last
    evaluation measured.

    Args:
        checkpoint: A verified checkpoint folder.
        out: The file, which is written atomically.

    Raises:
        DataError: The checkpoint holds no model, or holds FSDP1 shards.
        OSError: The file cannot be written.
    """
    write_model_safetensors(read_model_tensors(checkpoint), out)


def read_model_tensors(checkpoint: Path) -> dict[str, Tensor]:
    """Return the tensors that `export_model` writes, with the same errors. Local."""
    import torch

    from hpctrain.models.module_state import FSDP1_KEY, unpack_extra_state
    from hpctrain.runs.checkpoint import restore

    state = restore.load_model_from_checkpoint(checkpoint)
    if state.counters.get(FSDP1_KEY):
        raise DataError(
            f"{checkpoint}: holds the flat shards of FSDP1, which only the script can join. Let "
            "it save model.state_dict() after its loop, or shard the model with fully_shard"
        )
    if name := state.counters.get(PER_RANK):
        warn_user(f"warning: parameters such as {name} differ between ranks; these are rank 0's")
    tensors = {
        name.partition(".")[2]: placed.tensor
        for name, placed in state.tensors.items()
        if not name.startswith(f"{EXTRA}.")
    }
    extra = unpack_extra_state(state)
    tensors |= {name: value for name, value in extra.items() if isinstance(value, torch.Tensor)}
    if non_tensors := sorted(extra.keys() - tensors.keys()):
        names = ", ".join(non_tensors[:3])
        warn_user(f"warning: {names} is left out: safetensors holds only tensors")
    for name, source in state.counters.items():
        kind, _, tied = name.partition(".")
        if kind == "tied":  # safetensors cannot store tensors that share memory
            tensors[tied] = tensors[str(source)].clone()
    return tensors


def write_model_safetensors(tensors: Mapping[str, Tensor], out: Path) -> None:
    """Write a model's tensors to a safetensors file atomically. They must not share memory. Local.

    complex128 is written as pairs of float64, (..., 2), because safetensors has no such type.

    Raises:
        OSError: the file cannot be written.
    """
    from safetensors import SafetensorError

    from hpctrain.models.complex_tensors import view_complex128_as_real
    from hpctrain.runs.checkpoint.snapshot import write_safetensors

    temporary = out.with_name(f"{out.name}.tmp-{os.getpid()}")
    try:
        contiguous = {n: view_complex128_as_real(t).contiguous() for n, t in tensors.items()}
        write_safetensors(temporary, contiguous, {"format": "pt"})
        os.replace(temporary, out)
    except SafetensorError as error:  # a full disk, among others
        raise OSError(get_errno(error), str(error)) from error
    finally:
        temporary.unlink(missing_ok=True)
    fsync_folder(out.parent)
