"""Checkpoint plain attributes of modules and callbacks that no `state_dict()` includes.

When a framework owns the loop, the script has no local variables, so counters, annealed values and
running sums live in attributes. Only those that training has changed are saved: settings belong to
the script.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from types import MethodType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils.data import Dataset

from hpctrain import torch_compat
from hpctrain.params import stateful_objects
from hpctrain.params.checksum import checksum_each_tensor

_SCALARS = (type(None), bool, int, float, str)
_CONTAINERS = (list, tuple, set, dict, OrderedDict, deque)
_MAX_ENTRIES = 10_000
_MAX_NESTING = 4
_MAX_BYTES = 16 << 20
"""The limit for a callback or a LightningModule, beyond one float32 copy of the model."""
_MAX_SUBMODULE_BYTES = 64 << 10
"""Larger tensors in a submodule's attributes are caches or activations."""
_MODULE_INTERNALS = frozenset(vars(nn.Module())) - {"training"}
_UNSAVABLE = float("inf")
_STATE_SUFFIX = ".state"
"""Suffix of the key under which the state of a stateful attribute, such as an RNG, is saved."""


@dataclass
class _WatchedObject:
    """A module or callback whose Python attributes are checkpointed if training changes them.

    It also holds the limits on what is saved: attributes to ignore, and a maximum size.
    """

    value: Any
    ignored: Collection[str]
    max_bytes: int
    """The limit on the size of its tensors and arrays. With 0, only public scalars are saved."""
    remedy: str | None
    stateful: Collection[str] = ()
    """Attributes that hold an object with a known state, such as a generator or an EMA model."""

    def read_attributes(self) -> dict[str, Any]:
        """Return the wrapped object's Python attributes and non-persistent buffers, by name.

        Ignored attributes are left out.
        """
        # Under DDP, Lightning assigns the module's own `forward` to it at every step.
        values = {
            name: value
            for name, value in vars(self.value).items()
            if not (isinstance(value, MethodType) and value.__self__ is self.value)
        }
        if isinstance(self.value, nn.Module):
            buffers = torch_compat.buffer_dict(self.value)
            transient = torch_compat.non_persistent_buffers(self.value)
            values |= {name: buffers[name] for name in transient if name in buffers}
        for name in values.keys() & self.stateful:
            if isinstance(values[name], nn.Module) or _is_stateful_object(values[name]):
                values[name + _STATE_SUFFIX] = stateful_objects.get_object_state(values.pop(name))
        if not self.max_bytes:
            values = {n: v for n, v in values.items() if type(v) in _SCALARS and n[0] != "_"}
        return {name: value for name, value in values.items() if name not in self.ignored}


