"""Take a compact snapshot of every value that a running script's variables can reach.

The traversal starts at the script's variables and enters containers, closures, the script's own
classes and stateful objects. It calls nothing that communicates, so only the local FSDP shards are
read.
"""

from __future__ import annotations

import logging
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
from hpctrain.data.generators import is_rng
from hpctrain.params.stateful_objects import rng_state_bytes
from hpctrain.verify.training_trace import is_user_file

OwnerKind = Literal["object", "generator", "hook", "attribute", "variable", "data"]
"""The kind of holder of a value: an object's `state_dict()`, an RNG, the state of a DDP hook, an
attribute outside the `state_dict()`, a plain variable, or a loader with its sampler and dataset.
"""

_SAMPLE_SIZE = 64
"""The number of elements of a tensor that a snapshot keeps."""
_MAX_NORM_ELEMENTS = 1 << 26
"""The maximum number of elements over which a tensor's norm is computed."""
_MAX_HASHED_ELEMENTS = 1 << 20
"""The maximum number of elements over which a tensor's checksum is computed."""
_MAX_CONTAINER_ITEMS = 2000
"""Only the length and this many items of a container are recorded."""
_MAX_DATASET_ITEMS = 16
"""The maximum number of recorded items of a container inside a dataset."""
_MAX_SHOWN_ELEMENTS = 6
_MAX_DEPTH = 8
_LIBRARY_ATTRIBUTES = (
    "optimizer", "optimizers", "optim", "lr_scheduler", "scheduler", "scaler", "accelerator",
    "callbacks", "callback_handler", "model", "dataset", "sampler", "batch_sampler", "generator",
)  # fmt: skip
"""The only attributes that are followed in a library's object, such as a trainer."""
_MODULE_INTERNALS = frozenset(vars(nn.Module()))


class ValueSummary(NamedTuple):
    """A compact stand-in for a number, tensor or RNG state, by which two trainings are compared.

    It is small enough to keep for every optimizer step.
    """

    text: str
    """The value as a report prints it."""
    exact: Any
    """The part that must match exactly: a float tensor's shape, or a whole non-float value."""
    numbers: Any = None
    """The floating-point part as an array; for a tensor, a sample of its elements and its norm."""


class SnapshotEntry(NamedTuple):
    """One value in a snapshot of a script's variables, with the object that holds it."""

    value: ValueSummary
    owner: str
    kind: OwnerKind
    is_tracked: bool
    """True if the owner was given to `track`."""
    is_array: bool = False
    """True for a floating-point tensor or array with several elements."""


Child = tuple[str, Any, str, OwnerKind]
"""A value inside an object: the suffix of its path, the value, its owner and the owner's kind."""
StateSnapshot = dict[str, SnapshotEntry]
"""Maps the expression by which the script would reach a value to that value's entry."""


def relative_difference(first: ValueSummary, other: ValueSummary) -> float:
    """Return the norm of two summarized values' difference, relative to the larger norm.

    The result is inf if their exact parts differ, such as a shape or an integer.
    """
    if first.exact != other.exact:
        return float("inf")
    if first.numbers is None or np.array_equal(first.numbers, other.numbers):
        return 0.0
    # The bounds keep the squares finite in float64, and the divisor above 0.
    a, b = (np.clip(value.numbers, -1e150, 1e150) for value in (first, other))
    return float(np.linalg.norm(a - b) / max(np.linalg.norm(a), np.linalg.norm(b), 1e-300))


def summarize_value(obj: Any) -> ValueSummary | None:
    """Reduce a number, string, tensor, array or RNG to a small summary for comparisons.

    Returns None for any other type.
    """
    if isinstance(obj, np.generic):
        obj = obj.item()
    if isinstance(obj, float):
        return ValueSummary(f"{obj:.7g}", "float", np.nan_to_num(np.array([obj])))
    if obj is None or isinstance(obj, int | str):
        return ValueSummary(f"{obj!r:.60}", obj)
    if is_rng(obj):
        bits = zlib.crc32(rng_state_bytes(obj))
        return ValueSummary(f"the random state {bits:08x}", bits)
    with suppress(TypeError, ValueError, RuntimeError):  # a type without numbers, or freed storage
        if isinstance(obj, np.ndarray):
            head = obj if obj.size <= _MAX_HASHED_ELEMENTS else obj.flat[:_MAX_HASHED_ELEMENTS]
            return _summarize_tensor(torch.tensor(head))
        if isinstance(obj, Tensor):
            return _summarize_tensor(obj)
    return None


