"""Converts nested Python values, such as a `state_dict()`, to JSON text and tensors, and back.

Nothing is pickled: reading runs no code, so that a checkpoint from another job is safe to open. An
object is therefore never created from a checkpoint. Its state is restored into the object that the
resumed script has at the same place.
"""

from __future__ import annotations

import io
import json
import re
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path, PurePath
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from hpctrain import torch_compat
from hpctrain.errors import UsageError
from hpctrain.params.dtensor import is_dtensor, local_shard
from hpctrain.redaction import find_given_secrets, insert_secrets, split_off_secrets

_JSON_SCALARS = (type(None), bool, int, float, str)
_SEQUENCES: dict[str, type] = {"list": list, "tuple": tuple, "set": set, "deque": deque}
_MAPPINGS: dict[str, type] = {"Counter": Counter, "OrderedDict": OrderedDict, "dict": dict}
_REAL_KINDS = "biuf"
"""NumPy's kinds of dtype for booleans, signed and unsigned integers, and floats."""
# Checkpoints store these tags, so their values must stay.
_DTENSOR_TAG = "spread"
_BOUNDED_DEQUE_TAG = "bounded"
_Create = Callable[[str, Any], Any]


def serialize(
    value: Any,
    label: str,
    *,
    keep_dtensors: bool = False,
    objects: bool = False,
    skipped: list[UsageError] | None = None,
) -> tuple[str, list[Tensor]]:
    """Split a nested value into JSON text and the list of tensors that the text refers to.

    The tensors are not copied.

    Args:
        value: None, booleans, numbers, strings, bytes, tensors, NumPy values, and lists, tuples,
            sets and dictionaries of these.
        label: Names the value in error messages.
        keep_dtensors: Return DTensors as they are; otherwise each is replaced by its local shard.
        objects: Also accept the objects that `get_object_state` supports. Functions, optimizers and
            process groups are then skipped, and keep their current value on restore. A secret from
            the arguments or the environment is stored by its name, and taken from there again.
        skipped: If given, collects the errors for unsupported values, which are skipped likewise.

    Raises:
        UsageError: The value contains something else; the message says where.
    """
    packer = _JsonStateEncoder(objects, skipped)
    text = json.dumps(packer.encode(value, label))
    if keep_dtensors:
        return text, packer.tensors
    return text, [local_shard(tensor) for tensor in packer.tensors]


def deserialize(
    text: str, tensors: list[Tensor], current: Any = None, create: _Create | None = None
) -> Any:
    """Rebuild a nested value from the JSON text and the tensors of `serialize`.

    Args:
        text: The JSON text.
        tensors: The tensors that it refers to.
        current: The value as it is now, which supplies the objects and functions.
        create: Takes the class name and the state of an object that `current` lacks, and returns
            an object to load the state into; None leaves the place as it is.

    Raises:
        ValueError: `current` has no object where one was stored, and `create` is not given.
    """
    deferred: list[_SavedObjectPlaceholder] = []

    def decode(packed: dict[str, Any]) -> Any:
        """Convert {type: content}, whose content has been converted already."""
        ((kind, content),) = packed.items()
        if kind == "secret":
            if (whole := insert_secrets(content)) is not None or current is None:
                return whole
            kind = "skipped"  # the script gets it in another way now
        if kind in ("object", "skipped"):
            deferred.append(_SavedObjectPlaceholder(kind, content))
            return deferred[-1]
        if kind == "tensor":
            return tensors[content]
        if kind == _DTENSOR_TAG:
            index, _full_shape = content
            return tensors[index]
        if kind == "complex":
            return torch.view_as_complex(tensors[content])
        if kind == "array":
            return tensors[content].numpy()
        if kind == "scalar":
            dtype, number = content
            return np.dtype(dtype).type(number)
        if kind == "bytes":
            return bytes.fromhex(content)
        if kind == "path":
            return Path(content) if isinstance(content, str) else content  # or a lost secret
        if kind == "BytesIO":
            return io.BytesIO(bytes.fromhex(content))
        if kind == "sparse":
            *parts, is_coalesced = content
            return torch.sparse_coo_tensor(*parts, is_coalesced=is_coalesced, check_invariants=True)
        if kind == "Size":
            return torch.Size(content)
        if kind == _BOUNDED_DEQUE_TAG:
            entries, maxlen = content
            return deque(entries, maxlen)
        return _SEQUENCES[kind](content) if kind in _SEQUENCES else _MAPPINGS[kind](dict(content))

    value = json.loads(text, object_hook=decode)
    return _restore_objects(value, current, create) if deferred and current is not None else value


