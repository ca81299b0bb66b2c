"""Exact top-k selection by magnitude on the CPU, at about the speed of memory.

    t <- a threshold that about k (1 + margin) elements exceed, estimated from a strided sample
    in one pass over cache-sized blocks: compute the block, and collect the elements above t
    trim the collected elements to exactly k

Every call takes a new sample at another offset, so the threshold cannot drift and needs no state.
When fewer than k elements exceed t (about one call in 500), the pass is repeated with a lower t.
The result is always the exact top k; ties go to the lowest indices.

`benchmarks.speed.cpu_kernels` times it on one core. The collected elements need memory. NumPy
also needs 5 bytes per element of a block, and a vector of the weights if there are any.

The sampled threshold comes from Deep Gradient Compression (Lin et al. 2018, arXiv 1712.01887,
section 5), with two differences: the sample has about 2e4 elements instead of 1 %, and exactly k
elements are selected.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from itertools import chain

import numpy as np

from hpctrain.compress.kernel_threads import concatenate_parts, map_over_ranges
from hpctrain.compress.numba_fallback import TOPK, Kernel, choose_numba_or_numpy
from hpctrain.compress.topk.accumulator_terms import AccumulatorTerms
from hpctrain.compress.topk.selection_weights import SelectionWeights

BLOCK_ELEMENTS = 1 << 17
"""Elements per block: 512 KiB of float32, which stay in the cache between two operations."""
_FLOAT32_MAX = float(np.finfo(np.float32).max)
_SAMPLE_OFFSET_STEP = 7919
"""A prime by which the sample's offset moves from one selection to the next."""


@dataclass(frozen=True)
class SparseEntries:
    """Selected elements of a vector, as ascending indices and their values."""

    indices_K: np.ndarray
    """(K,) uint32 indices, ascending."""
    values_K: np.ndarray
    """(K,) float32 values."""
    finite: bool = True
    """False if the vector contains inf or NaN; the selection is then meaningless."""
    scores_K: np.ndarray | None = None
    """(K,) the values times their `SelectionWeights`; None if the values themselves are ranked."""

    def subset(self, positions: np.ndarray) -> SparseEntries:
        """Return a sparse vector with only the (index, value) pairs at the given list positions."""
        return SparseEntries(
            indices_K=self.indices_K.take(positions),
            values_K=self.values_K.take(positions),
            finite=self.finite,
            scores_K=None if self.scores_K is None else self.scores_K.take(positions),
        )


NO_ENTRIES = SparseEntries(np.empty(0, np.uint32), np.empty(0, np.float32), finite=True)
"""The empty selection."""


