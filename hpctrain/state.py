"""What a checkpoint holds of one component: named tensors with a placement, and counters.

Every component with memory (parameters, optimiser, exchange, sync rule, batch policy, sample
order, random generators) offers a `State` and takes one back. Each tensor declares where it lives
and what a change of the number of ranks does to it, so that checkpoint code needs no special cases.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, ClassVar, Literal, Protocol

if TYPE_CHECKING:
    import torch

Placement = Literal["replicated", "replica", "per_rank", "shard", "pieces"]
"""replicated: equal on all ranks; replica: equal on the ranks of one replica, written by the first
of them; per_rank: each rank its own; shard: contiguous pieces, in rank order, of one flat vector;
pieces: see `Pieces`."""

Resize = Literal["keep", "sum", "mean", "reset"]
"""What another number of ranks does.

keep: `replicated` and `shard` only; the value is the same whole vector (a shard is re-cut).
sum: new rank r takes the sum of the old ranks congruent to r modulo the new number of ranks
     (zeros when there are none), so that the sum over ranks is conserved. Of `pieces`, the same
     with parties in place of ranks.
mean: every new rank takes the mean over the old ranks, or of `replica` over the old replicas.
reset: the tensor is left out of the loaded state; the component starts it afresh.
"""

Counter = int | float | str | bool | None

CHANNELS_LAST = "channels_last."
"""In front of a weight's name, a counter of its model: so it lies in all flat vectors."""
CONTENT = "content"
"""The counter with an object's packed `state_dict()`; its tensors are named by their index."""
EXTRA = "extra"
"""The counter, and the prefix of the tensors, for what a module's `state_dict()` holds beside its
parameters and buffers, and for an optimizer's parameters that belong to no saved module."""
OWN, OWN_LAYOUT = "own", "own.layout"
"""The prefix of a rank's tensors that differ from rank 0's, and its counters and names as JSON."""
PER_RANK = "per_rank"
"""The counter of a part that differs between ranks. If the part fits no other world size, it names
the first tensor that differs; otherwise it is empty."""


def shard_bounds(n: int, rank: int, size: int) -> tuple[int, int]:
    """Start and end of `rank`'s piece of a flat vector of n elements. Local.

    The one rule by which shards are cut (and re-cut for another number of ranks): the first
    n mod size ranks hold one element more than the others.
    """
    base, longer = divmod(n, size)
    start = rank * base + min(rank, longer)
    return start, start + base + (1 if rank < longer else 0)


@dataclass(frozen=True)
class Span:
    """Entries of a flat vector: `block` of every `stride`, from `start` on, below `stop`."""

    start: int
    stop: int
    block: int
    stride: int

    @staticmethod
    def whole(start: int, stop: int) -> Span:
        """All entries of [start, stop)."""
        return Span(start, stop, max(stop - start, 1), max(stop - start, 1))

    def indices(self) -> torch.Tensor:
        """(N,) int64, ascending. Local."""
        import torch

        starts = torch.arange(self.start, self.stop, self.stride, device="cpu")
        found = (starts[:, None] + torch.arange(self.block, device="cpu")).flatten()
        return found[found < self.stop]


@dataclass(frozen=True)
class Pieces:
    """A party (some ranks) has one flat vector, and this rank's tensor holds these pieces of it.

    Pieces may overlap: the vector is the sum of all of them, over the party's ranks. With another
    number of parties the new ones take the sum of the old, or with "keep", where parties hold the
    same, one of them each, or with "mean" the mean over all.
    """

    party: int
    parties: int
    spans: tuple[Span, ...]
    """The tensor's entries, one span after another."""
    spare: int = 0
    """So many of the last spans are zero after a change of parties or spans."""


@dataclass(frozen=True)
class Placed:
    """A tensor with its placement and resize rule."""

    tensor: torch.Tensor
    placement: Placement = "replicated"
    resize: Resize = "keep"
    pieces: Pieces | None = None
    """With placement "pieces"."""
    owner: int | None = None
    """With placement "replica": the rank that writes it."""
    is_read_anew: ClassVar[bool] = False
    """Whether each use of `tensor` gives new memory, which the caller may keep."""

    def __post_init__(self) -> None:
        if (self.placement == "pieces") != (self.pieces is not None):
            raise ValueError(f"placement {self.placement} with pieces {self.pieces}")
        if self.placement == "pieces" and self.resize == "reset":
            raise ValueError("pieces take resize = sum, keep or mean; got reset")
        if self.placement == "per_rank" and self.resize == "keep":
            raise ValueError("a per_rank tensor needs resize = sum, mean or reset; got keep")
        if self.placement == "replica" and self.resize not in ("mean", "reset"):
            raise ValueError(f"a replica's tensor needs resize = mean or reset; got {self.resize}")

    @property
    def shape(self) -> torch.Size:
        """The tensor's shape; for a stored tensor it is known without reading it."""
        return self.tensor.shape


@dataclass
class State:
    """Named tensors and counters of one component. Counters are equal on all ranks."""

    tensors: dict[str, Placed] = field(default_factory=dict)
    counters: dict[str, Counter] = field(default_factory=dict)

    @classmethod
    def nested(cls, parts: Mapping[str, State]) -> State:
        """One state of several, every name with its part's in front: "PART.NAME". Local."""
        whole = cls()
        for name, part in parts.items():
            whole.tensors |= {f"{name}.{n}": placed for n, placed in part.tensors.items()}
            whole.counters |= {f"{name}.{n}": counter for n, counter in part.counters.items()}
        return whole

    def times(self, factor: float) -> State:
        """A copy, in which what waits to be sent (`pieces`) is `factor` times as much. Local."""
        tensors = {
            name: replace(
                placed, tensor=placed.tensor * factor if placed.pieces else placed.tensor.clone()
            )
            for name, placed in self.tensors.items()
        }
        return State(tensors, dict(self.counters))

    def below(self, part: str) -> State:
        """One part of a `nested` state; empty where it has none. Local."""
        prefix = f"{part}."
        return State(
            {n.removeprefix(prefix): p for n, p in self.tensors.items() if n.startswith(prefix)},
            {n.removeprefix(prefix): c for n, c in self.counters.items() if n.startswith(prefix)},
        )


class Stateful(Protocol):
    """A component whose state goes into checkpoints."""

    def state(self) -> State:
        """The present state. Local. Tensors may alias live memory: the caller copies."""
        ...

    def load_state(self, state: State) -> None:
        """Take a state back. Local. Tensors absent from `state` (resize = reset) start afresh."""
        ...


def plain_name(name: str) -> str:
    """Remove what torch.compile and activation checkpointing add to a tensor's name. Local."""
    return name.replace("_orig_mod.", "").replace("_checkpoint_wrapped_module.", "")
