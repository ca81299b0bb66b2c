"""The tables of a dictionary as TOML can hold them, since a run writes down what it was given."""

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

_PLAIN = (bool, int, float, str, date, time, Table, type(None))


def as_toml(value: Any, key: str = "") -> Any:
    """Functions and classes as "module:name", tuples and arrays as lists. Local.

    Args:
        value: What a program gave.
        key: Where it stands, for messages; "" for all tables.

    Raises:
        ConfigError: an object that nothing could be written down for; says what to give instead.
    """
    if isinstance(value, _PLAIN):
        return value
    if isinstance(value, Mapping):
        return {str(name): as_toml(one, f"{key}.{name}".strip(".")) for name, one in value.items()}
    if isinstance(value, list | tuple):
        return [as_toml(one, f"{key}.{place}") for place, one in enumerate(value)]
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    of_args = ".args." in key
    if getattr(value, "ndim", None) == 0 or (hasattr(value, "tolist") and not of_args):
        return value.tolist()
    if f"{type(value).__module__}.{type(value).__name__}" in ("torch.dtype", "torch.device"):
        return str(value).removeprefix("torch.")
    makes = inspect.isroutine(value) or isinstance(value, type | functools.partial)
    if makes and not of_args:
        return _name_of(value, key)
    what = _called(value) if makes else f"an object of the class {type(value).__name__}"
    if of_args:
        raise ConfigError(
            f"{_where(key)} is {what}. A run writes its settings into config.toml, which holds "
            "numbers, texts and lists: give one of these, and let your function choose by it"
        )
    raise ConfigError(
        f'{_where(key)} is {what}. Give a function that returns it, as {{"kind": make}}: each '
        "rank makes its own, and a run that goes on later makes it again"
    )


def _name_of(value: Any, key: str) -> str:
    """Its "module:name", by which the same object is found again.

    Raises:
        ConfigError: there is none, as for a function inside another one.
    """
    module, name = getattr(value, "__module__", None), getattr(value, "__name__", "")
    if inspect.ismethod(value) and inspect.isclass(value.__self__):  # such as from_pretrained
        return f"{_name_of(value.__self__, key)}.{name}"
    if getattr(sys.modules.get(str(module)), name, None) is value:
        return f"{module}:{name}"
    if _called(value) == name:
        raise ConfigError(
            f"{_where(key)} is an earlier {name}, which has been replaced since: make the "
            "dictionary again"
        )
    raise ConfigError(
        f"{_where(key)} is {_called(value)}. A run writes down the name of its function, to find "
        "it again when it goes on: define it with def, outside of other functions and classes; "
        "arguments of its own go into args"
    )


def _where(key: str) -> str:
    return f"the given dictionary: {key}"


def _called(value: Any) -> str:
    """What to call a function in a message."""
    name = str(getattr(value, "__qualname__", "a functools.partial"))
    return "a lambda" if name.endswith("<lambda>") else name.replace("<locals>.", "")
