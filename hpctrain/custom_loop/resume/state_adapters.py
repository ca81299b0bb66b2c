"""The objects that a script gives to `track`, each as one part of a checkpoint."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from hpctrain.custom_loop.collectives import give_state
from hpctrain.models import stateful_objects
from hpctrain.models.dtensor import is_spread, part_of, spread_like
from hpctrain.models.module_state import UNSAVED, load_module_state, module_state
from hpctrain.models.state_serialization import count_objects, pack, spread_shapes, unpack
from hpctrain.state import CONTENT, Placed, State


class Entries:
    """A dictionary in which a loop holds what it carries from one step to the next. Local."""

    def __init__(self, entries: dict[Any, Any]) -> None:
        self._entries = entries

    def state_dict(self) -> dict[Any, Any]:
        """Return the dictionary itself."""
        return self._entries

    def load_state_dict(self, state: dict[Any, Any]) -> None:
        """Replace its entries."""
        self._entries.clear()
        self._entries.update(state)


class Attributes:
    """Gives `state_dict()` to a random generator, a dataclass or a DDP hook's state. Local."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def state_dict(self) -> Any:
        """Return what `stateful.state_of` knows of the object, or else its attributes."""
        state = stateful_objects.state_of(self.value)
        return stateful_objects.attributes_of(self.value) if state is None else state

    def load_state_dict(self, state: Any) -> None:
        """Restore the object in place."""
        stateful_objects.restored(self.value, state)


class Kept:
    """Any object with `state_dict()` and `load_state_dict()`. Every method is local.

    Args:
        name: What the script calls it.
        kept: The object.
        spread: The sharded parameters; an optimizer's state for them is sharded in the same way.
        gpu: The model's GPU, to which tensors return that were saved from a GPU.
    """

    def __init__(
        self,
        name: str,
        kept: Any,
        spread: Sequence[nn.Parameter] = (),
        gpu: torch.device | None = None,
    ) -> None:
        self.name, self.kept, self._gpu = name, kept, gpu
        self._like = {tuple(parameter.shape): parameter for parameter in spread}
        self._overwrites = False
        """Whether a restore may overwrite the tensors that the object holds now."""
        self._first_objects: int | None = None
        """How many objects its state held when `track` was called."""

    def state(self) -> State:
        """Return numbers and text as one JSON counter, with the tensors beside it."""
        what = f"{self.name}.state_dict()"
        text, tensors = pack(self.state_dict(), what, spread=True, objects=True)
        placed = {
            str(at): part_of(t) if is_spread(t) else Placed(t) for at, t in enumerate(tensors)
        }
        state = State(placed, {CONTENT: text})
        if on_gpu := [str(at) for at, tensor in enumerate(tensors) if tensor.is_cuda]:
            state.counters["on_gpu"] = " ".join(on_gpu)
        objects = count_objects(text)
        self._first_objects = objects if self._first_objects is None else self._first_objects
        if objects > self._first_objects:
            state.counters[UNSAVED] = (
                "it holds an object that did not exist when track was called, and a resume cannot "
                "create it. Create it before, or keep its state_dict() in its place"
            )
        return state

    def state_dict(self) -> Any:
        """Return what is saved of the object."""
        return self.kept.state_dict()

    def load_state_dict(self, state: Any) -> None:
        """Restore the object from that."""
        give_state(self.kept, state)

    def expected(self, stored: State) -> State:
        """Return the shards that this rank takes of a checkpoint; the object may have none yet."""
        shapes = spread_shapes(str(stored.counters[CONTENT]))
        return State({str(at): part_of(self._like[shape]) for at, shape in shapes.items()})

    def load_state(self, state: State) -> None:
        """Restore the object, moving one tensor at a time to its device."""
        current, text = self.state_dict(), str(state.counters[CONTENT])
        _, live = pack(current, self.name, objects=True)
        count, shapes = sum(name.isdigit() for name in state.tensors), spread_shapes(text)
        on_gpu = str(state.counters.get("on_gpu", "")).split()
        tensors: list[Tensor] = []
        for index in range(count):
            stored = state.tensors[str(index)]
            old = live[index] if len(live) == count else None
            whole = self._like[shapes[index]] if index in shapes else None
            device: Any = (self._gpu if str(index) in on_gpu else None) or "cpu"
            if (like := old if whole is None else whole) is not None and not like.is_cpu:
                device = like.device
            tensor = _restored(stored, device, old if self._overwrites else None)
            tensors.append(tensor if whole is None else spread_like(whole, tensor))
        self.load_state_dict(unpack(text, tensors, current))


class KeptModule(Kept):
    """A further module, such as averaged weights, which is saved as the model is."""

    def state(self) -> State:
        return module_state(self.kept)

    def expected(self, stored: State) -> State:
        return super().expected(stored) if CONTENT in stored.counters else self.state()

    def load_state(self, state: State) -> None:
        if CONTENT in state.counters:  # as releases up to 0.2.0 wrote it
            super().load_state(state)
        else:
            load_module_state(self.kept, state)


def _restored(stored: Placed, device: Any, old: Tensor | None) -> Tensor:
    """Return the stored values in memory that the object may keep: in `old`, if that fits."""
    values = stored.tensor
    if old is not None and old.dtype == values.dtype:
        values = values.view(old.shape) if stored.pieces else values  # a shard is stored flat
        if old.shape == values.shape:
            return old.copy_(values)
    return values.to(device, copy=not stored.is_read_anew)
