"""Adapts top-k sparsification to an Adam optimizer that receives the sparse gradient.

This rule is hpctrain's own. With s the summed sparse gradient that all nodes receive:

1. Every selection ranks |residual_ij| / sqrt(R_i C_j / mean(R)), much as Adam will weigh it. R and
   C are running means of s² over a matrix's rows and columns, as in Adafactor (Shazeer, Stern 2018,
   arXiv 1804.04235). All nodes know them without a message. In a lookup table, R or C has a
   floor.
2. An element that stayed in the residual is a sum of old gradients, of which momentum would
   already have applied a share q (`_overdue_shares`). To catch up, q s is added to Adam's first
   moment for one step.
3. Every residual decays by `RESIDUAL_DECAY` in each optimizer step, if `needs_decay`.

Shapes: R rows and C columns of a matrix, F rows and columns of all matrices, K received elements.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.kernel_threads import map_over_items
from hpctrain.compress.topk.error_feedback_gpu import numpy_to_device
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.compress.topk.sparse_vector import SparseVector
from hpctrain.exchange.topk.lookup_tables import COLUMNS, ROWS, LookupTableFinder
from hpctrain.optimizer.first_moment import FirstMoment
from hpctrain.params.dtensor import local_shard
from hpctrain.params.flat import FlatModel
from hpctrain.state import StridedRange

RESIDUAL_DECAY = 0.97
_SQUARES_DECAY = 0.99
_MIN_SQUARE = 1e-16
"""The square of Adam's usual eps. It bounds the weight of a row whose gradients were all zero."""
_TABLE_FLOOR = 0.25
"""The least R of a lookup table's row, relative to the mean. Rare rows would otherwise take the
place of all other gradients. An output layer needs its rare rows, so it has no floor.
"""
_MIN_SENT_PER_ROW = 0.2
"""Elements per step. A running mean over 100 steps then rests on 20 from each node."""
_MIN_STARVED_SHARE = 0.25
_MIN_VOCABULARY_ASPECT = 5
"""The rows per column from which a matrix may be an output layer. Hidden layers have up to 4."""
_MAX_SQUARE = 1e30
"""Keeps the running means finite if the square of a finite gradient overflows."""


@dataclass(frozen=True)
class _Matrix:
    """A compressed parameter, viewed as a matrix in the order of its memory."""

    height: int
    width: int
    rows: slice
    columns: slice
    """The slices for the matrix's rows and columns in vectors of length F, such as `squares_F`."""


@dataclass(frozen=True)
class _Received:
    """Describes the non-zero elements of one matrix's summed gradient for the next Adam step."""

    counts_R: Tensor
    """The number of non-zero elements in each row, as int64."""
    min_rate: float
    """A lower bound on the probability that an element is sent in a step."""
    entries: SparseVector | None
    """Those elements, coalesced; None if the whole matrix is to be visited."""
    is_received_RC: Tensor | None
    """True at those elements, if there are no `entries` and a low-rank part fills the others."""


