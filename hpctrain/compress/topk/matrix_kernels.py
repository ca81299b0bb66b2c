"""Top-k's passes over whole matrices, and their reference in plain torch.

They come before a bucket's sum in the node, and after the step's last message. On a CPU, they visit
only the received entries where these are known. `fused/matrix_ops.py` fuses them for GPUs.

Shapes: N elements, R rows and C columns of a matrix, F rows and columns of all, K entries.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.kernel_threads import map_over_items
from hpctrain.compress.numba_fallback import ChosenKernel
from hpctrain.compress.topk.low_rank_bases import Bases, BasesLayout
from hpctrain.compress.topk.matrices import (
    COLUMNS,
    MAX_SQUARE,
    MIN_SQUARE,
    ROWS,
    TABLE_FLOOR,
    Arrivals,
    GradientMove,
    Matrices,
    Overdue,
    overdue_shares,
)
from hpctrain.compress.topk.sparse_vector import SparseVector
from hpctrain.transport.pinned_memory import upload

Moves = Mapping[int, GradientMove]
"""The gradients of a pass, by the parameter's index. Each is float32 or bfloat16."""


class MatrixKernels:
    """Moves gradients into and out of top-k. All methods are local, and none waits for a GPU."""

    def __init__(self, kernel: ChosenKernel) -> None:
        self._kernel = kernel

    def make_bases(self, layout: BasesLayout, device: torch.device) -> Bases:
        """Return the bases of a low-rank part, in the form that the other methods take."""
        return Bases(layout, device, self._kernel)

    def take_gradients(self, moves: Moves, scale: float, bases: Bases | None) -> None:
        """Write gradients times `scale` without their low-rank part. `bases` keeps its factors."""
        for position, (source_N, target_N, _) in moves.items():
            assert target_N is not None
            has_part = bases is not None and position in bases.layout.places
            if source_N.dtype != target_N.dtype:  # `mul` would round the product to bfloat16
                source_N = target_N.copy_(source_N).mul_(scale)
            elif scale != 1.0 or not has_part:
                source_N = torch.mul(source_N, scale, out=target_N)
            if bases and has_part:
                bases.take_from(position, source_N, target_N)

    def deliver_sums(
        self, moves: Moves, bases: Bases | None, matrices: Matrices | None, earlier: Arrivals | None
    ) -> Arrivals | None:
        """Write top-k's sums plus the low-rank part to where the optimizer reads them.

        Args:
            moves: The sums. A source may be overwritten.
            bases: Holds the summed factors, if the step has a low-rank part.
            matrices: The sums to describe, if any.
            earlier: The last result, if the optimizer's next step also gets those sums.
        """
        arrivals = self._describe_sums(moves, matrices, earlier) if matrices else None
        for position, (source_N, target_N, _) in moves.items():
            if target_N is None:
                continue
            if bases and position in bases.layout.places:
                bases.part(position).add_to(source_N, source_N)
            if target_N is not source_N:
                target_N.copy_(source_N)
        return arrivals

    def weigh_lines(
        self, weights_F: Tensor, squares_F: Tensor, matrices: Matrices, tables: Mapping[int, int]
    ) -> None:
        """Write the selection's weight of each row and column, given their mean squares.

        `tables` has `ROWS` or `COLUMNS` for each lookup table.
        """

        def mean(vector: Tensor) -> Tensor | float:
            return float(vector.numpy().mean()) if matrices.is_portable else vector.mean()

        floored_F = torch.add(squares_F, MIN_SQUARE, out=weights_F)
        for position, matrix in matrices.by_position.items():
            rows_R = floored_F[matrix.rows]
            rows_R /= mean(rows_R)
            kind = tables.get(position)
            if kind == ROWS:
                rows_R.clamp_(min=TABLE_FLOOR)
            elif kind == COLUMNS:
                columns_C = floored_F[matrix.columns]
                columns_C.clamp_(min=TABLE_FLOOR * mean(columns_C))
        floored_F.clamp_(min=1.0 / MAX_SQUARE).rsqrt_()

    @contextmanager
    def adding_overdue(
        self,
        overdue: Mapping[int, Overdue],
        matrices: Matrices,
        arrivals: Arrivals,
        grad_scale: Tensor | None,
        found_inf: Tensor | None,
    ) -> Iterator[None]:
        """Add each received element's overdue share to its first moment, within a `with` block.

        The optimizer in the block divides the gradients by `grad_scale` in place, and skips its
        step unless `found_inf` is zero.
        """

        @functools.cache  # many matrices have the same width
        def find_shares(width: int, min_rate: float, beta: float) -> Tensor:
            return upload(overdue_shares(width, min_rate, beta), arrivals.counts_F.device)

        with ExitStack() as stack:
            for position, (moment_RC, gradient_RC, min_rate, beta, maximize) in overdue.items():
                matrix = matrices.by_position[position]
                counts_R = arrivals.counts_F[matrix.rows]
                shares_R = find_shares(matrix.width, min_rate, beta)[counts_R]
                if maximize:
                    shares_R.neg_()
                marks = arrivals.marks[position]
                if not isinstance(marks, SparseVector) or moment_RC.dtype != torch.float32:
                    is_added_RC = _mark_nonzeros([marks]).view_as(moment_RC)
                    if found_inf is not None:
                        is_added_RC = is_added_RC & (found_inf == 0)
                    adding = _adding_dense(
                        moment_RC, gradient_RC, shares_R, is_added_RC, grad_scale
                    )
                    stack.enter_context(adding)
                elif not found_inf:  # on a CPU, reading the flag costs nothing
                    if grad_scale is not None:
                        shares_R /= grad_scale
                    shares_K = shares_R.numpy().repeat(counts_R.numpy())
                    stack.enter_context(_adding_sparse(moment_RC, gradient_RC, shares_K, marks))
            yield

    def _describe_sums(
        self, moves: Moves, matrices: Matrices, earlier: Arrivals | None
    ) -> Arrivals:
        """Return the squares of the sums. A matrix's marks are its entries, or an (N,) mask."""
        sparse = {i: entries for i in matrices.by_position if (entries := moves[i].entries)}

        def sum_squares(position: int) -> tuple[np.ndarray, ...]:
            return sparse[position].sum_squares_as_matrix(matrices.by_position[position].width)

        sizes = [len(entries.indices_K) for entries in sparse.values()]
        of_entries = dict(
            zip(sparse, map_over_items(sum_squares, list(sparse), sizes), strict=True)
        )
        device = next(iter(moves.values())).source_N.device
        counts_F = torch.zeros(matrices.n_lines, dtype=torch.int64, device=device)
        means = []
        marks: dict[int, Tensor | SparseVector] = {}
        for position, matrix in matrices.by_position.items():
            if position in sparse:
                counts, rows, columns = of_entries[position]
                # NumPy's calls take less time than torch's, which matters for small models.
                counts_F.numpy()[matrix.rows] = counts
                lines = np.concatenate([rows / matrix.width, columns / matrix.height])
                means.append(torch.from_numpy(lines))
                marks[position] = sparse[position]
            else:
                sum_RC = moves[position].source_N.view(matrix.height, -1)
                rows_R, columns_C = _sum_dense_squares(sum_RC, portable=matrices.is_portable)
                means += [rows_R / matrix.width, columns_C / matrix.height]
                marks[position], counts_F[matrix.rows] = _find_received(sum_RC)
            if earlier:
                marks[position] = _mark_nonzeros([marks[position], earlier.marks[position]])
        if earlier:
            counts_F = torch.maximum(counts_F, earlier.counts_F)
        return Arrivals(torch.cat(means), counts_F, marks)


