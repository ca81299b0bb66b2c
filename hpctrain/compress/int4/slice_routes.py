"""The routes of a reduce-scatter with multi-leader groups.

Rank s owns slice s of a vector. Without groups, every rank sends each slice to its owner. With
groups, each slice has one leader in every group: its owner in the owner's group, and elsewhere the
members take turns. A group sums the slice at its leader, and only that sum goes on to the owner. A
group's uplink thus carries each slice once, however many members the group has, and groups may
differ in size. The all-gather takes the same routes backwards.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Hop:
    """One rank's messages in one phase of the reduce-scatter, by ascending slice index."""

    destinations: dict[int, int]
    """The rank to which each slice is sent."""
    sources: dict[int, list[int]]
    """The ranks whose sums of each slice arrive here."""


def plan_hops(size: int, rank: int, levels: Sequence[Sequence[int]] = ()) -> list[Hop]:
    """Return a rank's messages in each phase. All ranks have equally many phases. Local, pure.

    Args:
        size: The number of ranks.
        rank: This rank.
        levels: For each level of groups, innermost first, the group of every rank. A level that
            joins none of the groups below it, or all of them, is left out.
    """
    teams = [[[member] for member in range(size)]]
    for labels in levels:
        joined: dict[int, list[int]] = defaultdict(list)
        for member, team in enumerate(teams[-1]):
            joined[labels[team[0]]].append(member)
        if 1 < len(joined) < len({team[0] for team in teams[-1]}):
            teams.append([joined[labels[team[0]]] for team in teams[-1]])
    teams.append([list(range(size))] * size)

    def leader(level: int, member: int, index: int) -> int:
        for team_of in teams[level:0:-1]:
            team = team_of[member]
            member = index if team_of[index] is team else team[index % len(team)]
        return member

    hops = []
    for level in range(1, len(teams)):
        hop = Hop({}, {})
        firsts = {teams[level - 1][member][0] for member in teams[level][rank]}
        for index in range(size):
            if leader(level - 1, rank, index) != rank:
                continue
            if (destination := leader(level, rank, index)) != rank:
                hop.destinations[index] = destination
            else:
                hop.sources[index] = sorted({leader(level - 1, m, index) for m in firsts} - {rank})
        hops.append(hop)
    return hops
