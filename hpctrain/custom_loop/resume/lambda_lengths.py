"""Reads the numbers on which a `LambdaLR`'s functions depend, without calling the functions."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from types import FunctionType, ModuleType
from typing import Any

from torch.optim.lr_scheduler import LambdaLR

from hpctrain.custom_loop.core.guard import never_raises

_MAX_DEPTH = 3


@never_raises
def read_lambda_numbers(scheduler: Any) -> dict[str, int] | None:
    """Return the whole numbers that a `LambdaLR` uses, by name; None for other schedulers. Local.

    The length of the schedule is usually among them.
    """
    if type(scheduler) is not LambdaLR:
        return None
    numbers: dict[str, int] = {}
    for group, function in enumerate(scheduler.lr_lambdas):
        numbers |= _find_numbers(function, str(group), depth=0)
    return numbers


def _find_numbers(value: Any, name: str, depth: int) -> Iterator[tuple[str, int]]:
    if type(value) is int:
        yield name, value
    elif depth < _MAX_DEPTH:
        for key, member in _list_inputs(value).items():
            yield from _find_numbers(member, f"{name}.{key}", depth + 1)


def _list_inputs(function: Any) -> dict[Any, Any]:
    """Return the bound arguments of a function, and the variables that it reads from outside."""
    if isinstance(function, partial):
        return {"function": function.func} | dict(enumerate(function.args)) | function.keywords
    if not isinstance(function, FunctionType):
        return {}
    code = function.__code__
    inputs: dict[Any, Any] = dict(enumerate(function.__defaults__ or ()))
    cells = (cell.cell_contents for cell in function.__closure__ or ())
    inputs |= zip(code.co_freevars, cells, strict=True)
    inputs |= {
        key: function.__globals__[key] for key in function.__globals__.keys() & code.co_names
    }
    # The function may also read a setting such as `args.max_steps`.
    for owner, value in list(inputs.items()):
        attributes = {} if isinstance(value, ModuleType) else getattr(value, "__dict__", {})
        inputs |= {f"{owner}.{key}": attributes[key] for key in attributes.keys() & code.co_names}
    return inputs