def list_serialized_objects(text: str) -> list[str]:
    """Return the class names of the Python objects, such as RNGs, in the text of a saved state.

    They are not pickled, so `deserialize` can only restore them into existing objects (`current`).
    """
    return re.findall(r'{"object": {"list": \["(\w+)', text)  # quotes inside strings are escaped


def serialized_dtensor_shapes(text: str) -> dict[int, tuple[int, ...]]:
    """Return the unsharded shape of each `DTensor` in the JSON text of a saved state.

    The keys are positions in the list of tensors that was saved with the text.
    """
    shapes: dict[int, tuple[int, ...]] = {}

    def collect(packed: dict[str, Any]) -> dict[str, Any]:
        if packed.keys() == {_DTENSOR_TAG}:
            index, shape = packed[_DTENSOR_TAG]
            shapes[index] = tuple(shape)
        return packed

    json.loads(text, object_hook=collect)
    return shapes


@dataclass(eq=False)
class _SavedObjectPlaceholder:
    """Stands in for a custom Python object while a checkpoint is being deserialized.

    It holds the object's saved state until that is loaded into the existing object.
    """

    kind: str
    content: Any


def _restore_objects(value: Any, current: Any, create: _Create | None) -> Any:
    """Load the saved states of custom Python objects into the objects that the script has now.

    `value` is a deserialized nested value with a placeholder for each object. Each is replaced by
    the object at the same position in `current`, with its state restored.
    """
    if isinstance(value, _SavedObjectPlaceholder):
        if value.kind == "skipped":
            return current
        from hpctrain.params import stateful_objects

        name, state = value.content
        if create and stateful_objects.get_object_state(current) is None:
            if (created := create(name, state)) is None:
                return current
            current = created
        if (live_state := stateful_objects.get_object_state(current)) is None:
            raise ValueError(
                f"the checkpoint holds the state of a {name}, where the script has a "
                f"{type(current).__name__}. Create that object before hpctrain restores it"
            )
        state = _restore_objects(state, live_state, create)
        return stateful_objects.restore_object_state(current, state)
    if isinstance(value, dict):
        known = current if isinstance(current, Mapping) else {}
        for key, entry in value.items():
            value[key] = _restore_objects(entry, known.get(key), create)
    elif type(value) in (list, tuple):
        # The current sequence may be shorter than the saved one, or missing.
        current_entries = current if isinstance(current, (list, tuple)) else ()
        current_by_index = dict(enumerate(current_entries))
        restored = [
            _restore_objects(entry, current_by_index.get(i), create)
            for i, entry in enumerate(value)
        ]
        return type(value)(restored)
    return value