class TopkSelector:
    """Selects the k elements of largest magnitude on the CPU, reusing its buffers.

    Args:
        n: Maximum length of a vector to select from, below 2^32.
        block: Elements per block.
        kernel: The implementation that finds the elements above the threshold.
    """

    def __init__(self, n: int, block: int = BLOCK_ELEMENTS, kernel: Kernel = "auto") -> None:
        if n >= 1 << 32:
            raise ValueError(
                "top-k selects from at most 2^32 - 1 entries at once, because its indices are "
                f"uint32; got {n}"
            )
        self._block = block
        self.kernel = choose_numba_or_numpy(TOPK, n, kernel)
        self._numpy_scan = NumpyThresholdScan(block)
        self._calls = 0

    @np.errstate(over="ignore")
    def select_topk(
        self,
        x_N: np.ndarray,
        k: int,
        *,
        terms: AccumulatorTerms | None = None,
        weights: SelectionWeights | None = None,
    ) -> SparseEntries:
        """Return the min(k, number of non-zeros) elements of largest magnitude.

        Args:
            x_N: float32, contiguous.
            k: Number of elements to select, at least 0.
            terms: If given, `x_N` is computed from them in the pass that searches it.
            weights: Factors on the magnitudes. The returned values are not multiplied by them.
        """
        n = len(x_N)
        stride = _threshold_sample_stride(n, k)
        region = self._next_sample_region(n, stride)
        if k >= n:  # an empty sample gives the threshold 0, which every non-zero exceeds
            magnitudes = np.empty(0, np.float32)
        elif terms is None:
            magnitudes = np.abs(x_N[region])
        else:
            magnitudes = np.abs(terms.compute(region))
        if weights and len(magnitudes):
            magnitudes *= weights.take(np.arange(*region.indices(n)), self.kernel)

        # The number of top-k elements in the sample has about a Poisson distribution. A margin of
        # three standard deviations makes it rare that the threshold is too high.
        expected_hits = k / stride
        margin = 3.0 * expected_hits**0.5 + 1.0
        hits = expected_hits + margin
        threshold = _estimate_topk_threshold(magnitudes, hits)

        candidates = self._find_above_threshold(x_N, threshold, weights, terms, k)
        while len(candidates.indices_K) < k and threshold > 0.0:
            # The threshold was too high. `x_N` is complete by now, and must not be computed again.
            hits *= 2.0
            threshold = _estimate_topk_threshold(magnitudes, hits)
            candidates = self._find_above_threshold(x_N, threshold, weights, k=k)
        return self._trim(candidates, k) if candidates.finite else candidates

    def accumulate(self, x_N: np.ndarray, terms: AccumulatorTerms) -> bool:
        """Compute `x_N` from its terms, and return True if it has no inf or NaN."""
        return self._find_above_threshold(x_N, _FLOAT32_MAX, terms=terms).finite

    def _trim(self, candidates: SparseEntries, k: int) -> SparseEntries:
        """Return `trim_to_topk` of the candidates, which may be overwritten."""
        if self.kernel == "numpy" or not 0 < k < len(candidates.indices_K):
            return trim_to_topk(candidates, k)
        from hpctrain.compress.topk.select_numba import move_largest_to_front

        indices, values, scores = candidates.indices_K, candidates.values_K, candidates.scores_K
        ranked = values if scores is None else scores
        magnitudes = np.abs(ranked)
        magnitudes.partition(-k)
        move_largest_to_front((indices, values, ranked), magnitudes[-k], k)
        scores_K = None if scores is None else scores[:k]
        return SparseEntries(indices[:k], values[:k], scores_K=scores_K)

    def _next_sample_region(self, n: int, stride: int) -> slice:
        """Return a strided slice of a vector of length n, whose offset moves with every call."""
        n_offsets = min(stride, max(n, 1))
        offset = (self._calls * _SAMPLE_OFFSET_STEP) % n_offsets
        self._calls += 1
        return slice(offset, None, stride)

    def _find_above_threshold(
        self,
        x_N: np.ndarray,
        threshold: float,
        weights: SelectionWeights | None = None,
        terms: AccumulatorTerms | None = None,
        k: int = 0,
    ) -> SparseEntries:
        """Return the elements whose weighted magnitude exceeds `threshold`, and any inf or NaN.

        `k` is about their number. It affects only the speed.
        """
        n = len(x_N)
        if not n:
            return NO_ENTRIES
        # The numba kernel computes all terms as it scans, except for AdamW's second moment.
        is_fused = self.kernel == "numba" and not (terms and terms.second_moment)
        scan: Callable[[int, int], list[tuple[np.ndarray, ...]]]
        if self.kernel == "numba":
            from hpctrain.compress.topk.select_numba import add_and_find_above

            fused_terms = terms if is_fused else None
            scan = functools.partial(
                add_and_find_above, x_N, fused_terms, weights, threshold, density=k / n
            )
        else:
            weights_N = weights.to_tensor().numpy() if weights else None
            scan = functools.partial(self._scan_with_numpy, x_N, weights_N, threshold)

        if is_fused:
            pieces_by_thread = map_over_ranges(scan, n_units=n, unit_elements=1)
            pieces = list(chain.from_iterable(pieces_by_thread))
        else:
            pieces = []
            for start in range(0, n, self._block):
                stop = min(start + self._block, n)
                if terms:
                    terms.compute(slice(start, stop), out=x_N[start:stop])
                pieces += scan(start, stop)

        indices_K, values_K, scores_K = concatenate_parts(pieces)
        # Every inf or NaN is a candidate, so this checks the whole vector.
        finite = bool(np.isfinite(values_K).all())
        return SparseEntries(indices_K, values_K, finite, scores_K if weights else None)

    def _scan_with_numpy(
        self, x_N: np.ndarray, weights_N: np.ndarray | None, threshold: float, start: int, stop: int
    ) -> list[tuple[np.ndarray, ...]]:
        """Return the indices, values and weighted values of the candidates in one block."""
        block_B = x_N[start:stop]
        scores_B = block_B if weights_N is None else block_B * weights_N[start:stop]
        offsets_K = self._numpy_scan(scores_B, threshold)
        indices_K = (offsets_K + start).astype(np.uint32)
        return [(indices_K, block_B.take(offsets_K), scores_B.take(offsets_K))]