def _summarize_tensor(tensor: Tensor) -> ValueSummary:
    """Summarize a tensor's local shard: a checksum for integers, else its norm and a sample."""
    local = torch_compat.dtensor_local_shard(tensor).detach()
    local = local.coalesce().values() if local.is_sparse else local
    shape = tuple(local.shape)
    if local.numel() and not local.untyped_storage().nbytes():
        raise ValueError("the tensor cannot be read, because FSDP has freed its storage")
    flat = (torch.view_as_real(local) if local.is_complex() else local).reshape(-1)
    stride = len(flat) // _SAMPLE_SIZE
    # An odd stride is never 0, and does not stay in one column of a matrix of even width.
    if stride % 2 == 0:
        stride += 1
    sample = flat[::stride].cpu()
    if not flat.is_floating_point():
        hashed = flat if len(flat) <= _MAX_HASHED_ELEMENTS else sample
        bits = zlib.crc32(hashed.cpu().numpy().tobytes())
        text = ", ".join(map(str, flat[:_MAX_SHOWN_ELEMENTS].tolist()))
        if len(flat) > _MAX_SHOWN_ELEMENTS:
            text += ", ..."
        return ValueSummary(f"[{text}]" if shape else text, (shape, bits))
    norm = float(torch.linalg.vector_norm(flat[:_MAX_NORM_ELEMENTS].float()))
    is_sampled_whole = len(flat) <= _SAMPLE_SIZE
    numbers = np.nan_to_num(np.append(sample.double().numpy(), 0.0 if is_sampled_whole else norm))
    if len(flat) == 1:
        return ValueSummary(f"{numbers[0]:.7g}", "float", numbers[:1])
    return ValueSummary(f"a tensor of norm {norm:.7g}", shape, numbers)


def iter_script_variables() -> Iterator[tuple[str, Any]]:
    """Yield the local variables of the script's running functions, and its globals."""
    frames = []
    frame = sys._getframe()
    while frame.f_back and frame.f_globals.get("__name__") != "runpy":
        frame = frame.f_back
        if is_user_file(frame.f_code.co_filename):
            frames.append(frame)
    for frame in reversed(frames):
        yield from [*frame.f_locals.items()]
    for name, module in _list_user_modules(len(sys.modules)):
        prefix = "" if name == "__main__" else f"{name}."
        yield from [(prefix + key, value) for key, value in vars(module).items()]


@cache
def _list_user_modules(imported: int) -> list[tuple[str, ModuleType]]:
    """Return the imported modules that are the user's own code, with their names.

    `imported`, the number of all imported modules, only invalidates the cache after further
    imports.
    """
    return [
        (name, module)
        for name, module in [*sys.modules.items()]
        if type(module) is ModuleType and is_user_file(vars(module).get("__file__") or "<built-in>")
    ]


def _is_user_class(cls: type) -> bool:
    """Return True if the class is defined in the user's script rather than in a library."""
    file = getattr(sys.modules.get(cls.__module__), "__file__", None)
    return cls is SimpleNamespace or is_user_file(file or "<built-in>")