class AttributeCheckpointer:
    """Checkpoints the attributes of modules and callbacks that training has changed.

    An object's attributes are saved all or none, so that a flag is never restored without the cache
    or the file handle that it stands for. Every method is local.

    Args:
        model: Its submodules are watched. The caller adds the model itself.
        warn: Takes a category and a text, like `ResumeWarnings.warn`.
    """

    def __init__(self, model: nn.Module, warn: Callable[[str, str], None]) -> None:
        self._model = model
        self._warn = warn
        self._watched: dict[str, _WatchedObject] = {}
        self._initial: dict[str, dict[str, tuple[Any, Any]]] = {}
        """Each attribute's initial fingerprint, and its value, kept so that its id is not reused.
        """
        for path, module in model.named_modules():
            if path and not _is_torchmetrics_metric(module):
                of_torch = type(module).__module__.startswith("torch.")
                limit = 0 if of_torch else _MAX_SUBMODULE_BYTES
                self._watch(f"model.{path}", _WatchedObject(module, _MODULE_INTERNALS, limit, None))

    def watch_object_attributes(
        self, name: str, value: Any, remedy: str | None, ignored: Collection[str] = ()
    ) -> None:
        """Snapshot an object's attributes, so that checkpoints include those that change later.

        Attributes that are objects from the same package, other than modules and datasets, are
        watched too.

        Args:
            name: Identifies the object in checkpoints and warnings.
            value: The object.
            remedy: What the warning advises if an attribute cannot be saved; None for no warning.
            ignored: Attributes that belong to the library.
        """
        watched = _WatchedObject(value, {*ignored, *_MODULE_INTERNALS}, _MAX_BYTES, remedy)
        attributes = watched.read_attributes()
        weights = self._model_data_pointers()
        watched.stateful = [
            key
            for key, item in attributes.items()
            if _is_stateful_object(item) or _is_separate_module(item, weights)
        ]
        self._watch(name, watched)
        package = _top_level_package(value)
        for attribute, member in watched.read_attributes().items():
            is_helper = _top_level_package(member) == package and hasattr(member, "__dict__")
            if is_helper and not isinstance(member, (nn.Module, Dataset)):
                self._watch(f"{name}.{attribute}", _WatchedObject(member, (), _MAX_BYTES, remedy))

    def watch_scalar_attributes(self, name: str, value: Any) -> None:
        """Snapshot an object's public numbers, flags and strings, to checkpoint their changes."""
        self._watch(name, _WatchedObject(value, (), 0, None))

    def state_dict(self) -> dict[str, Any]:
        """Return the attributes that training has changed, by object, for a checkpoint.

        The accumulated states of the model's torchmetrics metrics are included.
        """
        state = {}
        weights = self._model_data_pointers()
        n_weights = sum(t.numel() for t in self._model_tensors() if not is_lazy(t))
        for name, watched in self._watched.items():
            initial = self._initial[name]
            changed = {}
            for attribute, value in watched.read_attributes().items():
                if attribute in initial:
                    initial_checksum, _ = initial[attribute]
                    if self._attribute_checksum(value, watched, weights) == initial_checksum:
                        continue
                changed[attribute] = value
            sizes = {key: _serialized_size(value, weights) for key, value in changed.items()}
            max_bytes = watched.max_bytes
            if max_bytes == _MAX_BYTES:
                max_bytes += n_weights * torch.float32.itemsize
            if sum(sizes.values()) > max_bytes:
                if watched.remedy:
                    self._warn("state", _format_unsaved_attr_warning(name, sizes, watched.remedy))
                # The train or eval mode depends on no other attribute, so it is still saved.
                changed = {key: value for key, value in changed.items() if key == "training"}
            if changed:
                state[name] = changed
        for name, metric in self._torchmetrics_modules():
            keys = (*metric._defaults, "_update_count")
            state[name] = {key: getattr(metric, key) for key in keys}
        return {
            name: {key: (value, _is_on_gpu(value)) for key, value in values.items()}
            for name, values in state.items()
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a checkpoint's attribute values on the modules and callbacks that exist now."""
        metrics = dict(self._torchmetrics_modules())
        objects = {name: watched.value for name, watched in self._watched.items()} | metrics
        device = next(self._model.parameters()).device
        for name in state.keys() & objects.keys():
            for attribute, (value, on_gpu) in state[name].items():
                moved = _move_to_device(value, device if on_gpu else "cpu")
                _restore_attribute(objects[name], attribute, moved)
                # Count the attribute as changed, so that later checkpoints save it too.
                self._initial.get(name, {}).pop(attribute, None)
        for metric in metrics.values():
            metric._computed = None  # drops the cached result

    def _watch(self, name: str, watched: _WatchedObject) -> None:
        """Record a checksum of each of an object's attributes, to detect later changes to them."""
        # `_attribute_checksum` needs the addresses only for objects with the full size limit.
        weights = self._model_data_pointers() if watched.max_bytes == _MAX_BYTES else set()
        self._watched[name] = watched
        self._initial[name] = {
            attribute: (self._attribute_checksum(value, watched, weights), value)
            for attribute, value in watched.read_attributes().items()
        }

    def _torchmetrics_modules(self) -> Iterator[tuple[str, Any]]:
        modules = self._model.named_modules()
        return ((f"model.{path}", m) for path, m in modules if _is_torchmetrics_metric(m))

    def _model_tensors(self) -> tuple[Tensor, ...]:
        return (*self._model.parameters(), *self._model.buffers())

    def _model_data_pointers(self) -> set[int]:
        """Return the `data_ptr()` of the model's parameters and persistent buffers.

        They are saved with the model, so attributes that alias them are not saved again.
        """
        tensors = self._model_tensors()
        transient = {
            id(torch_compat.buffer_dict(module).get(name))
            for module in self._model.modules()
            for name in torch_compat.non_persistent_buffers(module)
        }
        saved = (t for t in tensors if _is_dense_tensor(t) and id(t) not in transient)
        return {t.data_ptr() for t in saved} - {0}  # an empty tensor has the address 0

    def _attribute_checksum(
        self, value: Any, watched: _WatchedObject, weights: set[int], depth: int = 0
    ) -> Any:
        """Return a checksum-like key of an attribute's value, to detect changes during training.

        The key changes when the value is replaced or modified in place.
        """
        if type(value) in _SCALARS or isinstance(value, np.generic):
            return repr(value)
        if isinstance(value, _CONTAINERS):
            if len(value) > _MAX_ENTRIES or depth > _MAX_NESTING:
                return id(value), len(value)
            entries = [*value, *value.values()] if isinstance(value, dict) else value
            return [self._attribute_checksum(item, watched, weights, depth + 1) for item in entries]
        if isinstance(value, np.ndarray) and value.nbytes <= watched.max_bytes:
            return hash(value.tobytes())
        if watched.max_bytes < _MAX_BYTES:  # a submodule, or an object watched for its scalars
            is_small = _is_dense_tensor(value) and value.nbytes <= watched.max_bytes
            is_state = is_small and not isinstance(value, nn.Parameter)
            return checksum_each_tensor([value]) if is_state else id(value)
        tensors = value.parameters() if isinstance(value, nn.Module) else [value]
        unsaved = [t for t in tensors if _is_dense_tensor(t) and t.data_ptr() not in weights]
        checksums = checksum_each_tensor(unsaved)
        if unsaved and _is_dense_tensor(value):
            return checksums  # replacing a tensor by an equal one is no change
        return id(value), checksums


def _format_unsaved_attr_warning(name: str, sizes: dict[str, float], remedy: str) -> str:
    largest = max(sizes, key=sizes.__getitem__)
    return (
        f"training changes {', '.join(sorted(sizes))} of {name}, which a resumed run loses: "
        f"{largest} is too large or not made of numbers and tensors. If they matter, {remedy}"
    )


def _serialized_size(value: Any, weights: set[int], depth: int = 0) -> float:
    """Return the bytes of a value's tensors and arrays; infinity if it cannot be saved."""
    if type(value) in _SCALARS:
        return 0
    if isinstance(value, (np.ndarray, np.generic)):
        is_numeric = value.dtype.kind in "biuf"  # bool, int, unsigned or float
        return value.nbytes if is_numeric else _UNSAVABLE
    if _is_dense_tensor(value):
        is_weight = value.data_ptr() in weights or (value.requires_grad and value.is_leaf)
        return _UNSAVABLE if is_weight else int(value.nbytes)
    # An attribute that is a dictionary is restored in place, and so may be of a subclass.
    is_plain = type(value) in _CONTAINERS or (not depth and isinstance(value, dict))
    if not is_plain or len(value) > _MAX_ENTRIES or depth > _MAX_NESTING:
        return _UNSAVABLE
    entries = [*value, *value.values()] if isinstance(value, dict) else value
    return sum(_serialized_size(entry, weights, depth + 1) for entry in entries)


def _restore_attribute(obj: Any, attribute: str, value: Any) -> None:
    """Set an object's attribute to its value from a checkpoint.

    Containers are refilled in place, since they may be shared or of a subclass.
    """
    name = attribute.removesuffix(_STATE_SUFFIX)
    current: Any = getattr(obj, name, None)
    if attribute.endswith(_STATE_SUFFIX):
        setattr(obj, name, stateful_objects.restore_object_state(current, value))
    elif isinstance(value, dict) and isinstance(current, dict):
        current.clear()
        for key, entry in value.items():
            current[key] = entry
    elif isinstance(value, (list, deque)) and type(current) is type(value):
        current.clear()
        current.extend(value)
    else:
        setattr(obj, attribute, value)


def _move_to_device(value: Any, device: torch.device | str) -> Any:
    """Move the tensors of a deserialized value, whose containers keep their types and bounds."""
    if isinstance(value, Tensor):
        return value.to(device)
    if isinstance(value, dict):
        return type(value)({key: _move_to_device(entry, device) for key, entry in value.items()})
    if isinstance(value, deque):
        return deque((_move_to_device(entry, device) for entry in value), value.maxlen)
    if type(value) in (list, tuple):
        return type(value)(_move_to_device(entry, device) for entry in value)
    return value


def _is_on_gpu(value: Any) -> bool:
    if isinstance(value, _CONTAINERS):
        return any(map(_is_on_gpu, value.values() if isinstance(value, dict) else value))
    return isinstance(value, Tensor) and not value.is_cpu


def _is_dense_tensor(value: Any) -> bool:
    if type(value) not in (Tensor, nn.Parameter) or is_lazy(value):
        return False
    return value.layout == torch.strided and not (value.is_quantized or value.is_meta)


def _is_stateful_object(value: Any) -> bool:
    """Return True for a non-framework object with restorable state, such as an RNG."""
    is_excluded = stateful_objects.is_excluded_from_checkpoint
    if isinstance(value, (nn.Module, Iterable)) or is_excluded(value):
        return False
    is_of_library = _top_level_package(value) in ("lightning", "pytorch_lightning", "transformers")
    return not is_of_library and stateful_objects.get_object_state(value) is not None


def _is_separate_module(value: Any, weights: set[int]) -> bool:
    """Return True for a module with parameters of its own, such as a copy of the model."""
    if not isinstance(value, nn.Module) or _is_torchmetrics_metric(value):
        return False
    parameters = list(value.parameters())
    are_own = (_is_dense_tensor(p) and p.data_ptr() not in weights for p in parameters)
    return bool(parameters) and all(are_own)


def _is_torchmetrics_metric(module: nn.Module) -> bool:
    return hasattr(module, "_defaults") and hasattr(module, "_update_count")


def _top_level_package(value: Any) -> str:
    return type(value).__module__.partition(".")[0]
