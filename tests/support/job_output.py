"""Removes from a job's output what depends on the load of the machine."""

from __future__ import annotations


def without_slow_ranks(output: str) -> str:
    """Drop the warnings of slow ranks, which are true whenever other tests share their cores."""
    return "\n".join(line for line in output.splitlines() if "persistently slower" not in line)
