"""The routes of a reduce-scatter with multi-leader groups.

Rank s owns slice s of a vector. Without groups, every rank sends each slice to its owner. With
groups, each slice has one leader in every group: its owner in the owner's group, and elsewhere the
members take turns. A group sums the slice at its leader, and only that sum goes on to the owner. A
group's uplink thus carries each slice once, however many members the group has, and groups may
differ in size. The all-gather takes the same routes backwards.

With the groups {0, 1} and {2, 3}, for example, these ranks send to each other:

    slice    first hop, within groups    second hop, between groups
    0        1 -> 0,  3 -> 2             2 -> 0
    1        0 -> 1,  2 -> 3             3 -> 1
    2        1 -> 0,  3 -> 2             0 -> 2
    3        0 -> 1,  2 -> 3             1 -> 3

This file only plans the routes. These leaders are unrelated to those of Leader SGD
(`research/sync/leader.py`), which are the replicas with the lowest loss.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

_Partition = list[list[int]]
"""For each rank, the ascending ranks of its group. A group's members share one list object."""


@dataclass(frozen=True)
class Hop:
    """One rank's messages in one phase of the reduce-scatter, by ascending slice index."""

    destinations: dict[int, int]
    """The rank to which each slice is sent."""
    sources: dict[int, list[int]]
    """The ranks whose sums of each slice arrive here."""


def plan_hops(size: int, rank: int, levels: Sequence[Sequence[int]] = ()) -> list[Hop]:
    """Return a rank's messages in each phase. All ranks have equally many phases. Pure.

    Args:
        size: The number of ranks.
        rank: This rank.
        levels: For each level of groups, innermost first, the group of every rank. A level that
            joins none of the groups below it, or all of them, is left out.
    """
    partitions = _build_partitions(size, levels)
    return [_plan_hop(partitions, level, rank) for level in range(1, len(partitions))]


def find_slice_leaders(group_of: Sequence[int]) -> list[list[int]]:
    """Return for each slice its leader in every group. Pure.

    Args:
        group_of: Each rank's group, numbered from 0. There are at least two groups, and fewer than
            ranks.
    """
    partitions = _build_partitions(len(group_of), [group_of])
    first_members = [group_of.index(group) for group in range(max(group_of) + 1)]
    return [
        [_find_leader(partitions, level=1, member=member, index=index) for member in first_members]
        for index in range(len(group_of))
    ]


def _build_partitions(size: int, levels: Sequence[Sequence[int]]) -> list[_Partition]:
    """Return ever coarser partitions of the ranks, from single ranks to one group of all."""
    single_ranks = [[rank] for rank in range(size)]
    partitions = [single_ranks]
    for labels in levels:
        # A subgroup follows the label of its first rank, so that no level splits it.
        first_ranks = [subgroup[0] for subgroup in partitions[-1]]
        ranks_by_label: dict[int, list[int]] = defaultdict(list)
        for rank, first_rank in enumerate(first_ranks):
            ranks_by_label[labels[first_rank]].append(rank)

        n_subgroups = len(set(first_ranks))
        if 1 < len(ranks_by_label) < n_subgroups:  # otherwise one hop would carry no messages
            partitions.append([ranks_by_label[labels[first]] for first in first_ranks])

    all_ranks = list(range(size))
    partitions.append([all_ranks] * size)
    return partitions


def _plan_hop(partitions: Sequence[_Partition], level: int, rank: int) -> Hop:
    """Return a rank's messages from the leaders at `level - 1` to the leaders at `level`."""
    group = partitions[level][rank]
    subgroup_of = partitions[level - 1]
    one_rank_per_subgroup = {subgroup_of[member][0] for member in group}
    n_slices = len(subgroup_of)

    hop = Hop(destinations={}, sources={})
    for index in range(n_slices):
        if _find_leader(partitions, level - 1, rank, index) != rank:
            continue  # this rank has passed the slice on in an earlier hop
        leader = _find_leader(partitions, level, rank, index)
        if leader == rank:
            subgroup_leaders = {
                _find_leader(partitions, level - 1, member, index)
                for member in one_rank_per_subgroup
            }
            hop.sources[index] = sorted(subgroup_leaders - {rank})
        else:
            hop.destinations[index] = leader
    return hop


def _find_leader(partitions: Sequence[_Partition], level: int, member: int, index: int) -> int:
    """Return the rank that sums slice `index` for the group at `level` that contains `member`."""
    owner = index
    leader = member
    # The choice descends through the levels, so that a group's leader also leads its own subgroup,
    # and holds that subgroup's sum already.
    for group_of in reversed(partitions[1 : level + 1]):
        group = group_of[leader]
        if group_of[owner] is group:
            leader = owner
        else:
            leader = group[index % len(group)]  # taking turns spreads the load over the members
    return leader
