"""Views a model's compressed parameters as matrices, and describes what has arrived for them.

Shapes: N elements, R rows and C columns of a matrix, F rows and columns of all M matrices.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from hpctrain.compress.topk.sparse_vector import SparseVector

MIN_SQUARE = 1e-16
"""The square of Adam's usual eps. It bounds the weight of a row whose gradients were all zero."""
MAX_SQUARE = 1e30
"""Keeps the running means finite if the square of a finite gradient overflows."""
TABLE_FLOOR = 0.25
"""The least mean square of a lookup table's row, relative to the mean. Rare rows would otherwise
take the place of all other gradients. An output layer needs its rare rows, so it has no floor.
"""
ROWS = 1
COLUMNS = 2
"""Where a lookup table has the weights of one input. Checkpoints store these numbers."""


@dataclass(frozen=True)
class Matrix:
    """A compressed parameter, viewed as a matrix in the order of its memory."""

    height: int
    width: int
    rows: slice
    columns: slice
    """The slices for the matrix's rows and columns in vectors of length F."""


class Matrices:
    """Numbers the rows and columns of all matrices.

    Args:
        shapes: Each matrix's start in the flat vector, height and width, by the parameter's index.

    Attributes:
        table_4M: The form that `SelectionWeights` takes.
        is_portable: True if sums over rows and columns must be bitwise identical on all CPUs,
            because messages are decoded with them. The order of torch's sums depends on the
            processor's vector width.
    """

    def __init__(self, shapes: Mapping[int, tuple[int, int, int]]) -> None:
        self.by_position: dict[int, Matrix] = {}
        self.n_lines = 0
        table = []
        for position, (start, height, width) in shapes.items():
            rows = slice(self.n_lines, self.n_lines + height)
            columns = slice(rows.stop, rows.stop + width)
            self.by_position[position] = Matrix(height, width, rows, columns)
            table.append((start, rows.start, height, width))
            self.n_lines = columns.stop
        self.table_4M = np.array(table, np.int64).T.copy()
        self.is_portable = False


class GradientMove(NamedTuple):
    """Where a pass reads a parameter's gradient, and where it writes it. Both may be the same."""

    source_N: Tensor
    target_N: Tensor | None
    """None if the gradient stays a list of `entries`."""
    entries: SparseVector | None = None
    """The non-zero elements of the source, if they are known."""


@dataclass(frozen=True)
class Arrivals:
    """Describes the elements that top-k has delivered for the next optimizer step."""

    mean_squares_F: Tensor
    """The mean square of each row and column in the last sum."""
    counts_F: Tensor
    """The most non-zero elements that each row had in one sum. Columns have no count."""
    marks: Any
    """Which elements are not zero, in a form that only the kernels that made it can read."""


class Overdue(NamedTuple):
    """What is needed to add a matrix's overdue momentum."""

    moment_RC: Tensor
    gradient_RC: Tensor
    min_rate: float
    """A lower bound on the probability that an element is sent in a step."""
    beta: float
    maximize: bool


@functools.lru_cache(maxsize=64)
def overdue_shares(width: int, min_rate: float, beta: float) -> np.ndarray:
    """Return the (width + 1,) overdue shares q of a row, by its number of received elements.

    If an element is sent with the probability p in each step, its gradients wait for a geometric
    time t. Momentum would by then have applied the share q = 1 - E[beta^t] of them:

        q = 1 - p / (1 - (1 - p) beta)

    The estimate of p is the fraction of the row's other elements that are received in the same
    step. A row that is received whole, such as the embedding of a rare token, thus counts as not
    delayed. This avoids storing how long each element has been in the residual.
    """
    others = np.arange(width + 1) - 1
    rates = np.maximum(others / max(width - 1, 1), min_rate)
    shares: np.ndarray = 1.0 - rates / (1.0 - (1.0 - rates) * beta)
    return shares.astype(np.float32)
