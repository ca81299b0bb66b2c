"""Adapters that turn each object given to `track` into a checkpoint component."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from hpctrain.custom_loop.core.collectives import load_received_state_dict
from hpctrain.errors import UsageError
from hpctrain.migrations.scripts import is_packed_module
from hpctrain.params import state_serialization, stateful_objects
from hpctrain.params.dtensor import dtensor_like, is_dtensor, shard_for_checkpoint
from hpctrain.params.module_state import UNSAVED_KEY, get_module_state, load_module_state
from hpctrain.params.state_serialization import deserialize, serialize, serialized_dtensor_shapes
from hpctrain.state import CONTENT, Placed, State


class DictAsStateful:
    """Wraps a plain dictionary in `state_dict()` and `load_state_dict()`, to checkpoint it."""

    def __init__(self, entries: dict[Any, Any]) -> None:
        self._entries = entries

    def state_dict(self) -> dict[Any, Any]:
        """Return the wrapped dictionary itself, without a copy."""
        return self._entries

    def load_state_dict(self, state: dict[Any, Any]) -> None:
        """Replace the wrapped dictionary's contents in place with the saved ones."""
        self._entries.clear()
        self._entries.update(state)


class AttributesAsStateful:
    """Wraps an object that has no `state_dict()`, so that it can be checkpointed.

    The object is a random generator, a dataclass or the state of a DDP communication hook.
    """

    def __init__(self, value: Any) -> None:
        self.value = value

    def state_dict(self) -> Any:
        """Return the object's state if its type is known (such as an RNG), else its attributes."""
        state = stateful_objects.get_object_state(self.value)
        return stateful_objects.instance_attributes(self.value) if state is None else state

    def load_state_dict(self, state: Any) -> None:
        """Restore the wrapped object in place from its saved state."""
        stateful_objects.restore_object_state(self.value, state)