class AdamRule:
    """Provides the weights of top-k's selection, and corrects Adam's momentum for late gradients.

    An element that stayed in the residual reaches Adam late. Its "overdue" share is the part that
    momentum would already have applied without that delay. All methods are local.

    Args:
        flat: The model.
        positions: The ascending indices of the parameters that top-k may compress.
        density: The first value of that attribute.

    Attributes:
        squares_F: R and C of all matrices, identical on all ranks. Each step makes a new tensor, so
            a rollback needs only the old one.
        tables: `ROWS` or `COLUMNS` by the position of each lookup table. They take effect with the
            next `set_squares`.
        table_finder: Finds the lookup tables in the gradients.
        loss_scale: The factor of a `GradScaler` on the gradients that are being exchanged.
        density: The fraction of the elements that a node sends, after any warm-up.
        has_low_rank_part: True if the optimizer's gradient also holds a low-rank part. That has not
            waited, so only the elements that top-k has delivered are corrected.
        is_portable: True if the weights must be bitwise identical on all CPUs, because messages are
            decoded with them. The order of torch's sums depends on the processor's vector width.
    """

    def __init__(self, flat: FlatModel, positions: Sequence[int], density: float = 1.0) -> None:
        self.density = density
        self.has_low_rank_part = False
        self.is_portable = False
        self._flat = flat
        self._matrices: dict[int, _Matrix] = {}
        table = []
        n_factors = 0
        for position in positions:
            region = flat.slices[position]
            height, width = as_matrix_shape(flat, position)
            rows = slice(n_factors, n_factors + height)
            columns = slice(rows.stop, rows.stop + width)
            self._matrices[position] = _Matrix(height, width, rows, columns)
            table.append((region.start, n_factors, height, width))
            n_factors = columns.stop
        self._tall = {
            i for i, m in self._matrices.items() if m.height >= _MIN_VOCABULARY_ASPECT * m.width
        }
        self._matrices_4M = np.array(table, np.int64).T.copy()
        self._factors_F = flat.grads_P.new_empty(n_factors)
        self._row_factors = {i: self._factors_F[m.rows] for i, m in self._matrices.items()}
        self._received: dict[int, _Received] = {}
        self.tables: Mapping[int, int] = {}
        self.table_finder = LookupTableFinder(flat, positions)
        self.loss_scale = 1.0
        self.set_squares(torch.zeros_like(self._factors_F))

    @property
    def needs_decay(self) -> bool:
        """False if a low-rank part takes the place of the residual's decay.

        A model with an output layer over a vocabulary trains clearly worse without the decay.
        """
        return not self.has_low_rank_part or not self._tall.issubset(self.tables)

    def weights(self, start: int, stop: int) -> SelectionWeights:
        """Return the selection's weights for the elements [start, stop) of the flat vector."""
        span = StridedRange.contiguous(start, stop)
        return SelectionWeights(self._factors_F, self._matrices_4M, span)

    def set_squares(self, squares_F: Tensor) -> None:
        """Replace the running means, and compute the selection's weights from them."""
        self.squares_F = squares_F
        self._earlier_squares_F = squares_F
        """The running means without the last step's contribution."""
        if self.tables and self._has_starved_tables():
            self._factors_F.fill_(1.0)
            return
        floored_F = torch.add(squares_F, _MIN_SQUARE, out=self._factors_F)
        for position, matrix in self._matrices.items():
            rows_R = self._row_factors[position]
            rows_R /= self._mean(rows_R)
            kind = self.tables.get(position)
            if kind == ROWS:
                rows_R.clamp_(min=_TABLE_FLOOR)
            elif kind == COLUMNS:
                columns_C = floored_F[matrix.columns]
                columns_C.clamp_(min=_TABLE_FLOOR * self._mean(columns_C))
        floored_F.clamp_(min=1.0 / _MAX_SQUARE).rsqrt_()

    def _mean(self, vector: Tensor) -> Tensor | float:
        return float(vector.numpy().mean()) if self.is_portable else vector.mean()

    def _has_starved_tables(self) -> bool:
        """Return True if much of the model lies in tables whose rows are hardly ever received.

        The running means are then mostly noise, and an unweighted selection trains better.
        """
        total = starved = 0
        for position, matrix in self._matrices.items():
            size = matrix.height * matrix.width
            total += size
            per_input = matrix.height if self.tables.get(position) == COLUMNS else matrix.width
            if position in self.tables and self.density * per_input < _MIN_SENT_PER_ROW:
                starved += size
        return starved >= _MIN_STARVED_SHARE * total

    def scale_last_sum(self, factor: float) -> None:
        """Recompute the running means as if the last gradient had been multiplied by `factor`.

        This is called after that gradient was clipped as an outlier.
        """
        earlier_F = self._earlier_squares_F
        if self.is_portable:  # only some processors fuse the two operations of `lerp`
            self.set_squares(earlier_F + (self.squares_F - earlier_F) * factor**2)
        else:
            self.set_squares(torch.lerp(earlier_F, self.squares_F, factor**2))

    def record_sum(
        self,
        read_sum: Callable[[int], Tensor | SparseVector],
        densities: Mapping[int, float],
        step: int,
        *,
        accumulates: bool,
    ) -> None:
        """Update the running means from the received sum, and count its elements.

        Args:
            read_sum: Returns a parameter's summed gradient as a vector, given its index.
            densities: The fraction that each node has sent of each parameter's bucket.
            step: The number of earlier sparse optimizer steps, which bounds an element's wait.
            accumulates: True if the optimizer's next step also gets the previous sum.
        """
        earlier = self._received if accumulates else {}
        self._received = {}
        sums = {position: read_sum(position) for position in self._matrices}
        sparse = {i: total for i, total in sums.items() if isinstance(total, SparseVector)}
        sparse_squares = self._sum_sparse_squares(sparse)
        fresh = []
        for position, matrix in self._matrices.items():
            total = sums[position]
            if isinstance(total, SparseVector):
                counts, rows, columns = sparse_squares[position]
                counts_R = torch.from_numpy(counts)
                # NumPy's calls take less time than torch's, which matters for small models.
                means = np.concatenate([rows / matrix.width, columns / matrix.height])
                fresh.append(torch.from_numpy(means))
            else:
                sum_RC = total.view(matrix.height, -1)
                counts_R, rows_R, columns_C = _sum_dense_squares(sum_RC, portable=self.is_portable)
                fresh += [rows_R / matrix.width, columns_C / matrix.height]
            entries = sparse.get(position)
            marked: list[Tensor | SparseVector | None] = [total]
            if before := earlier.get(position):
                counts_R = torch.maximum(counts_R, before.counts_R)
                entries = None
                marked.append(before.entries or before.is_received_RC)
            is_received_RC = None
            if self.has_low_rank_part and entries is None and densities[position] < 1.0:
                is_received_RC = _mark_nonzeros(marked).view(matrix.height, -1)
            # No element can have been in the residual for more steps than the run has made.
            min_rate = max(densities[position], 1 / (step + 1))
            self._received[position] = _Received(counts_R, min_rate, entries, is_received_RC)

        fresh_F = torch.cat(fresh).div_(self.loss_scale**2).clamp_(max=_MAX_SQUARE).float()
        decayed_F = self.squares_F * _SQUARES_DECAY
        self.set_squares(decayed_F + fresh_F * (1.0 - _SQUARES_DECAY))
        self._earlier_squares_F = decayed_F

    def _sum_sparse_squares(
        self, sums: Mapping[int, SparseVector]
    ) -> dict[int, tuple[np.ndarray, ...]]:
        """Return the results of `_sum_dense_squares` for sparse sums, which the threads share."""

        def sum_squares(position: int) -> tuple[np.ndarray, ...]:
            return sums[position].sum_squares_as_matrix(self._matrices[position].width)

        sizes = [len(total.indices_K) for total in sums.values()]
        return dict(zip(sums, map_over_items(sum_squares, list(sums), sizes), strict=True))

    def overdue_shares(self, position: int, beta: float) -> np.ndarray:
        """Return the (K,) overdue share of each entry of a parameter's sparse sum, on a CPU.

        An optimizer that adds them itself does not need `paying_overdue_momentum`.
        """
        received = self._received[position]
        width = self._matrices[position].width
        shares = _overdue_shares(width, received.min_rate, beta)
        counts_R = received.counts_R.numpy()
        return shares.take(counts_R).repeat(counts_R)

    def discard_sum(self) -> None:
        """Cancel the momentum correction for the last gradient, which was discarded."""
        self._received = {}

    @contextmanager
    def paying_overdue_momentum(
        self,
        moments: Mapping[int, FirstMoment],
        gradients: Mapping[int, Tensor | None],
        grad_scale: Tensor | None = None,
        found_inf: Tensor | None = None,
    ) -> Iterator[None]:
        """Add the overdue share of each gradient to its first moment, within a `with` block.

        Args:
            moments: The first moments of the optimizer that steps in the block, by parameter index.
            gradients: The same parameters' gradients, after clipping.
            grad_scale: The scalar by which a fused optimizer will divide the gradients in place.
            found_inf: A scalar that is not zero if a fused optimizer will skip the step.
        """

        @functools.cache  # many matrices have the same width
        def find_shares(width: int, min_rate: float, beta: float, device: torch.device) -> Tensor:
            return numpy_to_device(_overdue_shares(width, min_rate, beta), device)

        with ExitStack() as stack:
            for position, received in self._received.items():
                moment = moments.get(position)
                gradient = gradients.get(position)
                if moment is None or moment.values is None or gradient is None:
                    continue
                if received.min_rate == 1.0:
                    continue  # no element was delayed, so no correction is needed
                matrix = self._matrices[position]
                moment_RC = self._in_memory_order(position, moment.values).view(matrix.height, -1)
                gradient_RC = self._in_memory_order(position, gradient).reshape_as(moment_RC)
                shares = find_shares(matrix.width, received.min_rate, moment.beta, moment_RC.device)
                shares_R = shares[received.counts_R]
                if moment.maximize:
                    shares_R.neg_()
                if received.entries is None or moment_RC.dtype != torch.float32:
                    keep = received.is_received_RC
                    if self.has_low_rank_part and received.entries:
                        keep = _mark_nonzeros([received.entries]).view_as(moment_RC)
                    arguments = moment_RC, gradient_RC, shares_R, grad_scale, found_inf, keep
                    stack.enter_context(_adding_dense(*arguments))
                elif not found_inf:  # on a CPU, reading the flag costs nothing
                    if grad_scale is not None:
                        shares_R /= grad_scale
                    stack.enter_context(_adding_sparse(moment_RC, gradient_RC, shares_R, received))
            yield

    def _in_memory_order(self, position: int, tensor: Tensor) -> Tensor:
        """Return a real view of a parameter's gradient or moment, ordered as the flat vector is."""
        tensor = local_shard(tensor)
        if tensor.is_complex():
            return torch.view_as_real(tensor)
        is_channels_last = not self._flat.parameters[position].is_contiguous()
        return tensor.movedim(1, -1) if is_channels_last else tensor


