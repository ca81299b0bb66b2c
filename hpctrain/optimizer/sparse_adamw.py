"""AdamW on a CPU that reads top-k's sum as a list of entries, and still updates every element.

The norm and the clipping visit only the entries, so the update is the only pass over the model. It
also expands the low-rank part from its factors, a few elements at a time.
Unlike torch's kernels, it gives bitwise identical weights on any processor and with any number of
threads. The state is that of `AdamWOptimizer`.
"""

from __future__ import annotations

import functools
import math
from bisect import bisect_right
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol, cast

import numpy as np

from hpctrain.compress.kernel_threads import map_over_items, map_over_ranges
from hpctrain.compress.numba_fallback import ChosenKernel
from hpctrain.compress.topk.factored_matrix import FactoredMatrix, add_product_with_numpy
from hpctrain.compress.topk.sparse_vector import SparseVector
from hpctrain.optimizer.adamw import AdamWOptimizer
from hpctrain.params.flat import FlatModel

if TYPE_CHECKING:
    from torch import Tensor

    from hpctrain.optimizer.config import AdamW

_BLOCK = 1 << 15
"""The number of elements on which NumPy works at a time, so that they stay in the cache."""
_SHORT = 1 << 12
"""Copying a shorter gradient takes less time than a call of its own."""
_MIN_NORMAL = np.finfo(np.float32).tiny
_NO_FLOATS = np.empty(0, np.float32)
_NO_INDICES = np.empty(0, np.int64)
_NO_FACTORS = (np.empty((0, 0), np.float32),) * 2

_Arrays = tuple[np.ndarray, ...]


class SparseGradientSource(Protocol):
    """Interface of a gradient exchange that leaves its sum sparse."""

    kernel: ChosenKernel
    low_rank_parts: dict[int, FactoredMatrix]
    """What must be added to a sparse `summed_gradient`, by the parameter's index."""

    def summed_gradient(self, position: int) -> Tensor | SparseVector:
        """Return a parameter's gradient of this step, as an (N,) tensor or a coalesced vector."""

    def overdue_shares(self, position: int, beta: float) -> np.ndarray | None:
        """Return the (K,) share of each entry that joins the first moment for one step, if any."""


class SparseAdamWOptimizer(AdamWOptimizer):
    """AdamW that takes its gradient from `source` instead of the flat gradient vector."""

    def __init__(self, flat: FlatModel, config: AdamW, source: SparseGradientSource) -> None:
        super().__init__(
            flat,
            shard=None,
            betas=config.betas,
            eps=config.eps,
            weight_decay=config.weight_decay,
            clip_norm=config.clip_norm,
            half_life_batch=config.half_life_batch,
        )
        self._source = source
        self._clip_factor = 1.0
        self._sums: list[np.ndarray | SparseVector] = []
        """Each parameter's gradient, from the clipping of a step until its update."""
        self._stops = [region.stop for region in flat.slices]
        vectors = [vector.numpy() for vector in (flat.params_P, *self.vectors.values())]
        self._states = [tuple(vector[region] for vector in vectors) for region in flat.slices]
        self._update: Callable[..., None] = update_with_numpy
        if source.kernel == "numba":
            from hpctrain.compress.topk.apply_numba import update_with_adamw

            self._update = update_with_adamw

    def _clip_grad_norm(self, max_norm: float) -> float:
        """Return the gradient's norm, and note the factor by which the update must scale it."""
        blocks = []
        short = [_NO_FLOATS]
        self._sums = self._read_sums()
        for gradient in self._sums:
            values = gradient.values_K if isinstance(gradient, SparseVector) else gradient
            if len(values) < _SHORT:
                short.append(values)
            else:
                starts = range(0, len(values), _BLOCK)
                blocks += [values[start : start + _BLOCK] for start in starts]
        blocks.append(np.concatenate(short))
        squares = map_over_items(_sum_squares, blocks, [len(block) for block in blocks])
        for position, part in self._source.low_rank_parts.items():
            squares.append(_sum_added_squares(part, cast("SparseVector", self._sums[position])))
        norm = math.sqrt(max(math.fsum(squares), 0.0))
        self._clip_factor = max_norm / norm if norm > max_norm else 1.0
        return norm

    def _update_used_params(self, unreached: Sequence[int], lr: float, batch: int | None) -> None:
        used = set(range(len(self._states))).difference(unreached)
        sums = self._sums or self._read_sums()
        self._sums = []
        gradients = {position: self._unpack_gradient(position, sums[position]) for position in used}
        compute_factors = functools.cache(self._compute_factors)  # most parameters have the same
        missed, samples_missed = self._missed.tolist()
        factors = {
            i: compute_factors(lr, batch, self._decays[i], missed[i], samples_missed[i])
            for i in used
        }

        def update_range(start: int, stop: int) -> None:
            for position in range(bisect_right(self._stops, start), len(self._stops)):
                region = self._flat.slices[position]
                if region.start >= stop:
                    break
                if position in used:
                    first = max(start, region.start) - region.start
                    last = min(stop, region.stop) - region.start
                    state = self._states[position]
                    self._update(state, gradients[position], factors[position], first, last)

        map_over_ranges(update_range, self._flat.n_params, unit_elements=1)
        self._count_missed_update(unreached, batch)

    def _read_sums(self) -> list[np.ndarray | SparseVector]:
        sums = map(self._source.summed_gradient, range(len(self._states)))
        return [total if isinstance(total, SparseVector) else total.numpy() for total in sums]

    def _unpack_gradient(self, position: int, gradient: np.ndarray | SparseVector) -> _Arrays:
        """Return a parameter's gradient in the form that `update_with_numpy` takes."""
        if not isinstance(gradient, SparseVector):
            return gradient, _NO_INDICES, _NO_FLOATS, _NO_FLOATS, *_NO_FACTORS
        shares_K = self._source.overdue_shares(position, self._b1)
        if shares_K is None:
            shares_K = _NO_FLOATS
        part = self._source.low_rank_parts.get(position)
        factors = (part.left_JR.numpy(), part.right_JC.numpy()) if part else _NO_FACTORS
        return _NO_FLOATS, gradient.indices_K, gradient.values_K, shares_K, *factors

    def _compute_factors(
        self,
        lr: float,
        batch: int | None,
        weight_decay: float,
        missed: float,
        samples_missed: float,
    ) -> np.ndarray:
        """Return the scalars of a parameter's update, in the order of `update_with_numpy`."""
        updates = self._updates - missed
        decays = updates if batch is None else (self._samples - samples_missed) / batch
        beta1 = self._b1
        beta2 = self._b2 ** self._momentum_decay_exponent(batch)
        root_scale = 1.0 / math.sqrt(1.0 - beta2**decays)
        shrink = 1.0 - lr * weight_decay
        rate = lr / (1.0 - beta1**updates)
        betas = (beta1, 1.0 - beta1, beta2, 1.0 - beta2)
        factors = (self._clip_factor, *betas, root_scale, self._eps, shrink, rate)
        return np.array(factors, np.float32)