class StateDictCheckpointer:
    """Checkpoints any object with `state_dict()` and `load_state_dict()`.

    Every method is local, but reading a checkpoint's tensors in `load_state` may be collective.

    Args:
        name: The keyword under which the script gave it to `track`.
        obj: The object.
        sharded: The sharded parameters; an optimizer's state for them is sharded in the same way.
        gpu: The model's GPU, to which tensors that were saved from a GPU are restored.
    """

    def __init__(
        self, name: str, obj: Any, sharded: Sequence[Tensor] = (), gpu: torch.device | None = None
    ) -> None:
        self.name = name
        self.obj = obj
        self._gpu = gpu
        self._sharded_by_shape = {tuple(parameter.shape): parameter for parameter in sharded}
        self._restore_in_place = False
        """True if a restore may overwrite the tensors that the object currently holds."""
        self._n_initial_objects: int | None = None
        """The number of nested objects in its state when `track` was called."""
        self.models: Sequence[nn.Module] = ()
        """The script's models, of which the object may come to hold copies."""
        self.unrestored: list[str] = []
        """The class names of the nested objects that the last restore could not create."""

    def state(self) -> State:
        """Serialize the object's `state_dict()` into a JSON string and a list of tensors."""
        label = f"{self.name}.state_dict()"
        # Only `track` refuses a value. One that appears later must not cost a checkpoint.
        skipped: list[UsageError] | None = None if self._n_initial_objects is None else []
        text, tensors = serialize(
            self.state_dict(), label, keep_dtensors=True, objects=True, skipped=skipped
        )
        placed = [shard_for_checkpoint(t) if is_dtensor(t) else Placed(t) for t in tensors]
        state = State({str(index): entry for index, entry in enumerate(placed)}, {CONTENT: text})
        if on_gpu := [str(index) for index, tensor in enumerate(tensors) if tensor.is_cuda]:
            state.counters["on_gpu"] = " ".join(on_gpu)
        copyable = {type(part).__name__ for model in self.models for part in model.modules()}
        names = state_serialization.list_serialized_objects(text)
        objects = sum(name not in copyable for name in names)
        if self._n_initial_objects is None:
            self._n_initial_objects = objects
        if objects > self._n_initial_objects:
            state.counters[UNSAVED_KEY] = (
                "it holds an object that did not exist when track was called, and a resume cannot "
                "create it. Create it before, or keep its state_dict() in its place"
            )
        if skipped:
            state.counters[UNSAVED_KEY] = str(skipped[0])
        return state

    def state_dict(self) -> Any:
        """Return the wrapped object's `state_dict()`."""
        return self.obj.state_dict()

    def load_state_dict(self, state: Any) -> None:
        """Load a `state_dict()` into the wrapped object."""
        load_received_state_dict(self.obj, state)

    def local_shards_to_load(self, stored: State) -> State:
        """Return the DTensor shards that this rank must read from a checkpoint for this object.

        They are derived from the shapes that the checkpoint stores. The object itself may have no
        tensors yet, like an optimizer before its first step.
        """
        shapes = serialized_dtensor_shapes(str(stored.counters[CONTENT])).items()
        return State({str(i): shard_for_checkpoint(self._sharded_by_shape[s]) for i, s in shapes})

    def load_state(self, state: State) -> None:
        """Restore the object from a checkpoint, moving one tensor at a time to its device."""
        current = self.state_dict()
        text = str(state.counters[CONTENT])
        _, live = serialize(current, self.name, objects=True, skipped=[])
        count = sum(name.isdigit() for name in state.tensors)
        shapes = serialized_dtensor_shapes(text)
        on_gpu = str(state.counters.get("on_gpu", "")).split()
        tensors: list[Tensor] = []
        for index in range(count):
            stored = state.tensors[str(index)]
            old = live[index] if len(live) == count else None
            sharded = self._sharded_by_shape[shapes[index]] if index in shapes else None
            counterpart = old if sharded is None else sharded
            device: Any = "cpu"
            if counterpart is not None and not counterpart.is_cpu:
                device = counterpart.device
            elif self._gpu is not None and str(index) in on_gpu:
                device = self._gpu
            target = old if self._restore_in_place else None
            tensor = _copy_checkpoint_tensor(stored, device, target)
            tensors.append(tensor if sharded is None else dtensor_like(sharded, tensor))
        self.unrestored = []
        create = self._copy_model if self.models else None
        self.load_state_dict(deserialize(text, tensors, current, create))

    def _copy_model(self, name: str, state: Any) -> nn.Module | None:
        """Return a copy of the model that a saved state belongs to, or None if there is none."""

        def fits(module: nn.Module) -> bool:
            return type(module).__name__ == name and _shapes(module.state_dict()) == _shapes(state)

        try:
            return stateful_objects.copy_model(self.models, fits)
        except ValueError:
            self.unrestored.append(name)
            return None


class ModuleCheckpointer(StateDictCheckpointer):
    """Checkpoints an `nn.Module` other than the trained model, such as an EMA copy.

    It uses the same format as for the model.
    """

    def state(self) -> State:
        return get_module_state(self.obj)

    def local_shards_to_load(self, stored: State) -> State:
        return super().local_shards_to_load(stored) if is_packed_module(stored) else self.state()

    def load_state(self, state: State) -> None:
        if is_packed_module(state):
            super().load_state(state)
        else:
            load_module_state(self.obj, state)


def _shapes(state: dict[str, Any]) -> dict[str, object]:
    return {key: getattr(value, "shape", None) for key, value in state.items()}


def _copy_checkpoint_tensor(stored: Placed, device: Any, old: Tensor | None) -> Tensor:
    """Return a tensor from a checkpoint on `device`, in memory that the caller may keep.

    The values are copied into the existing tensor `old` if its dtype and shape match.
    """
    values = stored.tensor
    if old is not None and old.dtype == values.dtype:
        values = values.view(old.shape) if stored.pieces else values  # a shard is stored flat
        if old.shape == values.shape:
            return old.copy_(values)
    return values.to(device, copy=not stored.is_read_anew)