def as_matrix_shape(flat: FlatModel, position: int) -> tuple[int, int]:
    """Return the rows and columns of a parameter that is viewed in the order of its memory."""
    # Leading dimensions of size 1, as in a position embedding, are skipped: with a single row, a
    # column would be a single element.
    height = next((size for size in flat.shapes[position] if size > 1), 1)
    region = flat.slices[position]  # a complex element has two entries
    return height, (region.stop - region.start) // height


def _mark_nonzeros(vectors: Sequence[Tensor | SparseVector | None]) -> Tensor:
    """Return an (N,) mask of the elements that are not zero in one of the vectors."""
    masks = []
    for vector in vectors:
        if isinstance(vector, SparseVector):
            masks.append(torch.zeros(vector.n, dtype=torch.bool, device="cpu"))
            masks[-1].numpy()[vector.indices_K] = True
        elif vector is not None:
            masks.append(vector.flatten() != 0)
    return functools.reduce(torch.logical_or, masks)


@functools.lru_cache(maxsize=64)
def _overdue_shares(width: int, min_rate: float, beta: float) -> np.ndarray:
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


def _sum_dense_squares(sum_RC: Tensor, *, portable: bool) -> tuple[Tensor, Tensor, Tensor]:
    """Return each row's number of non-zeros, and the sums of squares of the rows and columns."""
    squares_RC = sum_RC.square()
    if portable:
        with np.errstate(over="ignore"):  # the caller limits the sums
            rows_R, columns_C = (torch.from_numpy(squares_RC.numpy().sum(axis)) for axis in (1, 0))
        return sum_RC.count_nonzero(1), rows_R, columns_C
    return sum_RC.count_nonzero(1), squares_RC.sum(1), squares_RC.sum(0)


