"""Old forms of what a script's checkpoint holds beside its models and optimizers.

Each needs the live object, which calls its function as it loads its state.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from hpctrain.state import CONTENT, State


def upgrade_loader_position(state: dict[str, Any], batches_per_step: int) -> dict[str, Any]:
    """Return the state of a shared loader with today's counts.

    At first it counted global batches, each of `batches_per_step` batches of the wrapped loader,
    and stored only the number of peeks before the first loop.
    """
    counts = {"done": state["passes"], "taken": state.get("batch", 0) * batches_per_step}
    peeks = state.get("looks", 0)
    if isinstance(peeks, int):
        # One range of passes, given by its start and its stop.
        peeks = [0, peeks] if peeks else []
    return counts | state | {"looks": peeks}


def may_draw_data_in_each_job(fingerprint: Mapping[str, Any]) -> bool:
    """Return True if a loader's ranks had their own data, whose seeds 0.12.0 did not store."""
    return fingerprint.get("repeated") == [] and not fingerprint["is_common"]


def name_bucket_order(order: Sequence[str | int], names: Sequence[str]) -> list[str]:
    """Return the parameters in DDP's buckets by name. Up to 0.4.0, their positions were saved."""
    return [names[key] if isinstance(key, int) else key for key in order]


def is_packed_module(state: State) -> bool:
    """Return True if a module was saved as a packed `state_dict()`, as it was up to 0.2.0."""
    return CONTENT in state.counters


def add_checkpoint_mark(
    marks: dict[str, dict[str, bytes]],
    take_snapshot: Callable[[], dict[str, bytes]],
    broadcast: Callable[[Any], Any],
) -> None:
    """Add rank 0's restored random states to its marks, which lack them up to 0.7.0. Collective."""
    if "checkpoint" not in marks:
        own = {name: state.hex() for name, state in take_snapshot().items()}
        marks["checkpoint"] = {name: bytes.fromhex(text) for name, text in broadcast(own).items()}