def _find_received(sum_RC: Tensor) -> tuple[Tensor, Tensor]:
    """Return the (N,) mask of a dense sum's non-zero elements, and their (R,) number by row."""
    if sum_RC.is_cpu and sum_RC.dtype == torch.float32:  # torch takes eight times as long here
        mask_RC = sum_RC.numpy() != 0
        return torch.from_numpy(mask_RC.ravel()), torch.from_numpy(np.count_nonzero(mask_RC, 1))
    is_received_RC = sum_RC != 0
    return is_received_RC.flatten(), is_received_RC.count_nonzero(1)


def _mark_nonzeros(vectors: Sequence[Tensor | SparseVector]) -> Tensor:
    """Return an (N,) mask of the elements that one of these masks or sparse vectors has."""
    masks = []
    for vector in vectors:
        if isinstance(vector, SparseVector):
            masks.append(torch.zeros(vector.n, dtype=torch.bool, device="cpu"))
            masks[-1].numpy()[vector.indices_K] = True
        else:
            masks.append(vector)
    return functools.reduce(torch.logical_or, masks)


def _sum_dense_squares(sum_RC: Tensor, *, portable: bool) -> tuple[Tensor, Tensor]:
    """Return the sums of squares of the rows and of the columns."""
    squares_RC = sum_RC.square()
    if portable:
        with np.errstate(over="ignore"):  # the caller limits the sums
            rows_R, columns_C = (torch.from_numpy(squares_RC.numpy().sum(axis)) for axis in (1, 0))
        return rows_R, columns_C
    return squares_RC.sum(1), squares_RC.sum(0)


@contextmanager
def _adding_sparse(
    moment_RC: Tensor, gradient_RC: Tensor, shares_K: np.ndarray, entries: SparseVector
) -> Iterator[None]:
    """Add these shares of the gradient at the entries to the moment, within a `with` block."""
    overdue_K = shares_K * gradient_RC.take(torch.from_numpy(entries.indices_K)).numpy()
    overdue = replace(entries, values_K=overdue_K)
    moment_N = moment_RC.view(-1).numpy()
    overdue.add_to(moment_N)
    try:
        yield
    finally:
        overdue.add_to(moment_N, sign=-1)


@contextmanager
def _adding_dense(
    moment_RC: Tensor,
    gradient_RC: Tensor,
    shares_R: Tensor,
    is_added_RC: Tensor,
    grad_scale: Tensor | None,
) -> Iterator[None]:
    """Add each row's share of the gradient to the moment, within a `with` block.

    The product is computed twice, because keeping it would take as much memory as the gradient.
    """

    def add(factors_R: Tensor, sign: int) -> None:
        moment_RC.addcmul_(gradient_RC.where(is_added_RC, 0.0), factors_R.unsqueeze(1), value=sign)

    add(shares_R if grad_scale is None else shares_R / grad_scale, sign=1)
    try:
        yield
    finally:
        add(shares_R, sign=-1)  # by now the optimizer has divided the gradient by `grad_scale`
