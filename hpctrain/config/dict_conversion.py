"""Convert a configuration dictionary to values that a run can save in its config.toml."""

from __future__ import annotations

import functools
import inspect
import os
import sys
from collections.abc import Mapping
from datetime import date, time
from typing import Any

from hpctrain.config_base import Table
from hpctrain.errors import ConfigError

_LABEL = "the given dictionary"
_TOML_TYPES = (bool, int, float, str, date, time, Table, type(None))


def to_toml_types(value: Any, key: str = "") -> Any:
    """Convert functions and classes to "module:name", and tuples and arrays to lists.

    Args:
        value: A configuration dictionary, or a value inside one.
        key: The value's dotted key, for messages; "" for the entire configuration.

    Raises:
        ConfigError: An object cannot be written as TOML; the message says what to give instead.
    """
    if isinstance(value, _TOML_TYPES):
        return value
    if isinstance(value, Mapping):
        return {str(k): to_toml_types(v, f"{key}.{k}".strip(".")) for k, v in value.items()}
    if isinstance(value, list | tuple):
        return [to_toml_types(item, f"{key}.{i}") for i, item in enumerate(value)]
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    in_args = ".args." in key
    # Scalars of NumPy and torch become numbers. Arrays become lists, except in a function's args.
    if getattr(value, "ndim", None) == 0 or (hasattr(value, "tolist") and not in_args):
        return value.tolist()
    if f"{type(value).__module__}.{type(value).__name__}" in ("torch.dtype", "torch.device"):
        return str(value).removeprefix("torch.")
    factory = inspect.isroutine(value) or isinstance(value, type | functools.partial)
    if factory and not in_args:
        return _import_path_of(value, key)
    label = _callable_name(value) if factory else f"an object of the class {type(value).__name__}"
    if in_args:
        raise ConfigError(
            f"{_LABEL}: {key} is {label}. A run writes its settings into config.toml, which holds "
            "numbers, texts and lists: give one of these, such as a name, and let your function "
            "create the object from it"
        )
    raise ConfigError(
        f'{_LABEL}: {key} is {label}. Give a function that returns it, as {{"kind": make}}: each '
        "rank makes its own, and a resumed run makes it again"
    )


def _import_path_of(value: Any, key: str) -> str:
    """Return the "module:name" under which a function or class can be imported again.

    Raises:
        ConfigError: It has no such name, like a lambda or a nested function.
    """
    module = getattr(value, "__module__", None)
    name = getattr(value, "__name__", "")
    if inspect.ismethod(value) and inspect.isclass(value.__self__):  # such as from_pretrained
        return f"{_import_path_of(value.__self__, key)}.{name}"
    if getattr(sys.modules.get(str(module)), name, None) is value:
        return f"{module}:{name}"
    # The function or class was defined at the top level of its module.
    if _callable_name(value) == name:
        problem = f"{key} is an earlier {name}, which has been replaced since"
        remedy = "create the dictionary again, so that it holds the new one"
        raise ConfigError(f"{_LABEL}: {problem} by another definition of that name; {remedy}")
    raise ConfigError(
        f"{_LABEL}: {key} is {_callable_name(value)}. A run saves the name of its function, to "
        "import it again on resume: define it with def, outside of other functions and classes; "
        "arguments of its own go into args"
    )


def _callable_name(value: Any) -> str:
    """Return a readable name of a function for an error message."""
    name = str(getattr(value, "__qualname__", "a functools.partial"))
    return "a lambda" if name.endswith("<lambda>") else name.replace("<locals>.", "")
