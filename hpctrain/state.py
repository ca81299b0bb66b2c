"""The checkpointed state of one component: named tensors with a placement, and counters.

Every stateful component (parameters, optimizer, gradient exchange, sync rule, batch policy,
sampler, RNGs) returns a `State` and can load one. Each tensor declares how it is distributed over
the ranks and what happens to it when the world size changes, so the checkpoint code needs no
special cases.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, ClassVar, Literal, Protocol

if TYPE_CHECKING:
    import torch

Placement = Literal["replicated", "replica", "per_rank", "shard", "pieces"]
"""Describes how a checkpointed tensor is distributed over the ranks.

replicated: identical on all ranks.
replica: identical on the ranks of one replica, and written by the first of them.
per_rank: different on every rank.
shard: contiguous slices of one flat vector, in rank order.
pieces: arbitrary ranges of a flat vector; see `FlatVectorLayout`.
"""

Resize = Literal["keep", "sum", "spread", "mean", "reset"]
"""Describes how a checkpointed tensor is restored at a different world size.

keep: the full value stays the same (`replicated` and `shard` only; shards are re-split).
sum: new rank r gets the sum of the old ranks congruent to r modulo the new world size
     (zeros if there are none), so the sum over ranks is conserved. For `pieces`, the same
     holds with senders in place of ranks.
spread: every sender gets an equal share of the stored sum (`pieces` of compact checkpoints).
mean: every new rank gets the mean over the old ranks, or for `replica` over the old replicas.
reset: the tensor is omitted from the loaded state, and the component initializes it again.
"""

Counter = int | float | str | bool | None

CHANNELS_LAST = "channels_last."
"""Prefix of a model's counters that name the weights stored channels-last in flat vectors."""
CONTENT = "content"
"""Name of the counter with an object's packed `state_dict()`, whose tensors are named by index."""
EXTRA = "extra"
"""Counter name and tensor prefix for the entries of a module's `state_dict()` that are neither
parameters nor buffers, and for an optimizer's parameters that belong to no saved module.
"""
FROM_RANK_0 = "from_rank_0"
"""Name of the counter that marks a component that no optimizer trains, such as an averaged model.

A script may update such a component on rank 0 only, so rank 0's tensors are used instead of a mean
over ranks or replicas.
"""
ORDER = "order"
"""Name of a model's counter that lists its parameters and buffers as JSON, in the order in which
flat vectors and other unnamed state hold them.
"""
LOCAL = "own"
LOCAL_LAYOUT = "own.layout"
"""The prefix of a rank's tensors that differ from rank 0's, and the name of the tensor that holds
this rank's counters and tensor names as JSON.
"""
SHARDS = "shards"
"""Name of the exchange's counter with the number of shards in which FSDP2 held the model."""
JUDGES_SHARDS = "judges_shards"
"""Name of the exchange's counter that marks a run in which top-k goes by the shards' shapes."""
PER_RANK = "per_rank"
"""Name of the counter that marks a component as differing between ranks. If the component cannot be
loaded at another world size, the value names the first differing tensor; else it is empty.
"""


def shard_bounds(n: int, rank: int, size: int) -> tuple[int, int]:
    """Return the start and end of `rank`'s shard of a flat vector of n elements.

    All sharding follows this rule, including resharding for another world size: the first n mod
    size ranks hold one element more than the others.
    """
    base, longer = divmod(n, size)
    start = rank * base + min(rank, longer)
    return start, start + base + (1 if rank < longer else 0)


@dataclass(frozen=True)
class StridedRange:
    """A regular pattern of indices into a flat vector, like a strided slice of blocks.

    It contains the first `block` indices out of every `stride`, within [start, stop).
    """

    start: int
    stop: int
    block: int
    stride: int

    @staticmethod
    def contiguous(start: int, stop: int) -> StridedRange:
        """Return the range that covers every index in [start, stop)."""
        length = max(stop - start, 1)  # even an empty range needs a stride to divide by
        return StridedRange(start, stop, block=length, stride=length)

    def count_below(self, index: int) -> int:
        """Return how many indices of this range are less than `index`."""
        distance = max(min(index, self.stop) - self.start, 0)
        blocks, rest = divmod(distance, self.stride)
        return blocks * self.block + min(rest, self.block)

    def indices(self) -> torch.Tensor:
        """Return the indices of this range as an ascending (N,) int64 tensor."""
        import torch

        starts = torch.arange(self.start, self.stop, self.stride, device="cpu")
        indices = (starts[:, None] + torch.arange(self.block, device="cpu")).flatten()
        return indices[indices < self.stop]


