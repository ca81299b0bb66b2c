"""Undoes what a trial pass changes in a model: its attributes, tensors and random generators."""

from __future__ import annotations

import sys
import sysconfig
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hpctrain.data.generators import is_rng
from hpctrain.data.shared_rng import GLOBAL_RNGS
from hpctrain.params import stateful_objects

_MAX_COPIED_BYTES = 256 << 20
"""Buffers are always copied, and other tensors up to this total, so that large weights are not."""
_MAX_SEARCHED_ITEMS = 1000
"""A longer list or dictionary is taken for a table, whose items do not change."""
_LIBRARY_FOLDERS = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))


class SnapshotError(Exception):
    """The state of a model could not be saved or restored."""


@contextmanager
def preserve_generators() -> Iterator[None]:
    """Restore the global generators of Python, NumPy and torch after the block."""
    state = GLOBAL_RNGS.state()
    gpus = [torch.cuda.current_device()] if torch.cuda.is_initialized() else []
    gpu_states = [torch.cuda.get_rng_state(gpu) for gpu in gpus]
    try:
        yield
    finally:
        GLOBAL_RNGS.load_state(state)
        for gpu, gpu_state in zip(gpus, gpu_states, strict=True):
            torch.cuda.set_rng_state(gpu_state, gpu)


@contextmanager
def preserve_module(module: nn.Module) -> Iterator[Callable[[], list[bytes]]]:
    """Restore the generators, and everything that a module holds, after the block. Local.

    Yields:
        A function that returns the present states of the module's own generators.

    Raises:
        SnapshotError: The block has not run, or all but a part of the state was restored.
    """
    try:
        snapshot = _Snapshot(module)
    except Exception as error:
        raise SnapshotError(f"the model's state could not be saved: {error!r}") from error
    try:
        with preserve_generators():
            yield lambda: [stateful_objects.rng_state_bytes(rng) for rng in snapshot.generators]
    finally:
        failure = None
        for restore in snapshot.restorers:
            try:
                restore()
            except Exception as error:
                failure = error
        if failure:
            raise SnapshotError(f"the model's state could not be restored: {failure!r}")


class _Snapshot:
    """The state of a module, of the containers in its attributes, and of its helper objects."""

    def __init__(self, module: nn.Module) -> None:
        self.restorers: list[Callable[[], object]] = []
        self.generators: list[object] = []
        self._seen: dict[int, object] = {}
        """The visited objects, which are kept so that no other one gets their id."""
        self._buffers = {id(buffer) for buffer in module.buffers()}
        self._copied_bytes = 0
        self._package = type(module).__module__.partition(".")[0]
        # Linked objects can be nested more deeply than Python's calls.
        self._pending: deque[object] = deque([module])
        while self._pending:
            self._add(self._pending.popleft())
        for value in list(
            getattr(sys.modules.get(type(module).__module__), "__dict__", {}).values()
        ):
            self._add_generator(value)

    def _add(self, value: Any) -> None:
        if id(value) in self._seen:
            return
        self._seen[id(value)] = value
        if isinstance(value, Tensor):
            self._add_tensor(value)
        elif isinstance(value, np.ndarray):
            if value.flags.writeable and self._may_copy(value.nbytes):
                self.restorers.append(partial(np.copyto, value, value.copy()))
        elif isinstance(value, dict | list | set | deque | tuple):
            items = list(value.items() if isinstance(value, dict) else value)
            if not isinstance(value, tuple):
                self.restorers.append(partial(_restore_items, value, items))
            if len(items) <= _MAX_SEARCHED_ITEMS:
                self._pending += items  # a dictionary's are pairs of a key and a value
        elif isinstance(value, nn.Module | SimpleNamespace | Optimizer) or self._is_users(value):
            self._pending.append(vars(value))
        else:
            self._add_generator(value)
        if isinstance(value, nn.Module):  # a long list of layers is not searched above
            self._pending += (*value.children(), *value.buffers(recurse=False))

    def _add_tensor(self, tensor: Tensor) -> None:
        is_supported = tensor.layout == torch.strided or tensor.is_nested
        if not is_supported or tensor.is_meta or nn.parameter.is_lazy(tensor):
            return
        n_bytes = tensor.numel() * tensor.element_size()
        is_copied = id(tensor) in self._buffers or self._may_copy(n_bytes)
        values = tensor.detach().clone() if is_copied else None
        if not (tensor.is_quantized or tensor.is_nested):
            self.restorers.append(partial(_restore_tensor, tensor, tensor.data, values))
        elif values is not None:  # such tensors cannot be compared
            self.restorers.append(partial(tensor.detach().copy_, values))

    def _add_generator(self, value: Any) -> None:
        if is_rng(value):
            self.generators.append(value)
            state = stateful_objects.get_object_state(value)
            self.restorers.append(partial(stateful_objects.restore_object_state, value, state))

    def _may_copy(self, n_bytes: int) -> bool:
        fits = self._copied_bytes + n_bytes <= _MAX_COPIED_BYTES
        self._copied_bytes += n_bytes if fits else 0
        return fits

    def _is_users(self, value: Any) -> bool:
        """Return True for an object of the user's classes. A library's may serve other threads."""
        name = type(value).__module__
        package = name.partition(".")[0]
        if not hasattr(value, "__dict__") or package in ("hpctrain", "torch"):
            return False
        file = getattr(sys.modules.get(name), "__file__", None)
        return package == self._package or bool(file and not file.startswith(_LIBRARY_FOLDERS))


def _restore_items(container: Any, items: list[Any]) -> None:
    """Give a container its earlier items. One that has not changed may refuse to be written."""
    if isinstance(container, dict):
        saved = dict(items)
        for key in container.keys() - saved.keys():
            del container[key]
        for key, value in items:
            if key not in container or container[key] is not value:
                container[key] = value
    elif list(map(id, container)) != list(map(id, items)):
        container.clear()
        (container.update if isinstance(container, set) else container.extend)(items)


def _restore_tensor(tensor: Tensor, memory: Tensor, values: Tensor | None) -> None:
    if (tensor.data_ptr(), tensor.shape) != (memory.data_ptr(), memory.shape):
        tensor.data = memory
    # Write back only changed values, because a tensor made by `expand` cannot be written.
    if values is not None and not (memory.eq(values) | memory.isnan() & values.isnan()).all():
        memory.copy_(values)