@dataclass
class _JsonStateEncoder:
    """Encodes a nested value as JSON, with non-scalars as {type: content}, and collects tensors."""

    objects: bool
    skipped: list[UsageError] | None
    tensors: list[Tensor] = field(default_factory=list)
    _enclosing: set[int] = field(default_factory=set)
    """The ids of the objects that are being encoded, so that a reference cycle is skipped."""

    def __post_init__(self) -> None:
        self._hides_secrets = self.objects and bool(find_given_secrets())

    def encode(self, value: Any, label: str) -> Any:
        """Convert a nested value to JSON-compatible data, for a checkpoint without pickle.

        Each tensor is appended to `tensors` and replaced by its index there.
        """
        if type(value) is str and self._hides_secrets:
            pieces = split_off_secrets(value, key=label.rpartition("[")[2])
            return {"secret": pieces} if len(pieces) > 1 else value
        if type(value) in _JSON_SCALARS:
            return value
        if isinstance(value, Tensor) and value.layout == torch.strided and not value.is_quantized:
            return self._encode_tensor(value.detach())
        # A sparse tensor is saved without coalescing, which would round the sums of its values.
        if isinstance(value, Tensor) and value.is_sparse:
            indices, values = torch_compat.sparse_indices_and_values(value)
            parts = [indices, values, value.shape, value.is_coalesced()]
            return {"sparse": self.encode(parts, label)}
        if isinstance(value, np.ndarray) and value.dtype.kind in _REAL_KINDS:
            array = np.require(value, requirements=["C_CONTIGUOUS", "WRITEABLE"])
            self.tensors.append(torch.from_numpy(array))
            return {"array": len(self.tensors) - 1}
        if isinstance(value, np.generic) and value.dtype.kind in _REAL_KINDS:
            return {"scalar": [str(value.dtype), value.item()]}
        if isinstance(value, bytes):
            return {"bytes": value.hex()}
        if isinstance(value, PurePath) and self.objects:
            return {"path": self.encode(str(value), label)}
        if isinstance(value, io.BytesIO):
            return {"BytesIO": value.getvalue().hex()}
        if isinstance(value, torch.Size):
            return {"Size": list(value)}
        if isinstance(value, deque) and value.maxlen is not None:
            return {_BOUNDED_DEQUE_TAG: [self.encode(list(value), label), value.maxlen]}
        for name, kind in _SEQUENCES.items():
            if type(value) is kind:
                entries: list[Any] = list(cast("Iterable[Any]", value))
                are_scalars = all(type(entry) in _JSON_SCALARS for entry in entries)
                if are_scalars and not self._may_hold_secret(entries):
                    return {name: entries}
                return {name: [self.encode(e, f"{label}[{at}]") for at, e in enumerate(entries)]}
        if isinstance(value, Mapping):
            name = next((n for n, kind in _MAPPINGS.items() if isinstance(value, kind)), "dict")
            items = [
                [self.encode(key, f"a key of {label}"), self.encode(part, f"{label}[{key!r}]")]
                for key, part in value.items()
            ]
            return {name: items}
        return self._encode_object(value, label)

    def _may_hold_secret(self, scalars: list[Any]) -> bool:
        """Search a list at once, since it may have a million file names."""
        if not self._hides_secrets:
            return False
        text = "\n".join(entry for entry in scalars if type(entry) is str)
        return any(secret in text for secret in find_given_secrets().values())

    def _encode_tensor(self, value: Tensor) -> dict[str, Any]:
        if is_dtensor(value):
            self.tensors.append(value)
            return {_DTENSOR_TAG: [len(self.tensors) - 1, list(value.shape)]}
        is_complex = value.is_complex()
        self.tensors.append(torch.view_as_real(value.resolve_conj()) if is_complex else value)
        return {"complex" if is_complex else "tensor": len(self.tensors) - 1}

    def _encode_object(self, value: Any, label: str) -> dict[str, Any]:
        """Convert a custom Python object, such as an RNG, to JSON-compatible data via its state.

        References such as functions are skipped. An unsupported object raises `UsageError`, or is
        skipped too if errors are being collected.
        """
        if self.objects:
            from hpctrain.params import stateful_objects

            if stateful_objects.is_excluded_from_checkpoint(value) or id(value) in self._enclosing:
                return {"skipped": None}
            if (state := stateful_objects.get_object_state(value)) is not None:
                self._enclosing.add(id(value))
                content = [type(value).__name__, self.encode(state, label)]
                self._enclosing.remove(id(value))
                # The pair [class name, state] is tagged like any other encoded list.
                return {"object": {"list": content}}
        error = UsageError(
            f"{label} is a {type(value).__module__}.{type(value).__qualname__}; only numbers, "
            "text, tensors, and lists and dictionaries of these are supported. Let state_dict() "
            "give its tensors and numbers instead, and let load_state_dict() rebuild it from them"
        )
        if self.skipped is None:
            raise error
        self.skipped.append(error)
        return {"skipped": None}