def _threshold_sample_stride(n: int, k: int) -> int:
    """Return the stride of the sample that estimates the top-k threshold at the least cost.

    If h of the k largest elements are in the sample, the margin is 3 k / sqrt(h) candidates at
    about 30 ns each, and the sample has h n / k elements at about 60 ns each. This h minimizes
    their sum.
    """
    cheapest_hits = (0.75 * k * k / max(n, 1)) ** (2 / 3)
    hits = min(max(cheapest_hits, 16.0), 1024.0)
    stride = max(1, int(k / hits))
    return stride | 1  # an even stride would miss columns of a matrix whose width is a power of two


def _estimate_topk_threshold(magnitudes: np.ndarray, count: float) -> float:
    """Estimate the top-k cutoff: the value that about `count` of the sampled magnitudes exceed.

    The result is 0 if the sample has no more than `count` elements.
    """
    index = len(magnitudes) - int(count) - 1
    if index < 0:
        return 0.0
    threshold = float(np.partition(magnitudes, index)[index])
    return threshold if np.isfinite(threshold) else 0.0


def trim_to_topk(entries: SparseEntries, k: int) -> SparseEntries:
    """Keep the k entries of largest weighted magnitude; ties go to the lowest indices."""
    if len(entries.indices_K) <= k:
        return entries
    magnitudes = np.abs(entries.values_K if entries.scores_K is None else entries.scores_K)
    (positions,) = np.nonzero(mark_topk(magnitudes, k))
    return entries.subset(positions)


def mark_topk(magnitudes_K: np.ndarray, k: int) -> np.ndarray:
    """Return a (K,) mask of the k < K largest magnitudes; ties go to the first ones."""
    cutoff = np.partition(magnitudes_K, -k)[-k] if k else np.inf
    is_kept_K: np.ndarray = magnitudes_K > cutoff
    (ties,) = np.nonzero(magnitudes_K == cutoff)
    n_missing = k - np.count_nonzero(is_kept_K)
    is_kept_K[ties[:n_missing]] = True
    return is_kept_K


class NumpyThresholdScan:
    """Finds the elements above a threshold with NumPy, in blocks of at most `block`."""

    def __init__(self, block: int) -> None:
        self._magnitudes = np.empty(block, np.float32)
        self._small = np.empty(block, np.bool_)

    def __call__(self, block_B: np.ndarray, threshold: float) -> np.ndarray:
        """Return the ascending int64 indices of magnitudes above `threshold`, inf and NaN."""
        n = len(block_B)
        magnitudes = self._magnitudes[:n]
        small = self._small[:n]
        np.abs(block_B, out=magnitudes)
        np.less_equal(magnitudes, np.float32(threshold), out=small)
        # Negate `<=` instead of testing `>`, so that a NaN is selected and detected.
        is_candidate = np.logical_not(small, out=small)
        return np.nonzero(is_candidate)[0]
