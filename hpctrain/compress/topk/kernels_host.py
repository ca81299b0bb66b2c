"""The operations of `kernels.py` on a CPU, with numba or NumPy.

Their cost follows the number of selected elements, apart from one pass that both computes and
searches the accumulator. Values are added in the order of their senders, and every operation is
rounded, so the results are bitwise identical on any processor.

Shapes: N elements of a shard or of a part, L parts, K entries, B bytes of a message.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.kernel_threads import concatenate_parts
from hpctrain.compress.numba_fallback import ChosenKernel
from hpctrain.compress.topk.accumulator_terms import AccumulatorTerms
from hpctrain.compress.topk.kernels import Accumulator, HeldParts, Received, TopkKernels
from hpctrain.compress.topk.message_format import MessageFormat
from hpctrain.compress.topk.select import NO_ENTRIES, SparseEntries, TopkSelector, mark_topk
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.compress.topk.sparse_codec import FINITE_WORD
from hpctrain.compress.topk.sparse_codec_compact import make_ragged_codec
from hpctrain.compress.topk.sparse_codec_ragged import RaggedEntries, RaggedSparseCodec
from hpctrain.compress.topk.sparse_vector import SparseVector


class HostKernels(TopkKernels):
    """Implements `TopkKernels` with the given `kernel`."""

    def __init__(self, kernel: ChosenKernel) -> None:
        self.name = self.host_kernel = kernel
        self._selector = TopkSelector(1, kernel=kernel)
        super().__init__()

    def accumulate(self, acc_N: Tensor, terms: AccumulatorTerms) -> bool:
        return self._selector.accumulate(acc_N.numpy(), terms.as_arrays())

    def move_largest(
        self, source: Accumulator, k: int, weights: SelectionWeights | None, form: MessageFormat
    ) -> Tensor:
        acc_N = source.acc_N.numpy()
        terms = source.terms.as_arrays() if source.terms else None
        largest = self._selector.select_topk(acc_N, k, terms=terms, weights=weights)
        indices_K, by_part = form.partition.split(_to_send(largest, form), self.host_kernel)
        if by_part.counts_M.max() > form.capacity:
            unapplied = None if form.weights else weights
            indices_K, by_part = self._trim_overfull_parts(indices_K, by_part, unapplied, form)
        messages_LB, sent_K = self._codec(form).encode(by_part)
        sent = self._unweigh(len(acc_N), indices_K, sent_K, form.weights)
        sent = replace(sent, is_distinct=True)
        sent.add_to(acc_N, sign=-1)
        if source.masked_N is not None:
            sent.zero_in(source.masked_N.numpy())
        return _report_finite(messages_LB, largest.finite)

    def move_largest_sums(
        self, held: HeldParts, weights: SelectionWeights | None, form: MessageFormat
    ) -> Tensor:
        selections = []
        is_finite = True
        for part, sums_N in zip(held.parts, held.sums_LN.numpy(), strict=True):
            own_N = sums_N[: form.partition.part_length(part)]
            part_weights = form.partition.part_weights(part, weights)
            largest = self._selector.select_topk(own_N, form.capacity, weights=part_weights)
            is_finite &= largest.finite
            entries = _to_send(largest, form)
            selections.append((entries.indices_K.astype(np.int64), entries.values_K))
        counts_L = np.array([len(positions_K) for positions_K, _ in selections])
        by_part = RaggedEntries(counts_L, *concatenate_parts(selections))
        messages_LB, sent_K = self._codec(form).encode(by_part)
        self._add_to_parts(held, by_part._replace(values_K=-sent_K), form)
        return _report_finite(messages_LB, is_finite)

    def add_messages(
        self, held: HeldParts, earlier_LN: Tensor, decay: float, received: Received
    ) -> None:
        messages_RB, form = received
        if earlier_LN is not held.sums_LN or decay != 1.0:
            torch.mul(earlier_LN, decay, out=held.sums_LN)
        self._add_to_parts(held, self._codec(form).decode(messages_RB), form)

    def write_sum(
        self, vector_N: Tensor, shards: Sequence[Received], *, subtracts: bool
    ) -> SparseVector | None:
        pieces = []
        start = 0
        for messages_RB, form in shards:
            partition = form.partition
            for messages_LB in messages_RB.reshape(partition.parts, -1, form.nbytes).swapaxes(0, 1):
                joined = partition.join(self._codec(form).decode(messages_LB), self.host_kernel)
                summand = self._unweigh(partition.n, *joined, form.weights)
                pieces.append((summand.indices_K + start, summand.values_K))
            start += partition.n
        indices_K, values_K = concatenate_parts(pieces)
        total = SparseVector(start, indices_K, values_K, self.host_kernel)
        if not subtracts:
            return total.coalesce()
        total.add_to(vector_N.numpy(), sign=-1)
        return None

    def _codec(self, form: MessageFormat) -> RaggedSparseCodec:
        length = form.partition.longest
        return make_ragged_codec(length, form.capacity, form.coding, self.host_kernel)

    def _unweigh(
        self, n: int, indices_K: np.ndarray, values_K: np.ndarray, weights: SelectionWeights | None
    ) -> SparseVector:
        """Return the values of messages as a vector. They are divided by any weights in place."""
        if weights:
            values_K /= weights.take(indices_K, self.host_kernel)
        return SparseVector(n, indices_K, values_K, self.host_kernel)

    @np.errstate(all="ignore")  # the selection reports inf and NaN
    def _add_to_parts(self, held: HeldParts, summands: RaggedEntries, form: MessageFormat) -> None:
        """Add the values of messages to the sums, equally many to each part and in their order."""
        edges = summands.edges[:: len(summands.counts_M) // len(held.parts)]
        for row, (part, sums_N) in enumerate(zip(held.parts, held.sums_LN.numpy(), strict=True)):
            own = slice(edges[row], edges[row + 1])
            weights = form.partition.part_weights(part, form.weights)
            entries = summands.positions_K[own], summands.values_K[own]
            self._unweigh(len(sums_N), *entries, weights).add_to(sums_N)

    @np.errstate(over="ignore")
    def _trim_overfull_parts(
        self,
        indices_K: np.ndarray,
        by_part: RaggedEntries,
        weights: SelectionWeights | None,
        form: MessageFormat,
    ) -> tuple[np.ndarray, RaggedEntries]:
        """Keep only the largest entries of each part that has more than a message holds."""
        edges = by_part.edges
        is_kept_K = np.ones(len(indices_K), np.bool_)
        for part in (by_part.counts_M > form.capacity).nonzero()[0]:
            own = slice(edges[part], edges[part + 1])
            magnitudes_K = np.abs(by_part.values_K[own])
            if weights:
                magnitudes_K *= weights.take(indices_K[own], self.host_kernel)
            is_kept_K[own] = mark_topk(magnitudes_K, form.capacity)
        counts_M = np.minimum(by_part.counts_M, form.capacity)
        trimmed = by_part.positions_K[is_kept_K], by_part.values_K[is_kept_K]
        return indices_K[is_kept_K], RaggedEntries(counts_M, *trimmed)


def _to_send(selected: SparseEntries, form: MessageFormat) -> SparseEntries:
    """Return a selection with the values for a message; it is empty after inf or NaN."""
    if not selected.finite:
        return NO_ENTRIES
    if form.weights and selected.scores_K is not None:
        return SparseEntries(selected.indices_K, selected.scores_K)
    return selected


def _report_finite(messages_LB: np.ndarray, is_finite: bool) -> Tensor:
    if not is_finite:
        messages_LB.view(np.uint32)[:, FINITE_WORD] = False
    return torch.from_numpy(messages_LB)
