"""Doubly stochastic mixing matrices for gossip averaging, one per communication graph.

    W[i, j] = weight of replica j in the new value of replica i; no weight is negative

    ring         1/3 each for the replica and its two neighbors
    grid         a torus of rows x columns, as square as M allows; Metropolis weights
    exponential  equal weights for the replica and those at offsets 1, 2, 4, ...
    one_peer     in round t, 1/2 each for the replica and the one at offset 2^(t mod ceil(log2 M))
    full         1/M for every replica: exact averaging

Metropolis: W[i, j] = 1 / (1 + max(degree i, degree j)) for neighbors, and the remainder on the
diagonal. If M is a power of two, log2(M) rounds of one_peer give the exact average.

Source: Xiao, Boyd, Kim 2007 (Metropolis weights); Ying et al. 2021, arXiv 2110.13363 (one-peer
exponential graphs); topologies as in Zhu et al. 2023, arXiv 2306.02913, whose grid has borders.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from hpctrain.sync.config import Graph


def build_mixing_matrix(graph: Graph, size: int, step: int = 0) -> np.ndarray:
    """Return the (size, size) doubly stochastic float64 mixing matrix of a gossip graph.

    Args:
        graph: Name of the communication graph.
        size: Number of replicas.
        step: Index of the gossip round, from 0; only "one_peer" depends on it.
    """
    if graph == "full":
        return np.full((size, size), 1.0 / size)
    if graph == "one_peer":
        n_offsets = max(1, math.ceil(math.log2(size)))
        return _circulant_mixing_matrix(size, [2 ** (step % n_offsets)])
    if graph == "exponential":
        return _circulant_mixing_matrix(size, [2**k for k in range(math.ceil(math.log2(size)))])
    rows = 1  # a ring is a torus with one row
    if graph == "grid":
        rows = max(r for r in range(1, math.isqrt(size) + 1) if size % r == 0)
    columns = size // rows
    linked = np.zeros((size, size), bool)
    for i in range(size):
        row, column = divmod(i, columns)
        below = ((row + 1) % rows) * columns + column
        linked[i, below] = True
        right = row * columns + (column + 1) % columns
        linked[i, right] = True
    linked |= linked.T
    np.fill_diagonal(linked, val=False)
    return _metropolis_mixing_matrix(linked)


def _circulant_mixing_matrix(size: int, hops: list[int]) -> np.ndarray:
    """Return the matrix that averages each replica with those at the given cyclic offsets."""
    matrix = np.eye(size)
    for hop in hops:
        matrix += np.roll(np.eye(size), hop, axis=1)
    return matrix / (1 + len(hops))


def _metropolis_mixing_matrix(linked: np.ndarray) -> np.ndarray:
    """Return gossip averaging weights for a graph, given its boolean adjacency matrix.

    The Metropolis rule makes the resulting mixing matrix doubly stochastic.
    """
    degrees = linked.sum(1)
    matrix = np.where(linked, 1.0 / (1.0 + np.maximum.outer(degrees, degrees)), 0.0)
    np.fill_diagonal(matrix, 1.0 - matrix.sum(1))
    return matrix
