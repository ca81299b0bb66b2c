"""Summarises the state of a running script: all that its variables reach, under the script's names.

The walk starts at the script's variables and enters containers, closures, the script's own classes
and objects with a state. It calls nothing that communicates, so FSDP's shards are read as they lie.
"""

from __future__ import annotations

import logging
import random
import sys
import zlib
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache, partial
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, Sampler

from hpctrain import torch_compat
from hpctrain.verify.trace import is_script

Kind = Literal["object", "generator", "hook", "attribute", "variable", "data"]
"""What holds a value: an object's `state_dict()`, a random generator, the state of a DDP hook, an
attribute outside the `state_dict()`, a plain variable, or a loader with its sampler and data set.
"""

_SAMPLED = 64
"""Entries of a tensor that are kept."""
_READ_WHOLE = 1 << 26
"""Entries up to which a tensor's norm is taken."""
_HASHED = 1 << 20
"""Entries up to which a tensor has a checksum."""
_ITEMS = 2000
"""A longer container is known by its length and its first items; a data set's, from 16 on."""
_DEPTH = 8
_OF_LIBRARIES = (
    "optimizer", "optimizers", "optim", "lr_scheduler", "scheduler", "scaler", "accelerator",
    "callbacks", "callback_handler", "model", "dataset", "sampler", "batch_sampler", "generator",
)  # fmt: skip
"""The attributes through which the walk passes a library's object, such as a trainer."""
_OF_MODULES = frozenset(vars(nn.Module()))
_GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)


class Value(NamedTuple):
    """A number, tensor or random state, small enough to be kept for every update."""

    text: str
    """How a report shows it."""
    exact: Any
    """What rounding cannot change: a shape, or all of a value that has no floating point."""
    numbers: Any = None
    """An array of floating-point entries; of a tensor, the norm and a sample of them."""


class Leaf(NamedTuple):
    """A value, and the variable or object that holds it."""

    value: Value
    owner: str
    kind: Kind
    given: bool
    """Whether the owner was given to `track`."""
    is_array: bool = False
    """Whether it is a floating-point tensor or array of several entries."""


Snapshot = dict[str, Leaf]
"""By the expression with which the script would reach each value."""


def distance(one: Value, other: Value) -> float:
    """Return the relative difference; infinity where no rounding explains it. Local."""
    if one.exact != other.exact:
        return float("inf")
    if one.numbers is None or np.array_equal(one.numbers, other.numbers):
        return 0.0
    a, b = (np.clip(value.numbers, -1e150, 1e150) for value in (one, other))
    return float(np.linalg.norm(a - b) / max(np.linalg.norm(a), np.linalg.norm(b), 1e-300))


def value_of(one: Any) -> Value | None:
    """Summarise a number, text, tensor, array or random generator; None for all else. Local."""
    if isinstance(one, np.generic):
        one = one.item()
    if isinstance(one, float):
        return Value(f"{one:.7g}", "float", np.nan_to_num(np.array([one])))
    if one is None or isinstance(one, int | str):
        return Value(f"{one!r:.60}", one)
    if isinstance(one, _GENERATORS):
        bits = zlib.crc32(_random_state(one))
        return Value(f"the random state {bits:08x}", bits)
    with suppress(TypeError, ValueError, RuntimeError):  # a type without numbers, or freed storage
        if isinstance(one, np.ndarray):
            return _tensor(torch.tensor(one if one.size <= _HASHED else one.flat[:_HASHED]))
        if isinstance(one, Tensor):
            return _tensor(one)
    return None


def _random_state(one: Any) -> bytes:
    if isinstance(one, torch.Generator):
        return one.get_state().numpy().tobytes()
    if isinstance(one, np.random.RandomState):
        state: Any = one.get_state(legacy=False)["state"]
        return repr({name: np.asarray(part).tolist() for name, part in state.items()}).encode()
    if isinstance(one, np.random.Generator):
        return repr(one.bit_generator.state).encode()
    return b"" if isinstance(one, random.SystemRandom) else repr(one.getstate()).encode()


