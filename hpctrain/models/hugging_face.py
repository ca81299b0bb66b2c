"""Recognizes and adjusts the models of transformers and peft, without importing these libraries."""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Sequence
from typing import Any

from torch import nn


def package_of(module: nn.Module) -> str:
    """Return the top-level package that defines a module's class."""
    return type(module).__module__.partition(".")[0]


def unwrap_peft(module: Any) -> Any:
    """Return the model inside a `PeftModel`, or else the module itself."""
    peft = sys.modules.get("peft.peft_model")
    return module.get_base_model() if peft and isinstance(module, peft.PeftModel) else module


def is_hf_model(module: nn.Module) -> bool:
    """Return True for a model of transformers, with or without peft's wrapper."""
    modeling = sys.modules.get("transformers.modeling_utils")
    return modeling is not None and isinstance(unwrap_peft(module), modeling.PreTrainedModel)


def find_hf_models(module: nn.Module) -> list[Any]:
    """Return the outermost Hugging Face models in a module, which may be one itself."""
    if is_hf_model(module):
        return [module]
    return [model for child in module.children() for model in find_hf_models(child)]


def has_kv_cache(module: nn.Module) -> bool:
    """Return True if a model, or a part with its own configuration, keeps keys and values."""
    configs = (getattr(part, "config", None) for part in module.modules())
    return any(getattr(config, "use_cache", False) for config in configs)


def switch_off_kv_cache(model: nn.Module, *, recomputes: bool = False) -> None:
    """Run a Hugging Face model without its key-value cache, unless a call asks for it."""
    if not is_hf_model(model) or (hasattr(model, "per_sample_loss") and not recomputes):
        return
    # The `forward` of a user's subclass may not accept `use_cache`.
    arguments = inspect.signature(unwrap_peft(model).forward).parameters
    if has_kv_cache(model) and arguments.keys() & {"use_cache", "kwargs"}:
        model.register_forward_pre_hook(_disable_kv_cache, with_kwargs=True)


def _disable_kv_cache(_: nn.Module, args: Any, kwargs: dict[str, Any]) -> tuple[Any, Any]:
    """Switch off the key-value cache, which a recomputed layer would append to twice."""
    return args, {"use_cache": False} | kwargs


def avoid_hub_kernels(module: nn.Module) -> None:
    """Let the Hugging Face models in a module use torch's kernels if the hub is offline.

    Transformers would download kernels once a model is on a GPU, so a login node cannot cache them.
    """
    hub = sys.modules.get("huggingface_hub.constants")
    if hub and hub.HF_HUB_OFFLINE and "USE_HUB_KERNELS" not in os.environ:
        for model in map(unwrap_peft, filter(is_hf_model, module.modules())):
            if getattr(model, "use_kernels", False) and model.kernel_config is None:
                model.use_kernels = False


def list_new_parameters(model: nn.Module) -> list[str]:
    """Return the names of the parameters that `from_pretrained` has not read from its files."""
    # transformers sets this attribute on the parameters that it loads.
    return [name for name, p in model.named_parameters() if not hasattr(p, "_is_hf_initialized")]


def set_class_names(module: Any, classes: Sequence[str]) -> str:
    """Give a Hugging Face classifier the data's class names, unless it has its own.

    Returns:
        A warning if its own names differ from the data's, or else "".
    """
    if not classes or not is_hf_model(module):
        return ""
    # When the model is loaded again, the length of `id2label` sets the size of its head. With a
    # custom loss, or one output for two classes, the head may not have one output per class; then
    # leave `id2label` unchanged.
    config = module.config
    may_differ = hasattr(module, "per_sample_loss") or config.num_labels == 1
    has_fitting_layer = any(weight.shape[:1] == (len(classes),) for weight in module.parameters())
    if config.num_labels != len(classes) and (may_differ or not has_fitting_layer):
        return ""
    names = dict(enumerate(map(str, classes)))
    own = config.id2label
    # The outputs whose name is neither the data's nor the default of transformers.
    renamed = [index for index in own if own[index] not in (names.get(index), f"LABEL_{index}")]
    warning = ""
    if renamed and own.keys() == names.keys():
        first = renamed[0]
        warning = f"output {first} learns the class {names[first]!r}, but id2label calls it "
        warning += f"{own[first]!r}. "
        # Names set by the user cannot be distinguished from a pretrained head's, so keep them.
        # Replace them only if one of the data's class names is at the wrong index.
        if not any(own[index] in names.values() for index in renamed):
            return warning + "The export keeps that name; to change it, give the model an id2label"
        warning += "The export gets the data's names, in the data's order"
    config.id2label = names
    config.label2id = {name: index for index, name in names.items()}
    return warning