def _sum_squares(values: np.ndarray) -> float:
    """Sum the squares in float64. Unlike a dot product, NumPy's sum has a fixed order."""
    return float(np.square(values, dtype=np.float64).sum())


def _sum_added_squares(part: FactoredMatrix, entries: SparseVector) -> float:
    """Return by how much the low-rank part changes the entries' squared norm."""
    # The part's terms are orthogonal to each other, so their squared norms add up.
    left_J = np.square(part.left_JR.numpy(), dtype=np.float64).sum(axis=1)
    right_J = np.square(part.right_JC.numpy(), dtype=np.float64).sum(axis=1)
    products_K = np.multiply(part.take(entries.indices_K), entries.values_K, dtype=np.float64)
    return float((left_J * right_J).sum() + 2 * products_K.sum())


def update_with_numpy(
    state: _Arrays, gradient: _Arrays, factors: np.ndarray, start: int, stop: int
) -> None:
    """Update the elements [start, stop) of one parameter with AdamW, in place.

    Source: Loshchilov, Hutter 2017 (arXiv 1711.05101, algorithm 2).

    Args:
        state: The (N,) weights, first moments and second moments.
        gradient: The (N,) dense gradient, and then the (K,) ascending indices, values and overdue
            shares of a sparse one, and the two factors of its low-rank part. Those that are absent
            are empty.
        factors: The float32 scalars that are named below; they include the bias corrections.
        start: The first element.
        stop: The end of the range.
    """
    dense_N, indices_K, values_K, shares_K, left_JR, right_JC = gradient
    clip, beta1, rest1, beta2, rest2, root_scale, eps, shrink, rate = factors
    for first in range(start, stop, _BLOCK):
        last = min(first + _BLOCK, stop)
        params, mean, square = (vector[first:last] for vector in state)
        entries = slice(*indices_K.searchsorted((first, last)))
        received = indices_K[entries] - first
        grad = dense_N[first:last].copy() if len(dense_N) else np.zeros(last - first, np.float32)
        grad[received] = values_K[entries]
        if len(left_JR):
            add_product_with_numpy(grad, grad, left_JR, right_JC, first)
        with np.errstate(all="ignore"):
            grad *= clip
            overdue = shares_K[entries] * grad[received] if len(shares_K) else np.float32(0.0)
            mean[received] += overdue
            mean *= beta1
            mean += grad * rest1
            square *= beta2
            square += grad * rest2 * grad
            params *= shrink
            params -= mean / (np.sqrt(square) * root_scale + eps) * rate
            mean[received] -= overdue
            # The moments of a seldom sent element would stay subnormal, which slows many CPUs.
            mean *= np.abs(mean) >= _MIN_NORMAL
            mean += np.float32(0.0)  # turns -0 into 0
            square *= square >= _MIN_NORMAL
