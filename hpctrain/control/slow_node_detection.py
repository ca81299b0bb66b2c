"""Finds the nodes whose ranks persistently need longer for their own part of a step.

Every rank condenses `WINDOW_STEPS` steps into medians, so that checkpoints, evaluations and hiccups
do not count. Rank 0 compares the medians. Nothing here communicates or reads a clock.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median
from typing import NamedTuple

import numpy as np

from hpctrain.transport.topology import Topology, format_ranks
from hpctrain.units import join_truncated

WINDOW_STEPS = 25
"""The number of steps that one `RankSpeed` covers."""
SLOW_WINDOWS = 4
"""The number of consecutive windows in which a rank must be slow."""
MIN_RATIO = 1.15
MIN_EXCESS_S = 0.002
"""A slow rank needs `MIN_RATIO` times as long as a typical one, and at least this much more."""
_MAX_NAMED_NODES = 8


class RankSpeed(NamedTuple):
    """The time that a rank takes to compute its gradients, excluding waits for other ranks.

    It describes one step, or the medians of a window.
    """

    own_s: float
    unshared_s: float
    """`own_s` less the time that the rank waited for a core on which another thread ran."""
    samples: float
    """The size of the rank's batch, in any unit that all ranks share."""


class SpeedWindow:
    """Collects one rank's step times, and returns their medians after every window."""

    def __init__(self) -> None:
        self.n_steps = 0
        self._speeds: list[RankSpeed] = []

    def add_step(self, speed: RankSpeed | None) -> RankSpeed | None:
        """Count a step, whose `speed` is None if unknown; return the medians if a window ends.

        The first window is a warm-up and returns None. So does a window in which the rank had
        samples in fewer than half of the steps.
        """
        self.n_steps += 1
        if speed and speed.samples > 0:
            self._speeds.append(speed)
        if self.n_steps % WINDOW_STEPS != 0:
            return None
        speeds = self._speeds
        self._speeds = []
        if self.n_steps == WINDOW_STEPS or 2 * len(speeds) < WINDOW_STEPS:
            return None
        own_s, unshared_s, samples = zip(*speeds, strict=True)
        return RankSpeed(median(own_s), median(unshared_s), median(samples))


class SlowNodeDetector:
    """Compares the speeds of all ranks, and warns once of each node that has slow ones."""

    def __init__(self, topology: Topology) -> None:
        self._topology = topology
        self._speeds = np.full((topology.size, len(RankSpeed._fields)), np.nan)
        self._is_new = np.zeros(topology.size, bool)
        self._slow_windows = np.zeros(topology.size, int)
        self._named_nodes: set[int] = set()

    def record_speed(self, rank: int, speed: RankSpeed) -> None:
        """Store the medians of a rank's latest window."""
        self._speeds[rank] = speed
        self._is_new[rank] = True

    def find_warning(self) -> str | None:
        """Judge the speeds that were recorded since the last call; return a warning if one is due.

        A rank must be slow even after subtracting the time that it waited for a CPU core, so that
        ranks which merely share cores are not reported.
        """
        if not self._is_new.any():
            return None
        own_s, unshared_s, samples = self._speeds.T
        expected_s = self._expected_s(own_s, samples)
        is_slow = _is_longer(own_s, expected_s)
        is_slow &= _is_longer(unshared_s, self._expected_s(unshared_s, samples))
        counts = self._slow_windows
        counts[self._is_new & is_slow] += 1
        counts[self._is_new & ~is_slow] = 0
        self._is_new[:] = False
        node_of = self._topology.node_of
        nodes = {node_of[r] for r in np.flatnonzero(counts >= SLOW_WINDOWS)} - self._named_nodes
        if not nodes:
            return None
        self._named_nodes |= nodes
        # On these nodes, also name the ranks that have been slow for only half as long.
        ranks = [int(r) for r in np.flatnonzero(counts >= SLOW_WINDOWS / 2) if node_of[r] in nodes]
        return self._describe(ranks, median(own_s[ranks]), median(expected_s[ranks]))

    def _expected_s(self, seconds: np.ndarray, samples: np.ndarray) -> np.ndarray:
        """Return the time that a typical rank would need for each rank's batch.

        A larger batch may take longer in proportion. A smaller one need not be faster, because a
        part of the time is the same for any batch.
        """
        in_proportion_s = self._typical(seconds / samples) * samples
        return np.asarray(np.maximum(self._typical(seconds), in_proportion_s))

    def _typical(self, values: np.ndarray) -> float:
        """Return the median over the nodes of the median of each node's ranks, ignoring NaN."""
        by_rank = values.tolist()
        nodes = self._topology.ranks_by_node
        return _lower_median([_lower_median([by_rank[rank] for rank in node]) for node in nodes])

    def _describe(self, ranks: list[int], own_s: float, expected_s: float) -> str:
        by_host: dict[str, list[int]] = {}
        for rank in ranks:
            by_host.setdefault(self._topology.hosts[rank], []).append(rank)
        hosts = list(by_host)[:_MAX_NAMED_NODES]
        described = [f"{host} ({format_ranks(slow)})" for host, slow in by_host.items()]
        names = join_truncated(described, _MAX_NAMED_NODES)
        advice = "Check its devices for throttling and other programs, and how it reads its data"
        if self._topology.n_nodes > 1:
            advice += f", or resume without it: sbatch --exclude={','.join(hosts)}"
        return (
            f"{names} {'is' if len(by_host) == 1 else 'are'} persistently slower than the other "
            f"ranks: {own_s / max(expected_s, 1e-9):.2f} times their time for a step's gradients "
            f"({own_s * 1e3:.1f} ms instead of {expected_s * 1e3:.1f} ms). {advice}"
        )


def _is_longer(seconds: np.ndarray, expected_s: np.ndarray) -> np.ndarray:
    """Return for each rank whether its time is clearly longer than expected; False for NaN."""
    return np.asarray(seconds > np.maximum(MIN_RATIO * expected_s, expected_s + MIN_EXCESS_S))


def _lower_median(values: Sequence[float]) -> float:
    """Return the lower median of the values that are not NaN; NaN if there are none."""
    known = sorted(value for value in values if not math.isnan(value))
    return known[(len(known) - 1) // 2] if known else math.nan
