"""Saves and exports the config and tokenizer files that Hugging Face's `from_pretrained` needs.

A run saves them when it starts, so that a checkpoint can be exported without the model's code, the
hub or its cache.
"""

from __future__ import annotations

import copy
import os
import shutil
import sys
from pathlib import Path
from typing import Any

from hpctrain.errors import UsageError, warn_user
from hpctrain.runs.checkpoint.atomic_io import format_os_error, write_atomic

PRETRAINED_DIR = "pretrained"
"""The subfolder of the run folder that holds the Hugging Face files."""
_CONFIG_FILE = "config.json"


def has_hf_config(run_folder: Path) -> bool:
    """Return True if a training output folder holds the config of a Hugging Face model. Local."""
    return (run_folder / PRETRAINED_DIR / _CONFIG_FILE).is_file()


def save_hf_config_and_tokenizer(
    run_folder: Path, module: Any, tokenizer: str | None, step: int
) -> None:
    """Save a Hugging Face model's config and tokenizer; do nothing for other models. Local.

    Args:
        run_folder: The run folder to save them in.
        module: The model.
        tokenizer: The value of `data.tokenizer`.
        step: The step at which the run starts. A resumed run keeps the files that it has.
    """
    modeling = sys.modules.get("transformers.modeling_utils")
    if modeling is None or not isinstance(module, modeling.PreTrainedModel):
        return
    if step and has_hf_config(run_folder):
        return
    from hpctrain.data.sources.tokenizer import load_tokenizer

    config = copy.deepcopy(module.config)
    # from_pretrained would round the trained weights to the format of the original ones.
    setattr(config, "dtype" if hasattr(config, "dtype") else "torch_dtype", module.dtype)
    if type(module).__module__.startswith("transformers."):
        config.architectures = [type(module).__name__]
    parts = [config, getattr(module, "generation_config", None)]
    parts.append(load_tokenizer(tokenizer) if tokenizer else None)
    partial = run_folder / f"{PRETRAINED_DIR}.tmp"
    try:
        for part in parts:
            if part is not None:
                part.save_pretrained(partial)
        shutil.rmtree(run_folder / PRETRAINED_DIR, ignore_errors=True)
        os.replace(partial, run_folder / PRETRAINED_DIR)
    except Exception as error:  # the tokenizers library raises plain exceptions for a full disk
        reason = format_os_error(error)
        warn_user(f"warning: the files for from_pretrained could not be saved: {reason}")
    finally:
        shutil.rmtree(partial, ignore_errors=True)


def copy_hf_config_and_tokenizer(run_folder: Path, out: Path) -> None:
    """Copy the run's Hugging Face config and tokenizer files, if any, to an export folder. Local.

    Raises:
        UsageError: The folder has a config.json that is not a model's.
        OSError: a file cannot be written.
    """
    if not has_hf_config(run_folder):
        return
    config = out / _CONFIG_FILE
    if config.is_file() and b'"model_type"' not in config.read_bytes():
        raise UsageError(f"{config} is not a model's and would be overwritten; name another folder")
    for file in sorted((run_folder / PRETRAINED_DIR).rglob("*")):
        if file.is_file():
            target, content = out / file.relative_to(run_folder / PRETRAINED_DIR), file.read_bytes()
            if not target.is_file() or target.read_bytes() != content:
                target.parent.mkdir(parents=True, exist_ok=True)
                write_atomic(target, content)
