"""The trained model out of a checkpoint, in the names of the user's own module."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from hpctrain.errors import DataError, say
from hpctrain.runs.checkpoint.atomic_io import error_number, sync_folder
from hpctrain.state import EXTRA, PER_RANK

if TYPE_CHECKING:
    from torch import Tensor

MODEL = "model.safetensors"
"""In the folder of a run that is complete."""
BEST = "best.safetensors"
"""Beside it, where `evaluate.keep_best` asks for it."""


def export_model(checkpoint: Path, out: Path) -> None:
    """Write what `module.load_state_dict(load_file(out))` takes. Local.

    Of replicas, and of statistics that each rank has of its own, it is the mean: what the run's
    last evaluation measured.

    Args:
        checkpoint: A verified one.
        out: The file; it is there as a whole or not at all.

    Raises:
        DataError: the checkpoint holds no model, or the shards of FSDP1.
        OSError: the file cannot be written.
    """
    import torch

    from hpctrain.models.module_state import FSDP1, stored_extra
    from hpctrain.runs.checkpoint import restore

    state = restore.load_model(checkpoint)
    if state.counters.get(FSDP1):
        raise DataError(
            f"{checkpoint}: holds the flat shards of FSDP1, which only the script can join. Let "
            "it save model.state_dict() after its loop, or shard the model with fully_shard"
        )
    if name := state.counters.get(PER_RANK):
        say(f"warning: the ranks have parameters of their own, such as {name}; these are rank 0's")
    tensors = {
        name.partition(".")[2]: placed.tensor
        for name, placed in state.tensors.items()
        if not name.startswith(f"{EXTRA}.")
    }
    extra = stored_extra(state)
    tensors |= {name: value for name, value in extra.items() if isinstance(value, torch.Tensor)}
    if others := sorted(extra.keys() - tensors.keys()):
        say(f"warning: {', '.join(others[:3])} is left out: safetensors holds only tensors")
    for name, first in state.counters.items():
        kind, _, tied = name.partition(".")
        if kind == "tied":  # the format knows no two names of one memory
            tensors[tied] = tensors[str(first)].clone()
    write_model(tensors, out)


def write_model(tensors: Mapping[str, Tensor], out: Path) -> None:
    """Write tensors, none of which shares its memory with another. Local; as a whole or not at all.

    Raises:
        OSError: the file cannot be written.
    """
    from safetensors import SafetensorError

    from hpctrain.runs.checkpoint.snapshot import write_tensors

    aside = out.with_name(f"{out.name}.tmp-{os.getpid()}")
    try:
        whole = {name: tensor.contiguous() for name, tensor in tensors.items()}
        write_tensors(aside, whole, {"format": "pt"})
        os.replace(aside, out)
    except SafetensorError as error:  # a full disk, among others
        raise OSError(error_number(error), str(error)) from error
    finally:
        aside.unlink(missing_ok=True)
    sync_folder(out.parent)
