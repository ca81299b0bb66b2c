"""Saves and exports a peft adapter in the form that peft's `from_pretrained` loads."""

from __future__ import annotations

import json
import os
import re
import shutil
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

import torch

from hpctrain.errors import UsageError
from hpctrain.models.hugging_face import list_new_parameters, package_of, unwrap_peft
from hpctrain.params.dtensor import is_dtensor
from hpctrain.params.frozen_base import find_frozen_base
from hpctrain.params.module_state import unwrapped_state_dict
from hpctrain.runs.checkpoint.atomic_io import write_atomic
from hpctrain.runs.model_export import write_model_safetensors
from hpctrain.runs.run_folder import BASE_DIR
from hpctrain.runs.saved_model import SavedModel
from hpctrain.state import strip_wrapper_prefixes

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
    # peft would gather a sharded tensor, which one rank cannot do alone. Only its name is needed.
    state = {
        name: torch.zeros(1, 1) if is_dtensor(tensor) else tensor
        for name, tensor in unwrapped_state_dict(module).items()
    }
    name_by_id = {id(tensor): name for name, tensor in state.items()}
    embeddings = _is_vocabulary_resized(module, adapter) or "auto"
    with _peft_offline():
        selected = import_module("peft").get_peft_model_state_dict(
            module, state, adapter, save_embedding_layers=embeddings
        )
    # peft's files have this prefix also for a model that `add_adapter` has left unwrapped.
    prefix = "base_model.model." if unwrap_peft(module) is module else ""
    names = {
        # peft loads DoRA's magnitudes with or without ".weight", but transformers only with it.
        prefix + re.sub("(?<=lora_magnitude_vector)$", ".weight", key): name_by_id.get(id(tensor))
        for key, tensor in selected.items()
        if ".modules_to_save." not in key  # with `bias`, peft lists a head's bias a second time
    }
    if others or None in names.values():
        raise UsageError(
            "the model has several adapters, or one whose tensors peft computes when it saves; "
            "after the run, call hpctrain.load(RUN).save_pretrained(FOLDER)"
        )
    if not find_frozen_base(module):  # [lora] trains its new layers, and keeps them in its base
        names |= {prefix + name: name for name in _list_new_frozen_parameters(module)}
    # Only the model's `save_pretrained` writes a complete adapter config. It also writes the
    # untrained weights, which are deleted again.
    untrained = folder / "untrained"
    with _peft_offline():
        module.save_pretrained(untrained, state_dict=state)
    next(untrained.rglob(ADAPTER_CONFIG_FILE)).replace(folder / ADAPTER_CONFIG_FILE)
    shutil.rmtree(untrained)
    write_atomic(folder / ADAPTER_NAMES_FILE, json.dumps(names).encode())
    # Addresses identify the tensors, because tied weights have several names.
    saved = {tensor.data_ptr() for tensor in selected.values()}
    missing = [
        name
        for name, parameter in module.named_parameters()
        if parameter.requires_grad
        and state.get(strip_wrapper_prefixes(name), parameter).data_ptr() not in saved
    ]
    if missing:
        raise UsageError(  # from_pretrained would load another model than the trained one
            f"the adapter would lack {len(missing)} trained tensor(s) of the base model, such as "
            f"{missing[0]}. List their layers in peft's modules_to_save, or load the whole model "
            "with hpctrain.load(RUN)"
        )
    if generation_config := getattr(module, "generation_config", None):
        generation_config.to_json_file(folder / "generation_config.json")


@contextmanager
def _peft_offline() -> Iterator[None]:
    """Keep peft from asking the hub for the base's config, which stalls a node without internet."""
    before = os.environ.get("HF_HUB_OFFLINE")
    os.environ["HF_HUB_OFFLINE"] = "1"
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Could not find a config file")
            yield
    finally:
        if before is None:
            del os.environ["HF_HUB_OFFLINE"]
        else:
            os.environ["HF_HUB_OFFLINE"] = before


def _is_vocabulary_resized(module: Any, adapter: str) -> bool:
    """Return True if the vocabulary's size is not that of the base's config on this machine."""
    config = getattr(module, "config", None)
    source = module.peft_config[adapter].base_model_name_or_path
    if config is None or not source or not hasattr(config, "vocab_size"):
        return False
    try:
        original, _ = type(config).get_config_dict(source, local_files_only=True)
    except OSError:  # peft also takes a vocabulary that it cannot compare to be unchanged
        return False
    return bool(original.get("vocab_size", config.vocab_size) != config.vocab_size)


def _list_new_frozen_parameters(module: Any) -> list[str]:
    """Return the frozen parameters that would get other random values at each load of the base.

    An example is the pooler of a BERT that was pretrained on masked words. peft does not save
    them, but it loads them from an adapter's file.
    """
    if not getattr(module, "name_or_path", ""):  # no `from_pretrained` can load this base
        return []
    parameters = dict(module.named_parameters())
    adapter = next(iter(module.peft_config))
    return [
        strip_wrapper_prefixes(name)
        for name in list_new_parameters(module)
        # The original of a layer in `modules_to_save` is not used.
        if not parameters[name].requires_grad
        and not {adapter, "original_module"} & set(name.split("."))
    ]


def export_adapter(saved: Path, out: Path, tensors: Mapping[str, torch.Tensor]) -> bytes:
    """Write the tensors of a run's adapter into a folder, and return the adapter's config.

    Args:
        saved: The folder that `save_adapter_config` wrote.
        out: The export folder.
        tensors: The model's `state_dict()`.

    Raises:
        OSError: The file cannot be written.
    """
    names = json.loads((saved / ADAPTER_NAMES_FILE).read_bytes())
    # Tied layers share a tensor, which safetensors cannot store twice.
    adapter = SavedModel({key: tensors[name].clone() for key, name in names.items()})
    write_model_safetensors(adapter, out / ADAPTER_MODEL_FILE)
    config = json.loads((saved / ADAPTER_CONFIG_FILE).read_bytes())
    if (base := saved.with_name(BASE_DIR)).is_dir():
        config["base_model_name_or_path"] = str(base.resolve())  # peft takes no other path
    return json.dumps(config, indent=2).encode()
