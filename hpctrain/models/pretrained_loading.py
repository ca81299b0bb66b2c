"""Calls `from_pretrained`, and explains why a model's files are damaged or do not fit."""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from hpctrain.data.sources.tokenizer import OFFLINE_ADVICE
from hpctrain.errors import (
    BackendError,
    ConfigError,
    DataError,
    DataMismatchError,
    HpctrainError,
    exception_chain,
    is_transient_io_error,
)
from hpctrain.models.hugging_face import package_of
from hpctrain.transport.failure_detection.failure_kinds import classify_failure

_READERS = ("json", "pickle", "safetensors", "torch.serialization", "zipfile")
"""The modules that parse a model's files. An error inside one of them shows a damaged file."""


def call_from_pretrained(
    load: Callable[..., Any],
    kind: str,
    args: dict[str, Any],
    *,
    is_new_run: bool,
    replaces_head: bool = False,
) -> Any:
    """Return the model that a `from_pretrained` method loads.

    Args:
        load: The method.
        kind: Its name in the configuration.
        args: Its arguments.
        is_new_run: False accepts a model that is mostly random, because trained weights follow.
        replaces_head: True lets a new head replace a pretrained one of another size.

    Raises:
        ConfigError: The arguments are refused, or the weights belong to another model.
        DataError: The files are missing or damaged.
        BackendError: The model needs a library that is not installed.
    """
    name = args.get("pretrained_model_name_or_path", "")
    # Other libraries and the wrappers of timm's backbones give no report of their loading.
    has_report = load.__module__.startswith("transformers.") and "Backbone" not in kind
    # Transformers' own error about sizes names no tensor, so the report is checked instead.
    reporting = {"output_loading_info": True, "ignore_mismatched_sizes": True} if has_report else {}
    try:
        loaded = load(**(args | reporting))
    except Exception as error:
        raise _explain_error(error, kind, name) from error
    if not has_report:
        return loaded
    model, report = loaded
    mismatched = report["mismatched_keys"]
    if replaces_head:
        body = f"{model.base_model_prefix}."
        mismatched = [entry for entry in mismatched if entry[0].startswith(body)]
    if mismatched and not args.get("ignore_mismatched_sizes"):
        key, stored, wanted = min(mismatched)
        raise ConfigError(
            f'the weights of "{name}" do not fit {type(model).__name__}: {key} has the shape '
            f"{tuple(stored)} there, and the model needs {tuple(wanted)}. Check model.kind and "
            "[model.args], such as num_labels. To replace a pretrained head, add "
            "ignore_mismatched_sizes = true to [model.args]. To add tokens, keep vocab_size, and "
            "call resize_token_embeddings in a model function"
        )
    if is_new_run and (part := _describe_random_part(model, report, args)):
        raise ConfigError(
            f'"{name}" has no fitting weights for {part} of {type(model).__name__}, so training '
            "would begin with random ones. The files are incomplete, or of another architecture. "
            "Download them again, or name the class that saved them in model.kind"
        )
    return model


@contextmanager
def explain_loading_errors(kind: str) -> Iterator[None]:
    """Explain the errors of Transformers' `from_pretrained` inside a user's model function."""
    try:
        yield
    except Exception as error:
        for frame, _ in traceback.walk_tb(error.__traceback__):
            is_library = frame.f_globals.get("__name__", "").startswith("transformers.")
            if is_library and frame.f_code.co_name == "from_pretrained":
                name = frame.f_locals.get("pretrained_model_name_or_path", "")
                raise _explain_error(error, kind, name) from error
        raise


def _explain_error(error: Exception, kind: str, name: Any) -> Exception:
    """Return the error for the user that stands for an error of `from_pretrained`."""
    if isinstance(error, HpctrainError) or classify_failure(error) in ("memory", "device", "gpu"):
        raise error
    failure = f'model.kind = "{kind}" cannot load the model "{name}"'
    if isinstance(error, ImportError):
        return BackendError(f"{failure}: {error}")
    is_local = os.path.exists(str(name))
    is_unreachable = isinstance(error, OSError) and not is_local and not _is_from_reader(error)
    if is_unreachable or is_transient_io_error(error):  # another attempt may succeed
        return DataError(f"{failure}: {error}\n{OFFLINE_ADVICE}")
    if isinstance(error, OSError) or _is_from_reader(error):
        return DataMismatchError(
            f"{failure}, because a file is missing or damaged ({type(error).__name__}: {error}). "
            "Copy or download the model again; a clone from Git needs `git lfs pull`"
        )
    if "ignore_mismatched_sizes" in str(error):
        return ConfigError(
            f"{failure}, because its weights have other shapes than the model. Check arguments "
            "such as num_labels. To replace a pretrained head, pass ignore_mismatched_sizes=True"
        )
    if torch.empty(0).is_meta:  # `hpctrain plan` explains why it cannot examine a model this way
        raise error
    return ConfigError(
        f"{failure} ({type(error).__name__}: {error}). Check [model.args], and that the files "
        "hold a model of this kind"
    )


def _is_from_reader(error: BaseException) -> bool:
    """Return True if the parser of a file has raised an error, or one that led to it."""
    for link in exception_chain(error):
        frames = traceback.walk_tb(link.__traceback__)
        modules = [frame.f_globals.get("__name__", "") for frame, _ in frames]
        if any(name.startswith(_READERS) for name in (type(link).__module__, *modules)):
            return True
    return False


def _describe_random_part(model: Any, report: dict[str, Any], args: dict[str, Any]) -> str:
    """Name the part of a model's body that stays random; return "" if that part is ordinary.

    A new head, a new pooler, a resized embedding and layers that `args` adds are ordinary.
    """
    body = model.base_model
    parameters = dict(model.named_parameters(remove_duplicate=False))
    names = {parameter: name for name, parameter in parameters.items()}
    absent = {parameters[key] for key in report["missing_keys"] if key in parameters}
    resized = {parameters[key] for key, *_ in report["mismatched_keys"] if key in parameters}
    added: set[nn.Parameter] = set()
    if body is model and package_of(model) != "transformers":  # a subclass may add a head
        added = _find_new_parts(body, absent)
    lost_layers = ""
    for path, layers in body.named_modules():
        if isinstance(layers, nn.ModuleList) and (new := _find_new_parts(layers, absent)):
            if any("layer" in key or "depth" in key for key in args):
                added |= new
            else:
                lost_layers = f"some of the {len(layers)} layers in {path}"
    tensors = [tensor for tensor in body.parameters() if tensor not in added]
    random = [tensor for tensor in tensors if tensor in absent or tensor in resized]
    absent_values = sum(tensor.numel() for tensor in tensors if tensor in absent)
    if 2 * len(random) > len(tensors) or 2 * absent_values > sum(map(Tensor.numel, tensors)):
        return f"{len(random)} of the {len(tensors)} tensors, such as {names[random[0]]},"
    return lost_layers


def _find_new_parts(module: nn.Module, absent: set[nn.Parameter]) -> set[nn.Parameter]:
    """Return the parameters of a module's wholly absent children, unless all are absent."""
    if set(module.parameters()) <= absent:
        return set()
    parts = [set(child.parameters()) for child in module.children()]
    return {parameter for part in parts if part <= absent for parameter in part}