@contextmanager
def _adding_sparse(
    moment_RC: Tensor, gradient_RC: Tensor, shares_R: Tensor, received: _Received
) -> Iterator[None]:
    """Add each row's share of the received elements to the moment, within a `with` block."""
    entries = received.entries
    assert entries is not None
    overdue_K = shares_R.numpy().repeat(received.counts_R.numpy())
    overdue_K *= gradient_RC.take(torch.from_numpy(entries.indices_K)).numpy()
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
    grad_scale: Tensor | None,
    found_inf: Tensor | None,
    is_received_RC: Tensor | None,
) -> Iterator[None]:
    """Add each row's share of the gradient to the moment, within a `with` block.

    The product is computed twice, because keeping it would take as much memory as the gradient.
    """

    def add(factors_R: Tensor, sign: int) -> None:
        is_added = is_received_RC
        if found_inf is not None:
            is_added = found_inf == 0 if is_added is None else is_added & (found_inf == 0)
        added_RC = gradient_RC if is_added is None else gradient_RC.where(is_added, 0.0)
        moment_RC.addcmul_(added_RC, factors_R.unsqueeze(1), value=sign)

    add(shares_R if grad_scale is None else shares_R / grad_scale, sign=1)
    try:
        yield
    finally:
        add(shares_R, sign=-1)  # by now the optimizer has divided the gradient by `grad_scale`
