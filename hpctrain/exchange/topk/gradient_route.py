"""Where top-k reads the gradient, and where it leaves the sum."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

import torch
from torch import Tensor

from hpctrain.compress.topk.accumulator_terms import BorrowedGradient
from hpctrain.compress.topk.low_rank_bases import Bases
from hpctrain.compress.topk.matrices import GradientMove, Matrices
from hpctrain.compress.topk.matrix_kernels import MatrixKernels
from hpctrain.compress.topk.sparse_vector import SparseVector
from hpctrain.exchange.buckets import GradientBucket
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.senders import Senders
from hpctrain.optimizer import AdamW
from hpctrain.params.flat import FlatModel

if TYPE_CHECKING:
    from hpctrain.exchange.config import TopkSettings

_MAX_SPARSE_DENSITY = 0.05
"""Up to this density, visiting the received elements is faster than a pass over all elements."""


@dataclass(frozen=True)
class GradientRoute:
    """The way of a step's gradient through top-k. All routes give the same sum."""

    source: Literal["vector", "gathered", "borrowed", "autograd"]
    """Where the selection reads the gradient. Only a CPU rank that is a sender of its own can leave
    the flat "vector". It then reads what DDP lends it ("borrowed"), or even the tensors that
    "autograd" has allocated, if nothing else needs a flat gradient. On a GPU, what DDP lends is
    "gathered" into the vector by the pass that takes the low-rank part.
    """
    target: Literal["weights", "gradient", "entries"]
    """The sum is subtracted from the "weights", or overwrites the "gradient", or stays a list of
    "entries" for `SparseAdamWOptimizer`.
    """
    overwrites_residual: bool
    """True if a step may compute in the residual itself, because no step is ever discarded."""


def choose_route(
    config: TopkSettings, context: ExchangeContext, senders: Senders, *, selects: bool
) -> GradientRoute:
    """Return the route with the fewest passes over the gradient. Local.

    Args:
        config: The [exchange] section.
        context: The model and the optimizer settings.
        senders: The nodes or ranks that select elements.
        selects: False if every step is dense, as on a single node.
    """
    optimizer = context.optimiser
    is_private = context.on_host and context.has_private_gradient
    target: Literal["weights", "gradient", "entries"]
    if config.gives == "update":
        target = "weights"
    elif is_private and selects and type(optimizer) is AdamW and not optimizer.group:
        target = "entries"
    else:
        target = "gradient"

    source: Literal["vector", "gathered", "borrowed", "autograd"]
    if not context.on_host:
        source = "gathered"
    elif senders.intra_comm.size > 1 or context.flat.has_bfloat16:
        source = "vector"
    elif is_private and target != "gradient":
        source = "autograd"
    else:
        source = "borrowed"

    # The measurement of xi reads the old residual.
    return GradientRoute(source, target, target == "entries" and not config.xi_every)


