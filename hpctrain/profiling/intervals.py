"""Set operations on intervals of time. All functions are pure."""

from __future__ import annotations

from collections.abc import Iterable

Interval = tuple[float, float]


def merge(intervals: Iterable[Interval]) -> list[Interval]:
    """Return the union as sorted, disjoint intervals."""
    merged: list[Interval] = []
    for start, end in sorted(intervals):
        if merged and start <= merged[-1][1]:
            last_start, last_end = merged[-1]
            merged[-1] = last_start, max(last_end, end)
        elif start < end:
            merged.append((start, end))
    return merged


def subtract(intervals: Iterable[Interval], removed: Iterable[Interval]) -> list[Interval]:
    """Return the parts of `intervals` that lie in none of `removed`."""
    holes = merge(removed)[::-1]  # a stack, with the earliest on top
    remaining = []
    for start, end in merge(intervals):
        while holes and holes[-1][0] < end:
            hole_start, hole_end = holes[-1]
            if hole_start > start:
                remaining.append((start, hole_start))
            start = max(start, hole_end)
            if hole_end > end:
                break  # the hole may reach into the next interval too
            holes.pop()
        if start < end:
            remaining.append((start, end))
    return remaining


def length(intervals: Iterable[Interval]) -> float:
    """Return the length of the union."""
    return sum(end - start for start, end in merge(intervals))


def overlap(first: list[Interval], second: list[Interval]) -> float:
    """Return the length of the intersection."""
    return max(length(first) - length(subtract(first, second)), 0.0)