@dataclass(frozen=True)
class FlatVectorLayout:
    """Describes which index ranges of a large flat vector this rank's checkpointed tensor holds.

    The vector is spread over a group of ranks that compress their gradient together, and is
    typically their error-feedback residual (the part of the gradient not sent yet). Pieces may
    overlap: the vector is the sum of all pieces over the group's ranks. If the number of groups
    changes, the resize rule decides what a new group gets: with "sum" the sum of old groups, with
    "keep" (all groups hold the same values) one old group's vector, and with "mean" the mean over
    all. The field names are keys in checkpoint files.
    """

    party: int
    """The index of this rank's group."""
    parties: int
    """The number of groups."""
    spans: tuple[StridedRange, ...]
    """The vector ranges that the tensor's elements belong to, in order."""
    spare: int = 0
    """The number of trailing ranges that are restored as zeros if groups or ranges change."""

    def locate(self, region: slice) -> list[slice]:
        """Return the slices of the tensor that hold elements of a slice of the vector."""
        found = []
        offset = 0
        for span in self.spans:
            start = span.count_below(region.start)
            stop = span.count_below(region.stop)
            if start < stop:
                found.append(slice(offset + start, offset + stop))
            offset += span.count_below(span.stop)
        return found


@dataclass(frozen=True)
class Placed:
    """A tensor to be checkpointed, annotated with how it is distributed over the ranks.

    `placement` says whether it is replicated, sharded or different per rank, and `resize` how it is
    restored if training resumes at another world size.
    """

    tensor: torch.Tensor
    placement: Placement = "replicated"
    resize: Resize = "keep"
    pieces: FlatVectorLayout | None = None
    """The tensor's ranges in the flat vector; set only for placement "pieces"."""
    owner: int | None = None
    """The rank that writes the tensor on behalf of all ranks that hold it.

    A component sets `owner` only for placement "replica". By default, rank 0 writes the replicated
    tensors, and each rank writes its own non-replicated tensors.
    """
    is_common: bool = False
    """True if some other ranks should hold the same piece. Equal copies are written once."""
    is_copy: bool = False
    """True if training never changes this tensor, so that a checkpoint need not copy it again."""
    is_read_anew: ClassVar[bool] = False
    """True if every access to `tensor` returns new memory, which the caller may keep."""

    def __post_init__(self) -> None:
        needs_pieces = self.placement == "pieces"
        has_pieces = self.pieces is not None
        if needs_pieces != has_pieces:
            raise ValueError(
                f'got placement {self.placement} with pieces {self.pieces}; the placement "pieces" '
                "needs the argument `pieces`, and the other placements take none"
            )
        if self.placement == "pieces" and self.resize == "reset":
            raise ValueError(
                'a tensor with the placement "pieces" cannot be reset when the number of ranks '
                "changes: it needs resize = sum, keep or mean; got reset"
            )
        if self.placement == "per_rank" and self.resize == "keep":
            raise ValueError("a per_rank tensor needs resize = sum, mean or reset; got keep")
        if self.placement == "replica" and self.resize not in ("mean", "reset"):
            raise ValueError(f"a replica's tensor needs resize = mean or reset; got {self.resize}")

    @property
    def shape(self) -> torch.Size:
        """The tensor's shape. For a lazily loaded tensor, this does not read the data from disk."""
        return self.tensor.shape


@dataclass
class State:
    """The checkpoint contents of one training component, such as the model or the optimizer.

    Like a `state_dict`, it holds named tensors and named scalars (`counters`). The scalars are
    equal on all ranks.
    """

    tensors: dict[str, Placed] = field(default_factory=dict)
    counters: dict[str, Counter] = field(default_factory=dict)

    @classmethod
    def nested(cls, parts: Mapping[str, State]) -> State:
        """Merge the checkpoint states of several sub-components into one.

        Each tensor and counter name is prefixed with its key in `parts`, as "PART.NAME".
        """
        merged = cls()
        for name, part in parts.items():
            merged.tensors |= {f"{name}.{n}": placed for n, placed in part.tensors.items()}
            merged.counters |= {f"{name}.{n}": counter for n, counter in part.counters.items()}
        return merged

    def times(self, factor: float) -> State:
        """Return a copy of this state with its error-feedback residuals scaled by `factor`.

        The residuals of gradient compression are the tensors with placement "pieces". All other
        tensors are cloned unchanged.
        """
        tensors = {
            name: replace(
                placed, tensor=placed.tensor * factor if placed.pieces else placed.tensor.clone()
            )
            for name, placed in self.tensors.items()
        }
        return State(tensors, dict(self.counters))

    def below(self, part: str) -> State:
        """Return the tensors and counters named "`part`.NAME", with that prefix removed.

        This extracts one sub-component's checkpoint state, and is the inverse of `nested`.

        The result is empty if no name has that prefix.
        """
        prefix = f"{part}."
        return State(
            {n.removeprefix(prefix): p for n, p in self.tensors.items() if n.startswith(prefix)},
            {n.removeprefix(prefix): c for n, c in self.counters.items() if n.startswith(prefix)},
        )


class Stateful(Protocol):
    """Protocol of a component whose state is saved in checkpoints and restored on resume."""

    def state(self) -> State:
        """Return the component's current state for a checkpoint.

        Tensors may alias live memory, so the caller must copy them.
        """

    def load_state(self, state: State) -> None:
        """Restore the component from a checkpointed state.

        Tensors that are absent from `state` (resize = reset) start from their initial values.
        """


def strip_wrapper_prefixes(name: str) -> str:
    """Strip the prefixes of torch.compile and activation checkpointing from a name."""
    return name.replace("_orig_mod.", "").replace("_checkpoint_wrapped_module.", "")