class Gradients:
    """Finds each parameter's gradient and sum on the `route`. All methods are local.

    Attributes:
        borrowed: The (N,) gradients that DDP has lent in this step, by the parameter's index. They
            are read times `borrowed_scale`, and overwritten with their sums.
        entries: The last step's coalesced sums, where they are kept as entries.
    """

    def __init__(
        self,
        flat: FlatModel,
        buckets: Sequence[GradientBucket],
        route: GradientRoute,
        kernels: MatrixKernels,
    ) -> None:
        self.buckets = buckets
        self.route = route
        self.borrowed: dict[int, Tensor] = {}
        self.borrowed_scale = 1.0
        self.entries: dict[int, SparseVector] = {}
        self._flat = flat
        self._kernels = kernels
        self._gathers = route.source == "gathered"
        self._in_vector = [flat.grads_P[region] for region in flat.slices]

    def take(self, bucket: int, bases: Bases | None) -> None:
        """Bring a bucket's gradient to where it is summed, without its low-rank part."""
        moves = {}
        for position in self.buckets[bucket].parameters:
            borrowed_N = self.borrowed.get(position)
            if self._gathers and borrowed_N is not None:
                moves[position] = GradientMove(borrowed_N, self._in_vector[position])
            elif bases and position in bases.layout.places:
                moves[position] = self._plan_in_place(position)
        self._kernels.take_gradients(moves, self.borrowed_scale if self._gathers else 1.0, bases)
        if bases and not self._gathers and self.borrowed_scale != 1.0:
            for position in moves.keys() & self.borrowed.keys():
                bases.scale_factors(position, self.borrowed_scale)

    def _plan_in_place(self, position: int) -> GradientMove:
        if (borrowed_N := self.borrowed.get(position)) is not None:
            return GradientMove(borrowed_N, borrowed_N)
        region = self._flat.slices[position]
        parameter = self._flat.parameters[position]
        ((_, gradient_N),) = self._flat.gradient_parts(region.start, region.stop)
        gradients = self._flat.autograd_gradients
        if not (gradients and gradients.is_read_in_place(parameter)):
            return GradientMove(gradient_N, gradient_N)
        # Autograd's tensor may share its memory with one that the backward pass still needs.
        rest_N = torch.empty_like(gradient_N)
        parameter.grad = rest_N.as_strided(parameter.shape, parameter.stride())
        return GradientMove(gradient_N, rest_N)

    def locate(self, bucket: int) -> BorrowedGradient | None:
        """Return a bucket's gradient after `take`, if it is outside the flat vector."""
        if self.route.source in ("vector", "gathered"):
            return None
        region = self.buckets[bucket]
        if region.parameters[0] in self.borrowed:
            slices = self._flat.slices
            parts = [(slices[i].start, self.borrowed[i]) for i in sorted(region.parameters)]
        elif self._flat.autograd_gradients:
            parts = self._flat.gradient_parts(region.start, region.stop)
            self._flat.release_gradients(region.parameters)
        else:
            return None
        by_offset = {start - region.start: part_N for start, part_N in parts}
        return BorrowedGradient(by_offset, self.borrowed_scale)

    def reserve_vector(self) -> None:
        """Note that this step writes to the flat vector, even if autograd's tensors bypass it."""
        if self.route.source == "autograd" and self._flat.autograd_gradients:
            self._flat.autograd_gradients.occupies_vector = True

    def put_entries(self, bucket: GradientBucket, total: SparseVector, density: float) -> None:
        """Make a coalesced sum the gradient of a bucket's parameters, or keep it for AdamW."""
        is_written = self.route.target == "gradient"
        for position in bucket.parameters:
            region = self._flat.slices[position]
            part = total.narrow(region.start - bucket.start, region.stop - bucket.start)
            if not is_written or density <= _MAX_SPARSE_DENSITY:
                self.entries[position] = part
            if is_written:
                part.add_to(self.find_sum(position).zero_().numpy())

    def find_sum(self, position: int) -> Tensor:
        """Return the (N,) memory to which a parameter's sum is written."""
        if self._gathers:
            return self._in_vector[position]
        return self.borrowed.get(position, self._in_vector[position])

    def list_sums(self, bases: Bases | None, matrices: Matrices | None) -> dict[int, GradientMove]:
        """Return the sums that the last pass must describe, add to, or hand back to DDP."""
        positions = set(self.borrowed if self._gathers else ())
        positions.update(bases.layout.places if bases else ())
        positions.update(matrices.by_position if matrices else ())
        moves = {}
        for position in sorted(positions):
            sum_N = self.find_sum(position)
            entries = self.entries.get(position)
            stays_entries = entries is not None and self.route.target == "entries"
            target_N = None if stays_entries else self.borrowed.get(position, sum_N)
            moves[position] = GradientMove(sum_N, target_N, entries)
        return moves

    def close(self) -> None:
        """Let go of the flat vector, which may lie in shared memory."""
        self._in_vector = []
