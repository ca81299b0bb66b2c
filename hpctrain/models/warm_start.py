"""A model that starts from weights of an earlier training."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import torch
from torch import Tensor, nn

from hpctrain.errors import ConfigError, DataError
from hpctrain.models.module_state import plain_state
from hpctrain.state import plain_name

_SHOWN = 3


def start_from(module: nn.Module, path: Path) -> str:
    """Copy what fits of a file of weights into a module. Local.

    A tensor fits that has the same name and shape. Names may begin with "module.", as DDP writes
    them, and hold "_orig_mod.", as torch.compile does. Nothing that runs code is read.

    Args:
        module: Its tensors are overwritten.
        path: Safetensors, or what `torch.save(module.state_dict())` wrote.

    Returns:
        For people: what was taken, what was not there, and what is left over.

    Raises:
        DataError: the file is missing or no such file.
        ConfigError: nothing in it fits.
    """
    own = plain_state(module)
    plain = {plain_name(name): value for name, value in _read(path).items()}
    given = {n if n in own else n.removeprefix("module."): value for n, value in plain.items()}
    taken = {n for n, value in given.items() if n in own and own[n].shape == value.shape}
    if not taken:
        raise ConfigError(
            f'model.start = "{path}": none of its tensors ({_some(given)}) has the name and shape '
            f"of one of this model's ({_some(own)})"
        )
    with torch.no_grad():
        for name in taken:
            own[name].copy_(given[name])
    text = f"the model starts from {path}: {len(taken)} of {len(own)} tensors"
    filled = {own[name].data_ptr() for name in taken}  # a tied tensor needs one of its names
    if missing := [name for name, value in own.items() if value.data_ptr() not in filled]:
        text += f"; new: {_some(missing)}"
    if surplus := [name for name in given if name not in taken]:
        text += f"; not used: {_some(surplus)}"
    return text


def _read(path: Path) -> dict[str, Tensor]:
    if not path.is_file():
        raise DataError(f'model.start = "{path}": there is no such file')
    try:
        if path.suffix == ".safetensors":
            from safetensors.torch import load_file

            return load_file(path)
        found = torch.load(path, map_location="cpu", weights_only=True)
    except Exception as error:
        why = str(error)
        if path.suffix != ".safetensors" and not isinstance(error, OSError):
            # torch's own words recommend to run what the file holds.
            why = (
                "it is damaged, or holds more than weights; write them alone, with "
                "torch.save(model.state_dict(), FILE)"
            )
        raise DataError(f'model.start = "{path}" cannot be read: {why}') from error
    if not isinstance(found, dict) or not all(isinstance(v, Tensor) for v in found.values()):
        raise DataError(
            f'model.start = "{path}" holds more than the weights; write them alone, with '
            "torch.save(model.state_dict(), FILE)"
        )
    return found


def _some(names: Iterable[str]) -> str:
    listed = list(names)
    rest = len(listed) - _SHOWN
    return ", ".join(listed[:_SHOWN]) + (f" and {rest} more" if rest > 0 else "")