class ScriptStateCollector:
    """Collects every value that a training script's variables can reach, breadth first.

    Comparing two such snapshots shows which state a checkpoint failed to restore.

    Args:
        roots: The names and values of the script's variables.
        tracked: The objects that were given to `track`.

    Attributes:
        snapshot: The resulting snapshot.
        parameter_names: The names of the modules' parameters, by their `id`.
    """

    def __init__(self, roots: Iterable[tuple[str, Any]], tracked: Mapping[str, Any]) -> None:
        self.snapshot: StateSnapshot = {}
        self.parameter_names: dict[int, str] = {}
        self._tracked_ids = {id(obj) for obj in tracked.values()}
        modules = [obj for obj in tracked.values() if isinstance(obj, nn.Module)]
        self._tracked_ids |= {id(part) for obj in modules for part in obj.modules()}
        self._visited: dict[int, Any] = {}
        self._queue: deque[tuple[str, Any, str, OwnerKind, bool, int]] = deque()
        """The pending arguments of `_visit_object`: (path, obj, owner, kind, tracked, depth)."""
        named: dict[str, Any] = {}
        for name, obj in roots:
            _, _, unqualified = name.rpartition(".")
            if not unqualified.startswith("__"):
                # A prime tells apart two values of the same name: x and x'.
                while name in named and named[name] is not obj:
                    name += "'"
                named[name] = obj
        # A tracked object may have the name of a variable too.
        named_tracked = {}
        for name, obj in tracked.items():
            unique_name = f"{name}'" if name in named else name
            named_tracked[unique_name] = obj
        for batch in (named, named_tracked):
            self._queue.extend((n, obj, n, "variable", False, 0) for n, obj in batch.items())
            while self._queue:  # breadth first, so that an object gets its shortest name
                self._visit_object(*self._queue.popleft())

    def _visit_object(
        self, path: str, obj: Any, owner: str, kind: OwnerKind, tracked: bool, depth: int
    ) -> None:
        """Record `obj` if it is a number, string, tensor or RNG; otherwise queue what it contains.

        This is one step of the traversal of a script's variables; objects seen before are skipped.
        """
        if isinstance(obj, nn.Parameter) and kind != "object":
            # A parameter is recorded through its module or its optimizer instead.
            return
        is_generator = is_rng(obj)
        # An RNG is summarized below, once, however many variables refer to it.
        value = None if is_generator else summarize_value(obj)
        if value is None:
            if id(obj) in self._visited or depth > _MAX_DEPTH:
                return
            self._visited[id(obj)] = obj
            children = torch_compat.child_dict(obj) if isinstance(obj, nn.Module) else {}
            inner = children.get("module")  # the model inside a DDP wrapper
            ids = self._tracked_ids
            tracked |= id(obj) in ids or (inner is not None and id(inner) in ids)
            if not is_generator:
                for suffix, part, holder, role in self._iter_children(path, obj, owner, kind):
                    self._queue.append((path + suffix, part, holder, role, tracked, depth + 1))
                return
            value = summarize_value(obj)
            if kind == "variable":
                owner = path
                kind = "generator"
        is_text_inside_object = isinstance(obj, str) and kind != "variable"
        if value is not None and not is_text_inside_object:
            is_array = value.numbers is not None and len(value.numbers) > 1
            self.snapshot[path] = SnapshotEntry(value, owner, kind, tracked, is_array)

    def _iter_children(self, path: str, obj: Any, owner: str, kind: OwnerKind) -> Iterator[Child]:
        """Yield the items, attributes or `state_dict()` entries that an object holds.

        Each comes as (path suffix such as ".lr", value, name of the holding object, kind of that
        object).
        """
        if isinstance(obj, dict | list | tuple | deque | set):
            yield from ((key, item, owner, kind) for key, item in _iter_container_items(obj, kind))
            return
        if isinstance(obj, FunctionType | MethodType | partial):
            yield from (
                (suffix, part, owner, kind) for suffix, part in _iter_closure_variables(obj)
            )
            return
        if isinstance(obj, type) and _is_user_class(obj):
            for name, part in vars(obj).items():
                if not name.startswith("__"):
                    yield f".{name}", part, owner, kind
        is_ours = type(obj).__module__.startswith("hpctrain.")
        if isinstance(obj, type | ModuleType | logging.Logger) or is_ours:
            return
        attributes = dict(getattr(obj, "__dict__", {}))
        if isinstance(obj, DataLoader | Dataset | Sampler):
            kind = "data"
        elif isinstance(obj, nn.Module):
            yield from self._iter_module_state(path, obj)
            return
        elif isinstance(obj, torch.optim.Optimizer) and "param_groups" in attributes:
            yield from (
                (suffix, part, path, "object") for suffix, part in _iter_optimizer_state(obj)
            )
            owner = path
            kind = "attribute"
            attributes = {n: v for n, v in attributes.items() if n not in ("state", "param_groups")}
        elif hasattr(type(obj), "state_dict") and not isinstance(obj, torch.optim.Optimizer):
            with suppress(Exception):  # the script's own state_dict() can raise anything
                state = dict(obj.state_dict())
                yield from ((f".{name}", part, path, "object") for name, part in state.items())
                attributes = {n: v for n, v in attributes.items() if n not in state}
            owner = path
            kind = "attribute"
        if kind == "hook":
            attributes |= {name: getattr(obj, name, None) for name in getattr(obj, "__slots__", ())}
        for name, part in attributes.items():
            if kind == "hook" or _is_user_class(type(obj)) or name in _LIBRARY_ATTRIBUTES:
                yield f".{name}", part, owner, kind

    def _iter_module_state(self, path: str, module: nn.Module) -> Iterator[Child]:
        """Yield a module's parameters, buffers, hook states and mutable attributes, recursively."""
        for prefix, part in module.named_modules():
            if part is not module and id(part) in self._visited:
                continue
            self._visited[id(part)] = part
            at = f".{prefix}." if prefix else "."
            for name, parameter in torch_compat.parameter_dict(part).items():
                self.parameter_names.setdefault(id(parameter), path + at + name)
                yield at + name, parameter, path, "object"
            for name, buffer in torch_compat.buffer_dict(part).items():
                is_saved = name not in torch_compat.non_persistent_buffers(part)
                yield at + name, buffer, path, "object" if is_saved else "attribute"
            yield f"{at}training", part.training, path, "attribute"
            for number, (_, state) in enumerate(torch_compat.ddp_comm_hooks(part)):
                yield f"{at}hook_state[{number}]", state, path, "hook"
            for name, value in vars(part).items():
                is_relevant = _is_user_class(type(part)) or _is_module_hyperparameter(name, value)
                if name not in _MODULE_INTERNALS and is_relevant:
                    yield at + name, value, path, "attribute"


