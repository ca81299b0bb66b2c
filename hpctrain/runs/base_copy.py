"""Keeps the one copy of a LoRA run's frozen base, which its checkpoints leave out.

A cache may be purged, and a folder overwritten, so no source is sure to restore the base. The copy
is a folder for `from_pretrained`. It has the run's classes, and the weights as PiSSA or
`model.start` have left them. Ranks map its file into memory, so a node reads it only once.
"""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from shlex import quote
from typing import Any

import safetensors.torch
from safetensors import SafetensorError
from torch import Tensor

from hpctrain.atomic_file import fsync
from hpctrain.errors import DataError
from hpctrain.params.frozen_base import FrozenBase, find_frozen_base
from hpctrain.params.module_state import unwrapped_state_dict
from hpctrain.redaction import redact_given_secrets
from hpctrain.runs.checkpoint.atomic_io import (
    format_os_error,
    fsync_folder,
    get_errno,
    raise_transient_read_errors,
    write_error_class,
)
from hpctrain.runs.io_timeout import warn_if_slow
from hpctrain.runs.run_folder import BASE_DIR

BASE_WEIGHTS_FILE = "model.safetensors"
_DESCRIPTION_FILE = "frozen_base.json"


def save_base_copy(run_folder: Path, module: Any) -> None:
    """Write the base of a [lora] model atomically, unless it was read from that copy. Rank 0 only.

    Raises:
        WriteError: The copy cannot be written.
    """
    base = find_frozen_base(module)
    if base is None or base.is_from_copy:
        return
    folder = run_folder / BASE_DIR
    partial = run_folder / f"{BASE_DIR}.tmp"
    state = unwrapped_state_dict(module)
    state |= {key: state[key].bfloat16() for key in base.widened}
    tensors = {name: state[key].detach() for key, name in base.names.items()}
    description = {key: value for key, value in asdict(base).items() if key != "widened"}
    shutil.rmtree(partial, ignore_errors=True)
    try:
        with warn_if_slow(f"writing {folder}"):
            _save_pretrained(module.get_base_model(), tensors, partial)
            (partial / _DESCRIPTION_FILE).write_text(json.dumps(description), "utf-8")
            if base.widened:  # transformers has noted the dtype in which the model computes
                config = json.loads((partial / "config.json").read_bytes()) | {"dtype": "bfloat16"}
                (partial / "config.json").write_text(json.dumps(config, indent=2), "utf-8")
            for file in partial.glob("*config.json"):  # it holds the arguments that made its object
                text = redact_given_secrets(file.read_text("utf-8"), keep_words=True)
                file.write_text(text, "utf-8")
            for file in partial.iterdir():
                with open(file, "rb") as opened:
                    fsync(opened.fileno())
            fsync_folder(partial)
            shutil.rmtree(folder, ignore_errors=True)
            os.replace(partial, folder)
            fsync_folder(run_folder)
    except (OSError, SafetensorError) as error:
        raise write_error_class(get_errno(error))(
            f"{folder}, the run's copy of the pretrained model, cannot be written: "
            f"{format_os_error(error)}"
        ) from error
    finally:
        shutil.rmtree(partial, ignore_errors=True)
    module.active_peft_config.base_model_name_or_path = str(folder.resolve())


def _save_pretrained(model: Any, tensors: dict[str, Tensor], folder: Path) -> None:
    """Save a model with these tensors, in one file that can be read without the model's code."""
    # `save_pretrained` refuses generation settings that published models have and that load well.
    generation_config = getattr(model, "generation_config", None)
    if generation_config:
        model.generation_config = type(generation_config)()
    try:
        model.save_pretrained(
            folder, state_dict=tensors, max_shard_size=1 << 60, save_original_format=False
        )
    finally:
        if generation_config:
            model.generation_config = generation_config
    if generation_config:
        generation_config.to_json_file(folder / "generation_config.json")


def read_base_description(run_folder: Path) -> FrozenBase | None:
    """Return the description of a run's copy, or None if the copy is missing or incomplete.

    Raises:
        TransientIOError: The file system has failed.
    """
    folder = run_folder / BASE_DIR
    with suppress(OSError, ValueError, TypeError, SafetensorError):
        with raise_transient_read_errors(folder):
            description = json.loads((folder / _DESCRIPTION_FILE).read_bytes())
            json.loads((folder / "config.json").read_bytes())
            (folder / BASE_WEIGHTS_FILE).stat()
        with safetensors.safe_open(folder / BASE_WEIGHTS_FILE, "pt"):  # checks the file's length
            return replace(FrozenBase(**description), is_from_copy=True)
    return None


def read_base_tensors(run_folder: Path, digest: str) -> dict[str, Tensor]:
    """Return the tensors that a checkpoint or a best model leaves out, by the LoRA model's names.

    Raises:
        DataError: The run's copy is missing, or its digest is another one.
    """
    if base := read_base_description(run_folder):
        stored = safetensors.torch.load_file(run_folder / BASE_DIR / BASE_WEIGHTS_FILE)
        tensors = {key: stored[base.names[key]] for key in base.omitted}
        if base.hash_tensors(tensors) == digest:
            return tensors
    raise DataError(
        f"{run_folder / BASE_DIR} is missing, damaged or of another run, and the trained weights "
        "hold only the adapter. Delete what is left of it, and `hpctrain train --resume "
        f"{quote(str(run_folder))}` copies the pretrained model again"
    )
