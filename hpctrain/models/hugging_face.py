"""Recognizes the models of transformers and peft, without importing these optional libraries."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

from torch import nn


def package_of(module: nn.Module) -> str:
    """Return the top-level package that defines a module's class. Local."""
    return type(module).__module__.partition(".")[0]


def unwrap_peft(module: Any) -> Any:
    """Return the model inside a `PeftModel`, or else the module itself. Local."""
    peft = sys.modules.get("peft.peft_model")
    return module.get_base_model() if peft and isinstance(module, peft.PeftModel) else module


def is_hf_model(module: nn.Module) -> bool:
    """Return True for a model of transformers, with or without peft's wrapper. Local."""
    modeling = sys.modules.get("transformers.modeling_utils")
    return modeling is not None and isinstance(unwrap_peft(module), modeling.PreTrainedModel)


def find_hf_models(module: nn.Module) -> list[Any]:
    """Return the outermost Hugging Face models in a module, which may be one itself. Local."""
    if is_hf_model(module):
        return [module]
    return [model for child in module.children() for model in find_hf_models(child)]


def set_class_names(module: Any, classes: Sequence[str]) -> None:
    """Write the data's class names into the config of a Hugging Face classifier. Local."""
    if not classes or not is_hf_model(module):
        return
    # The number of names sizes the head when it is loaded. With a custom loss, or with one output
    # for two classes, the head need not have an output for each class.
    config = module.config
    may_differ = hasattr(module, "per_sample_loss") or config.num_labels == 1
    if config.num_labels == len(classes) or not may_differ:
        config.id2label = dict(enumerate(map(str, classes)))
        config.label2id = {name: index for index, name in config.id2label.items()}
