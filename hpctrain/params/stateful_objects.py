"""Gets and sets the state of arbitrary objects: by `state_dict()`, or for RNGs and dataclasses."""

from __future__ import annotations

import copy
import dataclasses
import inspect
import json
import random
from argparse import Namespace
from collections.abc import Callable, Iterable
from enum import Enum
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import distributed as dist
from torch import nn

_SETTING_TYPES = (torch.dtype, torch.device, torch.qscheme)
_DDP_HOOKS_PACKAGE = "torch.distributed.algorithms.ddp_comm_hooks."


def is_excluded_from_checkpoint(value: Any) -> bool:
    """Return True for values in a `state_dict()` that a checkpoint leaves out.

    They are references that the training script creates again, not state.

    These are functions, classes, optimizers, process groups, dtypes and devices.
    """
    if isinstance(value, (torch.optim.Optimizer, *_SETTING_TYPES)):
        return True
    if dist.is_available() and isinstance(value, dist.ProcessGroup):
        return True
    return callable(value) and not _has_state_dict(value)


def _has_state_dict(value: Any) -> bool:
    """Return True if `value.state_dict()` can be called; a layer class would need an instance."""
    if inspect.isclass(value):
        method = inspect.getattr_static(value, "state_dict", None)
        return isinstance(method, (classmethod, staticmethod))
    return hasattr(value, "state_dict")


def get_object_state(value: Any) -> Any:
    """Extract the state of a Python object for a checkpoint; None if its type is unsupported.

    Known are objects with `state_dict()`, random generators of torch, NumPy and Python,
    dataclasses, namespaces, named tuples, enumerations, and the states of torch's DDP hooks.
    """
    if _has_state_dict(value) and hasattr(value, "load_state_dict"):
        return value.state_dict()
    if isinstance(value, torch.Generator):
        return value.get_state()
    if isinstance(value, np.random.Generator):
        return _arrays_to_lists(value.bit_generator.state)
    if isinstance(value, np.random.RandomState):
        return _arrays_to_lists(value.get_state(legacy=False))
    if isinstance(value, random.Random):
        return value.getstate()
    if isinstance(value, Enum):
        return value.name
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return tuple(value)
    has_fields = dataclasses.is_dataclass(value) or isinstance(value, (Namespace, SimpleNamespace))
    if has_fields or type(value).__module__.startswith(_DDP_HOOKS_PACKAGE):
        return instance_attributes(value)
    return None


def restore_object_state(value: Any, state: Any) -> Any:
    """Load a state from `get_object_state` into an object and return the object.

    Immutable objects, such as named tuples and enumerations, are replaced by new ones.
    """
    if hasattr(value, "load_state_dict"):
        value.load_state_dict(state)
    elif isinstance(value, torch.Generator):
        value.set_state(state.cpu())
    elif isinstance(value, np.random.Generator):
        value.bit_generator.state = state
    elif isinstance(value, np.random.RandomState):
        value.set_state(state)
    elif isinstance(value, random.Random):
        value.setstate(state)
    elif isinstance(value, Enum):
        return type(value)[state]
    elif isinstance(value, tuple):
        return type(value)(*state)
    else:
        for name, attribute in state.items():
            object.__setattr__(value, name, attribute)  # also works on a frozen dataclass
    return value


def copy_model(models: Iterable[nn.Module], fits: Callable[[nn.Module], bool]) -> nn.Module:
    """Return a copy of the first model or submodule that `fits`, to load a saved copy into.

    Raises:
        ValueError: None of them fits.
    """
    for part in (part for model in models for part in model.modules()):
        if fits(part):
            return copy.deepcopy(part)
    raise ValueError("the script has no model of which it is a copy. Create it before the loop")


def rng_state_bytes(rng: Any) -> bytes:
    """Return a random generator's whole state, which is raw for torch and otherwise JSON."""
    if hasattr(rng, "manual_seed"):  # a torch generator
        return bytes(rng.get_state().numpy())
    return json.dumps(get_object_state(rng), default=repr).encode()


def instance_attributes(value: Any) -> dict[str, Any]:
    """Return an object's instance attributes, from its `__dict__` and its slots."""
    slots = [name for kind in type(value).__mro__ for name in vars(kind).get("__slots__", ())]
    names = [*getattr(value, "__dict__", ()), *(n for n in slots if not n.startswith("__"))]
    return {name: getattr(value, name) for name in names if hasattr(value, name)}


def _arrays_to_lists(state: Any) -> Any:
    """Convert the arrays in a NumPy RNG state to lists; torch barely supports unsigned ints."""
    if isinstance(state, dict):
        return {name: _arrays_to_lists(value) for name, value in state.items()}
    return state.tolist() if isinstance(state, np.ndarray) else state
