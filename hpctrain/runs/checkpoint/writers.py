"""Chooses which rank writes each tensor that several ranks hold.

Such a tensor is written once. The first `FILE_BYTES` of a component stay with its first holder, and
the rest is divided among all holders, one node after the other. Ranks count as holders only if
their checksums agree, so that a resume is exact even where copies have drifted apart.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from xxhash import xxh3_64_hexdigest

from hpctrain.params.checksum import checksum_each_tensor
from hpctrain.state import EXTRA, LOCAL, Placed, State
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.topology import Topology

FILE_BYTES = 1 << 26
"""The bytes of a component after which the next rank takes over the writing."""

_MAY_DIFFER = ("buffer.", f"{EXTRA}.", f"{LOCAL}.")
_Group = tuple[str, str]
"""A component's name, and how its tensors are shared: "replicated", "replica" or "common"."""


def digest(value: object) -> str:
    """Return a short hash of a value's `repr`, by which ranks compare it. Local."""
    return xxh3_64_hexdigest(repr(value).encode())


def file_numbers(tensors: Mapping[str, Placed]) -> dict[str, int]:
    """Number consecutive runs of tensors that fill about `FILE_BYTES` each, from 0. Local."""
    numbers = {}
    number = 0
    filled = 0
    for name, placed in tensors.items():
        if filled >= FILE_BYTES:
            number += 1
            filled = 0
        numbers[name] = number
        filled += placed.tensor.nbytes
    return numbers


def spread_over_nodes(ranks: Sequence[int], topology: Topology) -> list[int]:
    """Order ranks round-robin over the nodes, by their local rank. Local."""
    return sorted(ranks, key=lambda rank: topology.local_ranks[rank])


def assign_writers(
    comm: Communicator, parts: Mapping[str, State], checksums: Mapping[str, Mapping[str, str]]
) -> dict[str, State]:
    """Return the states with the writer of each shared tensor in `Placed.owner`. Collective.

    Args:
        comm: All ranks.
        parts: The states that are being saved, by component.
        checksums: The checksums that are known already, by component and tensor name.
    """
    groups = dict(_shared_groups(parts))
    # A claim is a hash of a group's tensors. Ranks with the same claim hold equal copies.
    claims = {}
    for (part, kind), numbers in groups.items():
        tensors = parts[part].tensors
        known = checksums.get(part, {})
        unknown = [name for name in numbers if name not in known]
        computed = checksum_each_tensor(tensors[name].tensor for name in unknown)
        sums = dict(known)
        sums.update(zip(unknown, computed, strict=True))
        rows = [
            (name, number, sums[name], _spans(tensors[name])) for name, number in numbers.items()
        ]
        claims[f"{part}/{kind}"] = digest(rows)
    by_rank = comm.allgather_json(claims)
    holders = {}
    for part, kind in groups:
        label = f"{part}/{kind}"
        equal = [rank for rank, other in enumerate(by_rank) if other.get(label) == claims[label]]
        if kind == "common":
            holders[part, kind] = equal
        else:
            expected = _ranks_with_copies(comm, parts, kind)
            if set(equal).issuperset(expected):
                holders[part, kind] = expected
    return _with_owners(parts, groups, holders, comm.topology)


def predict_own_tensors(comm: Communicator, parts: Mapping[str, State]) -> dict[str, State]:
    """Predict the states that `assign_writers` will return, without communication. Local.

    Tensors marked `is_common` are left out, because their writers depend on the ranks' checksums.
    """
    groups = dict(_shared_groups(parts))
    holders = {
        (part, kind): _ranks_with_copies(comm, parts, kind)
        for part, kind in groups
        if kind != "common"
    }
    return {
        part: State({n: p for n, p in state.tensors.items() if not p.is_common}, state.counters)
        for part, state in _with_owners(parts, groups, holders, comm.topology).items()
    }


def _shared_groups(parts: Mapping[str, State]) -> Iterator[tuple[_Group, dict[str, int]]]:
    """Yield each group of tensors whose writer may change, with their file numbers."""
    for part, state in parts.items():
        if common := {name: p for name, p in state.tensors.items() if p.is_common}:
            yield (part, "common"), file_numbers(common)
        for kind in ("replicated", "replica"):
            tensors = {
                name: placed
                for name, placed in state.tensors.items()
                if placed.placement == kind
                and not (placed.is_common or name.startswith(_MAY_DIFFER) or placed.tensor.is_meta)
                and (kind == "replica" or placed.owner is None)
            }
            # The tensors of file 0 stay with their first holder.
            later = {name: number for name, number in file_numbers(tensors).items() if number > 0}
            if later:
                yield (part, kind), later


def _spans(placed: Placed) -> object:
    return placed.pieces.spans if placed.pieces else None


def _ranks_with_copies(comm: Communicator, parts: Mapping[str, State], kind: str) -> list[int]:
    """Return the ranks that should hold this rank's "replicated" or "replica" tensors."""
    if kind == "replicated":
        return list(range(comm.size))
    of_rank = str(parts["replicas"].counters["of_rank"]).split()
    return [rank for rank, replica in enumerate(of_rank) if replica == of_rank[comm.rank]]


def _with_owners(
    parts: Mapping[str, State],
    groups: Mapping[_Group, Mapping[str, int]],
    holders: Mapping[_Group, Sequence[int]],
    topology: Topology,
) -> dict[str, State]:
    """Return a copy of the states in which the holders of each group take turns as its writers."""
    result = {part: State(dict(state.tensors), state.counters) for part, state in parts.items()}
    for (part, kind), ranks in holders.items():
        if len(ranks) == 1:
            continue
        order = spread_over_nodes(ranks, topology)
        tensors = result[part].tensors
        for name, number in groups[part, kind].items():
            tensors[name] = replace(tensors[name], owner=order[number % len(order)])
    return result
