"""Warm start: initializes a model from a file with the weights of an earlier training."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import torch
from torch import Tensor, nn

from hpctrain.errors import ConfigError, DataError
from hpctrain.models.hugging_face import is_hf_model, unwrap_peft
from hpctrain.models.published_weights import from_published
from hpctrain.params.module_state import unwrapped_state_dict
from hpctrain.state import strip_wrapper_prefixes

_MAX_LISTED_NAMES = 3


def load_initial_weights(
    module: nn.Module, path: Path, tensors: dict[str, Tensor] | None = None
) -> str:
    """Copy the tensors of a weights file that match by name and shape into a module.

    Names may have DDP's prefix "module." and `torch.compile`'s "_orig_mod.". A transformers model
    also takes the tensors that `save_pretrained` writes. No code from the file is executed.

    Args:
        module: The model whose tensors are overwritten.
        path: A safetensors file, or one written by `torch.save(module.state_dict(), path)`.
        tensors: The file's tensors, if the caller has read them.

    Returns:
        A human-readable summary of the loaded, missing and unused tensors.

    Raises:
        DataError: The file is missing, damaged, or holds more than weights.
        ConfigError: None of its tensors matches, or none of its weight matrices and kernels.
    """
    entries = unwrapped_state_dict(module)
    state = {name: value for name, value in entries.items() if isinstance(value, Tensor)}
    tensors = tensors or read_weights_file(path)
    plain = {strip_wrapper_prefixes(name): value for name, value in tensors.items()}
    saved: dict[str, Tensor] = {}
    for name, value in plain.items():
        # DDP's prefix is removed, unless the model really has a submodule called "module".
        name_in_model = name if name in state else name.removeprefix("module.")
        saved[name_in_model] = value
    if is_hf_model(module) and unwrap_peft(module) is module:
        try:
            saved = from_published(module, saved)
        except (RuntimeError, ValueError) as error:  # fused tensors whose parts do not fit
            raise ConfigError(
                f'model.start = "{path}": its tensors cannot be converted for this model: {error}. '
                "Give a whole file of the same architecture"
            ) from error
    for name in saved.keys() & state.keys():
        if state[name].is_complex() and saved[name].shape == (*state[name].shape, 2):
            state[name] = torch.view_as_real(state[name])  # complex128 is exported as real pairs
    matched = {n for n, value in saved.items() if n in state and state[n].shape == value.shape}
    # A bias or a counter matches by chance, even if the file is that of another architecture.
    weights = [name for name, value in saved.items() if value.ndim > 1]
    if matched.isdisjoint(weights or saved):
        kind = "weights" if matched else "tensors"
        raise ConfigError(
            f'model.start = "{path}": none of its {kind} '
            f"({_format_tensor_names(weights or saved)}) has the name and shape of one of this "
            f"model's ({_format_tensor_names(state)}). Give a file of the same architecture"
        )
    with torch.no_grad():
        for name in matched:
            state[name].copy_(saved[name])
    text = f"the model starts from {path}: {len(matched)} of {len(state)} tensors"
    # Compare by address, because a tied tensor is loaded if the file has any one of its names.
    filled = {state[name].data_ptr() for name in matched}
    if missing := [n for n in entries if n not in state or state[n].data_ptr() not in filled]:
        text += f"; new: {_format_tensor_names(missing)}"
    if surplus := [name for name in saved if name not in matched]:
        text += f"; not used: {_format_tensor_names(surplus)}"
    return text


def read_weights_file(path: Path) -> dict[str, Tensor]:
    """Load a safetensors or `torch.save` file on the CPU, without executing any code from it."""
    if not path.is_file():
        raise DataError(f'model.start = "{path}": there is no such file')
    try:
        if path.suffix == ".safetensors":
            from safetensors.torch import load_file

            return load_file(path)
        weights = torch.load(path, map_location="cpu", weights_only=True)
    except Exception as error:
        reason = str(error)
        if path.suffix != ".safetensors" and not isinstance(error, OSError):
            # Torch's own message recommends weights_only=False, which would run the file's code.
            reason = (
                "it is damaged, or holds more than weights; write them alone, with "
                "torch.save(model.state_dict(), FILE)"
            )
        raise DataError(f'model.start = "{path}" cannot be read: {reason}') from error
    if not isinstance(weights, dict) or not all(isinstance(v, Tensor) for v in weights.values()):
        raise DataError(
            f'model.start = "{path}" holds more than the weights; write them alone, with '
            "torch.save(model.state_dict(), FILE)"
        )
    return weights


def _format_tensor_names(names: Iterable[str]) -> str:
    """Join the first few names with commas, and say how many more there are."""
    listed = list(names)
    rest = len(listed) - _MAX_LISTED_NAMES
    return ", ".join(listed[:_MAX_LISTED_NAMES]) + (f" and {rest} more" if rest > 0 else "")
