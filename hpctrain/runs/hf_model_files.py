"""Saves and exports the files that `from_pretrained` of transformers or peft needs.

A run saves them when it starts, so that a checkpoint can be exported without the model's code, the
hub or its cache.
"""

from __future__ import annotations

import copy
import os
import shutil
from pathlib import Path
from typing import Any

from hpctrain.data.config import ImageFolder, Source
from hpctrain.data.sources.image_folder import make_hf_image_processor
from hpctrain.data.sources.tokenizer import load_tokenizer
from hpctrain.errors import UsageError, warn_user
from hpctrain.migrations.run_files import lacks_image_classes
from hpctrain.models.hugging_face import is_hf_model, package_of
from hpctrain.redaction import redact_given_secrets
from hpctrain.runs.adapter_files import (
    ADAPTER_CONFIG_FILE,
    ADAPTER_NAMES_FILE,
    has_adapter,
    save_adapter_config,
)
from hpctrain.runs.checkpoint.atomic_io import format_os_error, write_atomic

PRETRAINED_DIR = "pretrained"
"""The subfolder of the run folder that holds the Hugging Face files."""
_CONFIG_FILE = "config.json"
_CONFIG_FILES = (_CONFIG_FILE, ADAPTER_CONFIG_FILE)
"""A folder has only one of these files. With both, transformers would load model.safetensors as the
adapter's base model.
"""


def has_hf_config(run_folder: Path) -> bool:
    """Return True if a run folder holds the config of a Hugging Face model or adapter."""
    return any((run_folder / PRETRAINED_DIR / name).is_file() for name in _CONFIG_FILES)


def save_hf_files(run_folder: Path, module: Any, data: Source, step: int) -> None:
    """Save a Hugging Face model's config and preprocessing; do nothing for other models.

    Args:
        run_folder: The run folder to save them in.
        module: The model.
        data: The run's [data] section.
        step: The step at which the run starts. A resumed run keeps the files that it has.
    """
    if not has_adapter(module) and not is_hf_model(module):
        return
    is_outdated = isinstance(data, ImageFolder) and lacks_image_classes(run_folder / PRETRAINED_DIR)
    if step and has_hf_config(run_folder) and not is_outdated:
        return
    partial = run_folder / f"{PRETRAINED_DIR}.tmp"
    try:
        if has_adapter(module):
            save_adapter_config(module, partial)
        else:
            _save_model_config(module, partial)
        if tokenizer := getattr(data, "tokenizer", None):
            load_tokenizer(tokenizer).save_pretrained(partial)
        if isinstance(data, ImageFolder):
            make_hf_image_processor(data).save_pretrained(partial)
        for file in partial.rglob("*config.json"):  # it holds the arguments that made its object
            file.write_text(redact_given_secrets(file.read_text("utf-8"), keep_words=True), "utf-8")
        shutil.rmtree(run_folder / PRETRAINED_DIR, ignore_errors=True)
        os.replace(partial, run_folder / PRETRAINED_DIR)
    except Exception as error:  # the tokenizers library raises plain exceptions for a full disk
        reason = format_os_error(error)
        warn_user(f"warning: the files for from_pretrained could not be saved: {reason}")
    finally:
        shutil.rmtree(partial, ignore_errors=True)


def _save_model_config(module: Any, folder: Path) -> None:
    config = copy.deepcopy(module.config)
    # from_pretrained would round the trained weights to the format of the original ones.
    setattr(config, "dtype" if hasattr(config, "dtype") else "torch_dtype", module.dtype)
    if package_of(module) == "transformers":
        config.architectures = [type(module).__name__]
    config.save_pretrained(folder)
    if generation_config := getattr(module, "generation_config", None):
        generation_config.save_pretrained(folder)


def copy_hf_files(run_folder: Path, out: Path) -> None:
    """Copy the run's Hugging Face config and preprocessing, if any, to an export folder.

    Raises:
        UsageError: The folder has a config that belongs to something else.
        OSError: a file cannot be written.
    """
    if not has_hf_config(run_folder):
        return
    for name in _CONFIG_FILES:
        is_foreign = (out / name).is_file() and not (run_folder / PRETRAINED_DIR / name).is_file()
        if is_foreign and out != run_folder:
            raise UsageError(
                f"{out / name} would be loaded with this model, but does not belong to it; "
                "name another folder"
            )
    config = out / _CONFIG_FILE
    is_replaced = config.is_file() and (run_folder / PRETRAINED_DIR / _CONFIG_FILE).is_file()
    if is_replaced and b'"model_type"' not in config.read_bytes():
        raise UsageError(
            f"{config} is not a model's configuration and would be overwritten; name another folder"
        )
    for file in sorted((run_folder / PRETRAINED_DIR).rglob("*")):
        if file.is_file() and file.name != ADAPTER_NAMES_FILE:
            target = out / file.relative_to(run_folder / PRETRAINED_DIR)
            content = file.read_bytes()
            if not target.is_file() or target.read_bytes() != content:
                target.parent.mkdir(parents=True, exist_ok=True)
                write_atomic(target, content)
