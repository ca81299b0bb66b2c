"""Saves and exports a peft adapter in the form that peft's `from_pretrained` loads."""

from __future__ import annotations

import json
import shutil
from importlib import import_module
from pathlib import Path
from typing import Any

from safetensors import safe_open

from hpctrain.errors import UsageError
from hpctrain.models.hugging_face import package_of, unwrap_peft
from hpctrain.params.module_state import unwrapped_state_dict
from hpctrain.runs.checkpoint.atomic_io import write_atomic
from hpctrain.runs.model_export import MODEL_FILE, write_model_safetensors

ADAPTER_MODEL_FILE = "adapter_model.safetensors"
ADAPTER_CONFIG_FILE = "adapter_config.json"
ADAPTER_NAMES_FILE = "adapter_names.json"
"""Maps peft's name for each tensor of the adapter to its name in model.safetensors."""


def has_adapter(module: Any) -> bool:
    """Return True if a model is a peft model, or a model to which peft has added an adapter."""
    return hasattr(module, "peft_config") and "peft" in map(package_of, module.modules())


def save_adapter_config(module: Any, folder: Path) -> None:
    """Save an adapter's config, and the names of the tensors that peft saves for it."""
    adapter, *others = module.peft_config
    state = unwrapped_state_dict(module)
    name_by_id = {id(tensor): name for name, tensor in state.items()}
    selected = import_module("peft").get_peft_model_state_dict(module, state, adapter)
    # peft's files have this prefix also for a model that `add_adapter` has left unwrapped.
    prefix = "base_model.model." if unwrap_peft(module) is module else ""
    names = {prefix + key: name_by_id.get(id(tensor)) for key, tensor in selected.items()}
    if others or None in names.values():
        raise UsageError(
            "the model has several adapters, or one whose tensors peft computes when it saves; "
            "after the run, call hpctrain.load(RUN).save_pretrained(FOLDER)"
        )
    # Only the model's `save_pretrained` writes a complete adapter config. It also writes the
    # untrained weights, which are deleted again.
    untrained = folder / "untrained"
    module.save_pretrained(untrained)
    next(untrained.rglob(ADAPTER_CONFIG_FILE)).replace(folder / ADAPTER_CONFIG_FILE)
    shutil.rmtree(untrained)
    write_atomic(folder / ADAPTER_NAMES_FILE, json.dumps(names).encode())
    # Addresses identify the tensors, because tied weights have several names.
    saved = {tensor.data_ptr() for tensor in selected.values()}
    missing = [
        name
        for name, parameter in module.named_parameters()
        if parameter.requires_grad and parameter.data_ptr() not in saved
    ]
    if missing:
        raise UsageError(  # from_pretrained would load another model than the trained one
            f"the adapter would lack {len(missing)} trained tensor(s) of the base model, such as "
            f"{missing[0]}. List their layers in peft's modules_to_save, or load the whole model "
            "with hpctrain.load(RUN)"
        )


def export_adapter(saved: Path, out: Path) -> None:
    """Write the run's adapter, if any, from the model.safetensors of an export folder.

    Args:
        saved: The folder that `save_adapter_config` wrote.
        out: The export folder.

    Raises:
        OSError: The file cannot be written.
    """
    names_file = saved / ADAPTER_NAMES_FILE
    if names_file.is_file():
        names = json.loads(names_file.read_bytes())
        with safe_open(out / MODEL_FILE, "pt") as model:
            tensors = {key: model.get_tensor(name) for key, name in names.items()}
        write_model_safetensors(tensors, out / ADAPTER_MODEL_FILE)
