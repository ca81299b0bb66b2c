"""The expected size of a checkpoint, and when to suggest a compact one. Imports no torch."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from hpctrain.state import Placed, State
from hpctrain.units import format_bytes

_WORTH_COMPACTING = 4
"""The factor by which a compact checkpoint must be smaller to be suggested."""
_LARGE_BYTES = 10**10


@dataclass(frozen=True)
class CheckpointSize:
    """The expected bytes of an exact and of a compact checkpoint."""

    exact: float
    compact: float

    def times(self, factor: float) -> CheckpointSize:
        """Return both sizes multiplied by `factor`."""
        return CheckpointSize(self.exact * factor, self.compact * factor)

    def plus(self, other: CheckpointSize) -> CheckpointSize:
        """Return the sizes of a checkpoint that holds both parts."""
        return CheckpointSize(self.exact + other.exact, self.compact + other.compact)

    def describe(self, *, is_compact: bool) -> str:
        """Return the size of the kind of checkpoint that the run writes, as a phrase."""
        size = format_bytes(round(self.compact if is_compact else self.exact))
        kind = "compact checkpoint" if is_compact else "checkpoint"
        return f"about {size} per {kind}"

    def advice(self, setting: str = "checkpoint.compact = true", per: str = "") -> str:
        """Suggest a compact checkpoint if the exact one is large and much larger; else "".

        Args:
            setting: How the user chooses a compact checkpoint.
            per: The unit of the sizes, such as " per billion parameters".
        """
        if self.exact < max(_LARGE_BYTES, _WORTH_COMPACTING * self.compact):
            return ""
        exact = format_bytes(round(self.exact))
        compact = format_bytes(round(self.compact))
        return (
            f"a checkpoint takes about {exact}{per}, because it keeps every replica and residual; "
            f"with {setting} it takes {compact}, but a resume is no longer exact"
        )


def is_dropped_when_compact(part: str, placed: Placed) -> bool:
    """Return True for a synchronization rule's own state that new replicas would not inherit."""
    is_reset = placed.placement == "per_rank" and placed.resize == "reset"
    return is_reset and part.partition(".")[0] == "sync"


def extrapolate_size(parts: Mapping[str, State], size: int) -> CheckpointSize:
    """Estimate a checkpoint's size from one rank's states, as if all ranks were alike."""
    of_rank = parts.get("replicas", State()).counters.get("of_rank", "0")
    n_replicas = len(set(str(of_rank).split()))
    exact = compact = 0.0
    for part, state in parts.items():
        for placed in state.tensors.values():
            # The job holds `copies` such tensors, spread over `groups` groups of ranks. A compact
            # checkpoint keeps only one group's share.
            copies = {"replicated": 1, "replica": n_replicas}.get(placed.placement, size)
            groups = placed.pieces.parties if placed.pieces else 1
            if placed.placement == "replica" or (placed.is_common and not placed.pieces):
                groups = n_replicas
            total = placed.tensor.nbytes * copies
            exact += total / groups if placed.is_common else total
            if not is_dropped_when_compact(part, placed):
                compact += total / groups
    return CheckpointSize(exact, compact)