def _is_module_hyperparameter(name: str, value: Any) -> bool:
    """Return True for a public float attribute of an `nn.Module`, such as a dropout rate.

    Training loops may change these, so they are compared after a resume.
    """
    return isinstance(value, float) and not name.startswith("_")


def _iter_container_items(container: Any, kind: OwnerKind) -> Iterator[tuple[str, Any]]:
    yield ".__len__()", len(container)
    if isinstance(container, set):
        return
    pairs = container.items() if isinstance(container, dict) else enumerate(container)
    limit = _MAX_DATASET_ITEMS if kind == "data" else _MAX_CONTAINER_ITEMS
    for number, (key, part) in zip(range(limit), pairs, strict=False):
        label = key if isinstance(key, int | str) else number
        yield f"[{label!r}]", part


def _iter_closure_variables(function: Any) -> Iterator[tuple[str, Any]]:
    """Yield the values bound in a `partial`, or in a script function's closure and attributes."""
    if isinstance(function, partial):
        yield from ((".args", function.args), (".keywords", function.keywords))
    elif isinstance(function, FunctionType) and is_user_file(function.__code__.co_filename):
        cells = function.__closure__ or ()
        for name, cell in zip(function.__code__.co_freevars, cells, strict=True):
            with suppress(ValueError):  # it has no value yet
                yield f".{name}", cell.cell_contents
        yield from ((f".{name}", part) for name, part in vars(function).items())


def _iter_optimizer_state(optimizer: torch.optim.Optimizer) -> Iterator[tuple[str, Any]]:
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    for number, group in enumerate(optimizer.param_groups):
        settings = {name: value for name, value in group.items() if name != "params"}
        yield f".param_groups[{number}]", settings
    for number, parameter in enumerate(parameters):
        yield f".state[{number}]", optimizer.state.get(parameter, {})
