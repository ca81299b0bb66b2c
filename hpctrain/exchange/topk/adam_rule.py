"""Adapts top-k sparsification to an Adam optimizer that receives the sparse gradient.

This rule is hpctrain's own. With s the summed sparse gradient that all nodes receive:

1. Every selection ranks |residual_ij| / sqrt(R_i C_j / mean(R)), much as Adam will weigh it. R and
   C are running means of s² over a matrix's rows and columns, as in Adafactor (Shazeer, Stern 2018,
   arXiv 1804.04235). All nodes know them without a message. In a lookup table, R or C has a
   floor.
2. An element that stayed in the residual is a sum of old gradients, of which momentum would
   already have applied a share q (`overdue_shares`). To catch up, q s is added to Adam's first
   moment for one step.
3. Every residual decays by `RESIDUAL_DECAY` in each optimizer step, if `needs_decay`.

Shapes: R rows and C columns of a matrix, F rows and columns of all matrices, K received elements.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.topk.matrices import (
    COLUMNS,
    MAX_SQUARE,
    Arrivals,
    Matrices,
    Overdue,
    overdue_shares,
)
from hpctrain.compress.topk.matrix_kernels import MatrixKernels
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.exchange.topk.lookup_tables import MIN_VOCABULARY_ASPECT, LookupTableFinder
from hpctrain.optimizer.first_moment import FirstMoment
from hpctrain.params.dtensor import local_shard
from hpctrain.params.flat import FlatModel
from hpctrain.state import StridedRange

RESIDUAL_DECAY = 0.97
_SQUARES_DECAY = 0.99
_MIN_SENT_PER_ROW = 0.2
"""Elements per step. A running mean over 100 steps then rests on 20 from each node."""
_MIN_STARVED_SHARE = 0.25


class AdamRule:
    """Provides the weights of top-k's selection, and corrects Adam's momentum for late gradients.

    An element that stayed in the residual reaches Adam late. Its "overdue" share is the part that
    momentum would already have applied without that delay. All methods are local.

    Args:
        flat: The model.
        positions: The ascending indices of the parameters that top-k may compress.
        kernels: The implementation of the passes over the matrices.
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
        arrivals: Describes the sums that the optimizer's next step gets; None if it gets none.
    """

    def __init__(
        self,
        flat: FlatModel,
        positions: Sequence[int],
        kernels: MatrixKernels,
        density: float = 1.0,
    ) -> None:
        self.density = density
        self.has_low_rank_part = False
        self._flat = flat
        self._kernels = kernels
        shapes = {i: (flat.slices[i].start, *as_matrix_shape(flat, i)) for i in positions}
        self.matrices = Matrices(shapes)
        self._matrices = self.matrices.by_position
        whole = {i: as_matrix_shape(flat, i, whole=True) for i in positions}
        self._tall = {i for i, (m, n) in whole.items() if m >= MIN_VOCABULARY_ASPECT * n}
        self._factors_F = flat.grads_P.new_empty(self.matrices.n_lines)
        self.arrivals: Arrivals | None = None
        self._min_rates: dict[int, float] = {}
        """For each matrix, a lower bound on the probability that an element is sent in a step."""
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
        return SelectionWeights(self._factors_F, self.matrices.table_4M, span)

    def set_squares(self, squares_F: Tensor) -> None:
        """Replace the running means, and compute the selection's weights from them."""
        self.squares_F = squares_F
        self._earlier_squares_F = squares_F
        """The running means without the last step's contribution."""
        if self.tables and self._has_starved_tables():
            self._factors_F.fill_(1.0)
        else:
            self._kernels.weigh_lines(self._factors_F, squares_F, self.matrices, self.tables)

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
        if self.matrices.is_portable:  # only some processors fuse the two operations of `lerp`
            self.set_squares(earlier_F + (self.squares_F - earlier_F) * factor**2)
        else:
            self.set_squares(torch.lerp(earlier_F, self.squares_F, factor**2))

    def record_sum(self, arrivals: Arrivals, densities: Mapping[int, float], step: int) -> None:
        """Update the running means from the received sum.

        Args:
            arrivals: Describes that sum.
            densities: The fraction that each node has sent of each parameter's bucket.
            step: The number of earlier sparse optimizer steps, which bounds an element's wait.
        """
        self.arrivals = arrivals
        # No element can have been in the residual for more steps than the run has made.
        self._min_rates = {i: max(densities[i], 1 / (step + 1)) for i in self._matrices}
        fresh_F = (arrivals.mean_squares_F / self.loss_scale**2).clamp_(max=MAX_SQUARE).float()
        decayed_F = self.squares_F * _SQUARES_DECAY
        self.set_squares(decayed_F + fresh_F * (1.0 - _SQUARES_DECAY))
        self._earlier_squares_F = decayed_F

    def overdue_shares(self, position: int, beta: float) -> np.ndarray:
        """Return the (K,) overdue share of each entry of a parameter's sparse sum, on a CPU.

        An optimizer that adds them itself does not need `paying_overdue_momentum`.
        """
        assert self.arrivals is not None
        matrix = self._matrices[position]
        shares = overdue_shares(matrix.width, self._min_rates[position], beta)
        counts_R = self.arrivals.counts_F.numpy()[matrix.rows]
        return shares.take(counts_R).repeat(counts_R)

    def discard_sum(self) -> None:
        """Cancel the momentum correction for the last gradient, which was discarded."""
        self.arrivals = None

    def paying_overdue_momentum(
        self,
        moments: Mapping[int, FirstMoment],
        gradients: Mapping[int, Tensor | None],
        grad_scale: Tensor | None = None,
        found_inf: Tensor | None = None,
    ) -> AbstractContextManager[None]:
        """Add the overdue share of each gradient to its first moment, within a `with` block.

        Args:
            moments: The first moments of the optimizer that steps in the block, by parameter index.
            gradients: The same parameters' gradients, after clipping.
            grad_scale: The scalar by which a fused optimizer will divide the gradients in place.
            found_inf: A scalar that is not zero if a fused optimizer will skip the step.
        """
        if self.arrivals is None:
            return nullcontext()
        overdue = {}
        for position, min_rate in self._min_rates.items():
            moment = moments.get(position)
            gradient = gradients.get(position)
            if moment is None or moment.values is None or gradient is None:
                continue
            if min_rate == 1.0:
                continue  # no element was delayed, so no correction is needed
            height = self._matrices[position].height
            moment_RC = self._in_memory_order(position, moment.values).view(height, -1)
            gradient_RC = self._in_memory_order(position, gradient).reshape(height, -1)
            rates = min_rate, moment.beta
            overdue[position] = Overdue(moment_RC, gradient_RC, *rates, moment.maximize)
        arguments = self.matrices, self.arrivals, grad_scale, found_inf
        return self._kernels.adding_overdue(overdue, *arguments)

    def _in_memory_order(self, position: int, tensor: Tensor) -> Tensor:
        """Return a real view of a parameter's gradient or moment, ordered as the flat vector is."""
        tensor = local_shard(tensor)
        if tensor.is_complex():
            return torch.view_as_real(tensor)
        is_channels_last = not self._flat.parameters[position].is_contiguous()
        return tensor.movedim(1, -1) if is_channels_last else tensor


def as_matrix_shape(flat: FlatModel, position: int, *, whole: bool = False) -> tuple[int, int]:
    """Return the rows and columns of a parameter that is viewed in the order of its memory.

    Of a sharded parameter, they are those of this rank's shard, unless `whole` is set.
    """
    shape = flat.whole_shapes[position] if whole else flat.shapes[position]
    # Leading dimensions of size 1, as in a position embedding, are skipped: with a single row, a
    # column would be a single element.
    height = next((size for size in shape if size > 1), 1)
    entries_per_element = 2 if flat.parameters[position].is_complex() else 1
    return height, entries_per_element * shape.numel() // height