def _tensor(tensor: Tensor) -> Value:
    local = torch_compat.local_tensor(tensor).detach()
    local = local.coalesce().values() if local.is_sparse else local
    shape = tuple(local.shape)
    if local.numel() and not local.untyped_storage().nbytes():
        raise ValueError("FSDP has freed it")
    flat = (torch.view_as_real(local) if local.is_complex() else local).reshape(-1)
    sample = flat[:: max(len(flat) // _SAMPLED, 1) | 1].cpu()
    if not flat.is_floating_point():
        bits = zlib.crc32((flat if len(flat) <= _HASHED else sample).cpu().numpy().tobytes())
        text = str(flat[:6].tolist())[1:-1] + ", ..." * (len(flat) > 6)
        return Value(f"[{text}]" if shape else text, (shape, bits))
    norm = float(torch.linalg.vector_norm(flat[:_READ_WHOLE].float()))
    numbers = np.nan_to_num(np.append(sample.double().numpy(), norm * (len(flat) > _SAMPLED)))
    if len(flat) == 1:
        return Value(f"{numbers[0]:.7g}", "float", numbers[:1])
    return Value(f"a tensor of norm {norm:.7g}", shape, numbers)


def script_variables() -> Iterator[tuple[str, Any]]:
    """Yield the variables of the script's functions that are running, and of its modules. Local."""
    frames, frame = [], sys._getframe()
    while frame.f_back and frame.f_globals.get("__name__") != "runpy":
        frame = frame.f_back
        if is_script(frame.f_code.co_filename):
            frames.append(frame)
    for frame in reversed(frames):
        yield from [*frame.f_locals.items()]
    for name, module in _own_modules(len(sys.modules)):
        prefix = "" if name == "__main__" else f"{name}."
        yield from [(prefix + key, one) for key, one in vars(module).items()]


@cache
def _own_modules(imported: int) -> list[tuple[str, ModuleType]]:
    """The script's modules; they are looked for again when more have been `imported`."""
    return [
        (name, module)
        for name, module in [*sys.modules.items()]
        if type(module) is ModuleType and is_script(vars(module).get("__file__") or "<")
    ]


def _is_own(kind: type) -> bool:
    """Whether the script defines this class."""
    file = getattr(sys.modules.get(kind.__module__), "__file__", None)
    return kind is SimpleNamespace or is_script(file or "<")


class Walk:
    """Takes one snapshot. Local.

    Args:
        roots: Names and values, as `script_variables` gives them.
        given: The objects that were given to `track`.

    Attributes:
        found: The snapshot.
        names: The names of the modules' parameters, by their `id`.
    """

    def __init__(self, roots: Iterable[tuple[str, Any]], given: Mapping[str, Any]) -> None:
        self.found: Snapshot = {}
        self.names: dict[int, str] = {}
        self._given = {id(one) for one in given.values()}
        modules = [one for one in given.values() if isinstance(one, nn.Module)]
        self._given |= {id(part) for one in modules for part in one.modules()}
        self._seen: dict[int, Any] = {}
        self._queue: deque[tuple[str, Any, str, Kind, bool, int]] = deque()
        named: dict[str, Any] = {}
        for name, one in roots:
            if not name.rpartition(".")[2].startswith("__"):
                while name in named and named[name] is not one:
                    name += "'"
                named[name] = one
        for some in (named, {name + "'" * (name in named): one for name, one in given.items()}):
            self._queue.extend(
                (name, one, name, "variable", False, 0) for name, one in some.items()
            )
            while self._queue:  # breadth first, so that an object gets its shortest name
                self._visit(*self._queue.popleft())

    def _visit(self, path: str, one: Any, owner: str, kind: Kind, given: bool, depth: int) -> None:
        if isinstance(one, nn.Parameter) and kind != "object":
            return  # its module or its optimizer has it
        is_generator = isinstance(one, _GENERATORS)
        if is_generator or (value := value_of(one)) is None:
            if id(one) in self._seen or depth > _DEPTH:
                return
            self._seen[id(one)] = one
            inner = (
                torch_compat.child_dict(one).get("module") if isinstance(one, nn.Module) else None
            )  # of DDP
            given |= id(one) in self._given or (inner is not None and id(inner) in self._given)
            if not is_generator:
                for step, part, *held in self._parts(path, one, owner, kind):
                    self._queue.append((path + step, part, held[0], held[1], given, depth + 1))
                return
            value = value_of(one)
            if kind == "variable":
                owner, kind = path, "generator"
        if value is not None and not (isinstance(one, str) and kind != "variable"):
            is_array = value.numbers is not None and len(value.numbers) > 1
            self.found[path] = Leaf(value, owner, kind, given, is_array)

    def _parts(self, path: str, one: Any, owner: str, kind: Kind) -> Iterator[tuple[Any, ...]]:
        """What an object holds: how the path goes on, the value, and its owner and kind."""
        if isinstance(one, dict | list | tuple | deque | set):
            yield from ((step, part, owner, kind) for step, part in _items(one, kind))
            return
        if isinstance(one, FunctionType | MethodType | partial):
            yield from ((step, part, owner, kind) for step, part in _captured(one))
            return
        if isinstance(one, type) and _is_own(one):
            yield from ((f".{n}", v, owner, kind) for n, v in vars(one).items() if n[:2] != "__")
        is_ours = type(one).__module__.startswith("hpctrain.")
        if isinstance(one, type | ModuleType | logging.Logger) or is_ours:
            return
        attributes = dict(getattr(one, "__dict__", {}))
        if isinstance(one, DataLoader | Dataset | Sampler):
            kind = "data"
        elif isinstance(one, nn.Module):
            yield from self._module(path, one)
            return
        elif isinstance(one, torch.optim.Optimizer) and "param_groups" in attributes:
            yield from ((step, part, path, "object") for step, part in _optimizer(one))
            owner, kind = path, "attribute"
            attributes = {n: v for n, v in attributes.items() if n not in ("state", "param_groups")}
        elif hasattr(type(one), "state_dict") and not isinstance(one, torch.optim.Optimizer):
            with suppress(Exception):  # of whatever kind: it is the script's own code
                state = dict(one.state_dict())
                yield from ((f".{name}", part, path, "object") for name, part in state.items())
                attributes = {n: v for n, v in attributes.items() if n not in state}
            owner, kind = path, "attribute"
        if kind == "hook":
            attributes |= {name: getattr(one, name, None) for name in getattr(one, "__slots__", ())}
        for name, part in attributes.items():
            if kind == "hook" or _is_own(type(one)) or name in _OF_LIBRARIES:
                yield f".{name}", part, owner, kind

    def _module(self, path: str, module: nn.Module) -> Iterator[tuple[Any, ...]]:
        for prefix, part in module.named_modules():
            if part is not module and id(part) in self._seen:
                continue
            self._seen[id(part)] = part
            at = f".{prefix}." if prefix else "."
            for name, parameter in torch_compat.parameter_dict(part).items():
                self.names.setdefault(id(parameter), path + at + name)
                yield at + name, parameter, path, "object"
            for name, buffer in torch_compat.buffer_dict(part).items():
                is_saved = name not in torch_compat.non_persistent_buffers(part)
                yield at + name, buffer, path, "object" if is_saved else "attribute"
            yield f"{at}training", part.training, path, "attribute"
            for number, (_, state) in enumerate(torch_compat.ddp_comm_hooks(part)):
                yield f"{at}hook_state[{number}]", state, path, "hook"
            for name, held in vars(part).items():
                if name not in _OF_MODULES and (_is_own(type(part)) or _may_change(name, held)):
                    yield at + name, held, path, "attribute"


def _may_change(name: str, value: Any) -> bool:
    """Whether an attribute of a library's module is one that loops set, as a dropout rate."""
    return isinstance(value, float) and not name.startswith("_")


def _items(container: Any, kind: Kind) -> Iterator[tuple[str, Any]]:
    yield ".__len__()", len(container)
    if isinstance(container, set):
        return
    pairs = container.items() if isinstance(container, dict) else enumerate(container)
    for number, (key, part) in zip(range(16 if kind == "data" else _ITEMS), pairs, strict=False):
        yield f"[{key if isinstance(key, int | str) else number!r}]", part


def _captured(function: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(function, partial):
        yield from ((".args", function.args), (".keywords", function.keywords))
    elif isinstance(function, FunctionType) and is_script(function.__code__.co_filename):
        for name, cell in zip(
            function.__code__.co_freevars, function.__closure__ or (), strict=True
        ):
            with suppress(ValueError):  # it has no value yet
                yield f".{name}", cell.cell_contents
        yield from ((f".{name}", part) for name, part in vars(function).items())


def _optimizer(optimizer: torch.optim.Optimizer) -> Iterator[tuple[str, Any]]:
    parameters = [one for group in optimizer.param_groups for one in group["params"]]
    for number, group in enumerate(optimizer.param_groups):
        settings = {name: one for name, one in group.items() if name != "params"}
        yield f".param_groups[{number}]", settings
    for number, parameter in enumerate(parameters):
        yield f".state[{number}]", optimizer.state.get(parameter, {})
