"""Any object with `state_dict` and `load_state_dict`, as a part of a checkpoint."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import nn

from hpctrain.models.spread import is_spread, part_of, spread_like
from hpctrain.state import Placed, State
from hpctrain.trainer.own_loop.nested import pack, spread_shapes, unpack
from hpctrain.trainer.own_loop.values import checksum, fingerprint, give_state
from hpctrain.transport.communicator import Communicator

_SMALL_BYTES = 1 << 20
"""Tensors up to here are compared bit by bit, others by a sum."""


class Entries:
    """A dictionary in which a loop holds what it takes over from one step to the next. Local."""

    def __init__(self, entries: dict[Any, Any]) -> None:
        self._entries = entries

    def state_dict(self) -> dict[Any, Any]:
        """The dictionary itself."""
        return self._entries

    def load_state_dict(self, state: dict[Any, Any]) -> None:
        """Give it these entries, and no others."""
        self._entries.clear()
        self._entries.update(state)


class Kept:
    """Every method is local, but for `state` with `comm`.

    Args:
        name: What the script calls it.
        kept: The object.
        spread: Parameters that lie over ranks; what an optimizer remembers of them does too.
        comm: The ranks, where each may have values of its own in the object, such as a batch. With
            another number of ranks all go on with rank 0's.
        replicas: Whether every rank's floating-point tensors are kept in any case.
    """

    def __init__(
        self,
        name: str,
        kept: Any,
        spread: Sequence[nn.Parameter] = (),
        comm: Communicator | None = None,
        *,
        replicas: bool = False,
    ) -> None:
        self._name, self._kept, self._comm, self._replicas = name, kept, comm, replicas
        self._like = {tuple(parameter.shape): parameter for parameter in spread}
        self.is_optimizer = hasattr(kept, "param_groups")

    def state(self) -> State:
        """Numbers and text as one JSON counter, tensors beside it: rank 0's, and what differs."""
        text, tensors = pack(self._kept.state_dict(), f"{self._name}.state_dict()", spread=True)
        placed = {
            str(at): part_of(t) if is_spread(t) else Placed(t) for at, t in enumerate(tensors)
        }
        own = {} if self._comm is None else _own(self._comm, text, placed, self._replicas)
        return State(placed | {f"own.{name}": one for name, one in own.items()}, {"content": text})

    def expected(self, stored: State) -> State:
        """Which parts this rank takes of a checkpoint's tensors: the object may have none yet."""
        shapes = spread_shapes(str(stored.counters["content"]))
        return State({str(at): part_of(self._like[shape]) for at, shape in shapes.items()})

    def load_state(self, state: State) -> None:
        """Give the object its state back, for it to keep: where its own tensors are."""
        _, own = pack(self._kept.state_dict(), self._name)
        text = str(state.counters["content"])
        stored = {name: placed for name, placed in state.tensors.items() if name.isdigit()}
        mine = {name: placed.tensor for name, placed in state.below("own").tensors.items()}
        if "text" in mine:
            text = bytes(mine.pop("text").tolist()).decode()
            stored = {name: placed for name, placed in stored.items() if placed.pieces}
        found = {name: placed.tensor for name, placed in stored.items()} | mine
        tensors = [found[str(at)] for at in range(len(found))]
        places = [t.device for t in (own if len(own) == len(tensors) else tensors)]
        placed: list[Any] = [
            t.to(place, copy=True) for t, place in zip(tensors, places, strict=True)
        ]
        for at, shape in spread_shapes(text).items():
            whole = self._like[shape]
            placed[at] = spread_like(whole, placed[at].to(whole.device))
        give_state(self._kept, unpack(text, placed))


def _own(
    comm: Communicator, text: str, placed: Mapping[str, Placed], replicas: bool
) -> dict[str, Placed]:
    """Collective. What this rank has other than rank 0; all of it where the text differs."""
    tensors = {name: one.tensor for name, one in placed.items() if one.placement == "replicated"}
    seen = {
        name: (fingerprint if tensor.nbytes <= _SMALL_BYTES else checksum)([tensor]).hex()
        for name, tensor in tensors.items()
        if not (replicas and tensor.is_floating_point())
    }
    told = comm.broadcast_json([text, seen])
    own = {name: tensors[name] for name, hashed in seen.items() if hashed != told[1].get(name)}
    if text != told[0]:
        own = tensors | {"text": torch.tensor(list(text.encode()), dtype=torch.uint8, device="cpu")}
    return {name: Placed(tensor, "per_rank", "reset") for name, tensor in own.items()}
