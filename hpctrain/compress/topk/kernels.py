"""The operations of top-k's step on one shard, and their reference in plain torch.

`exchange/topk/step.py` calls them. This reference runs on any device, and never waits for it.
`kernels_host.py` has faster versions for CPUs, and `fused/` for GPUs. All select the
same elements and write the same messages. `matrix_kernels.py` has the passes over whole matrices.

Shapes: N elements of a shard or of a part, L parts, R messages of C elements and B bytes.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.numba_fallback import ChosenKernel
from hpctrain.compress.topk.accumulator_terms import AccumulatorTerms
from hpctrain.compress.topk.matrix_kernels import MatrixKernels
from hpctrain.compress.topk.message_format import MessageFormat
from hpctrain.compress.topk.select_rows import SparseRows, find_topk_indices, select_topk_in_rows
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.compress.topk.sparse_codec import SparseEncoding
from hpctrain.compress.topk.sparse_vector import SparseVector
from hpctrain.transport.pinned_memory import upload


class Accumulator(NamedTuple):
    """The vector from which a sender selects: its residual plus this step's update."""

    acc_N: Tensor
    terms: AccumulatorTerms | None = None
    """What `acc_N` must be computed from; None if it has been computed."""
    masked_N: Tensor | None = None
    """A momentum that becomes zero at the elements that are sent."""


class HeldParts(NamedTuple):
    """The sums that an owner or a leader holds for some parts of a shard."""

    sums_LN: Tensor
    """Contiguous rows, padded with zeros to the longest part."""
    parts: Sequence[int]


Received = tuple[np.ndarray, MessageFormat]
"""Validated (R, B) messages on the host: equally many for each part, in the order of the parts."""


class TopkKernels:
    """Selects, encodes, decodes and sums the elements of a shard. All methods are local.

    A selection ranks the magnitudes times their `weights`. Ties go to the lowest indices, and zeros
    are never selected. A message's header reports inf or NaN; all else is then meaningless.
    """

    name = "torch"
    host_kernel: ChosenKernel = "numpy"
    """The implementation of sparse vectors on a CPU."""

    def __init__(self) -> None:
        self.matrices = MatrixKernels(self.host_kernel)

    def name_for(self, coding: SparseEncoding) -> str:
        """Say which implementation selects for messages of this format."""
        return self.name

    def accumulate(self, acc_N: Tensor, terms: AccumulatorTerms) -> bool:
        """Compute `acc_N` from its terms. Return True if that has shown it to be finite."""
        terms.compute(slice(None), out=acc_N)
        return False

    def move_largest(
        self, source: Accumulator, k: int, weights: SelectionWeights | None, form: MessageFormat
    ) -> Tensor:
        """Return a shard's k largest elements as one message for each part, (L, B).

        A part with more of them than a message holds keeps its smallest ones. The values are
        subtracted as they will be decoded, so their rounding errors stay in the accumulator too.
        """
        acc_N, terms, masked_N = source
        if terms:
            self.accumulate(acc_N, terms)
        partition = form.partition
        parts = range(partition.parts)
        scores_N = weights.to_tensor().mul_(acc_N) if weights else acc_N
        largest_K = find_topk_indices(scores_N, k)
        scores_N = torch.zeros_like(acc_N).index_put_((largest_K,), scores_N[largest_K])
        rows = select_topk_in_rows(partition.to_rows(scores_N, parts), form.capacity)
        indices_LC = _to_indices(rows.indices_MC, parts, form)
        values_LC = acc_N[indices_LC].where(rows.valid_MC, 0.0)
        messages_LB, sent_LC = _encode(replace(rows, values_MC=values_LC), indices_LC, form)
        # Only zeros are added to an element twice, so the order of the additions does not matter.
        indices_K = indices_LC.flatten()
        acc_N.index_add_(0, indices_K, sent_LC.flatten(), alpha=-1)
        if masked_N is not None:  # assigning zeros would also hit the indices of the padding
            masked_K = masked_N[indices_K].mul_(rows.valid_MC.flatten())
            masked_N.index_add_(0, indices_K, masked_K, alpha=-1)
        return messages_LB

    def move_largest_sums(
        self, held: HeldParts, weights: SelectionWeights | None, form: MessageFormat
    ) -> Tensor:
        """Move as many of each part's largest sums as fit into a message. Returns (L, B)."""
        sums_LN, parts = held
        scores_LN = sums_LN
        if weights:
            scores_LN = form.partition.to_rows(weights.to_tensor(), parts).mul_(sums_LN)
        rows = select_topk_in_rows(scores_LN, form.capacity)
        values_LC = sums_LN.gather(1, rows.indices_MC).where(rows.valid_MC, 0.0)
        indices_LC = _to_indices(rows.indices_MC, parts, form)
        messages_LB, sent_LC = _encode(replace(rows, values_MC=values_LC), indices_LC, form)
        sums_LN.scatter_add_(1, rows.indices_MC, -sent_LC)
        return messages_LB

    def add_messages(
        self, held: HeldParts, earlier_LN: Tensor, decay: float, received: Received
    ) -> None:
        """Set the sums to `earlier_LN` times `decay`, plus their messages. Both may be the same."""
        sums_LN, parts = held
        messages_RB, form = received
        torch.mul(earlier_LN, decay, out=sums_LN)
        rows = form.codec.decode(upload(messages_RB, sums_LN.device))
        positions_LK = rows.indices_MC.reshape(len(parts), -1)
        values_LK = rows.values_MC.view_as(positions_LK)
        if form.weights:
            values_LK /= form.weights.take_on_device(_to_indices(positions_LK, parts, form))
        starts_L = torch.arange(0, sums_LN.numel(), sums_LN.shape[1], device=sums_LN.device)
        _add_entries(sums_LN.view(-1), positions_LK + starts_L[:, None], values_LK)

    def write_sum(
        self, vector_N: Tensor, shards: Sequence[Received], *, subtracts: bool
    ) -> SparseVector | None:
        """Subtract the sum of a bucket's last messages from a vector, or overwrite it with that.

        Args:
            vector_N: The bucket's weights or gradient.
            shards: The messages of its consecutive shards. A GPU reads pinned ones after the call.
            subtracts: False to overwrite the vector.

        Returns:
            None, or the coalesced sum if the caller is to overwrite the vector as it needs.
        """
        start = 0
        # Adjacent shards of equal size are decoded together.
        for _, neighbors in groupby(
            shards, lambda shard: (shard[1].partition.n, shard[1].capacity)
        ):
            messages, forms = zip(*neighbors, strict=True)
            messages_SRB = torch.from_numpy(_stack(messages)).to(vector_N.device, non_blocking=True)
            stop = start + len(forms) * forms[0].partition.n
            self._write_equal_shards(vector_N[start:stop], messages_SRB, forms[0], subtracts)
            start = stop
        return None

    def _write_equal_shards(
        self, vector_N: Tensor, messages_SRB: Tensor, form: MessageFormat, subtracts: bool
    ) -> None:
        """Run `write_sum` for S shards that differ from the first, `form`, only in their start."""
        partition = form.partition
        rows = form.codec.decode(messages_SRB.flatten(0, 1))
        positions_SLK = rows.indices_MC.reshape(len(messages_SRB), partition.parts, -1)
        starts_S = torch.arange(0, len(vector_N), partition.n, device=vector_N.device)
        indices_SLK = _to_indices(positions_SLK, range(partition.parts), form)
        indices_SLK += starts_S.view(-1, 1, 1)
        values_SLK = rows.values_MC.view_as(indices_SLK)
        if form.weights:
            values_SLK /= form.weights.take_on_device(indices_SLK)
        if subtracts:
            _add_entries(vector_N, indices_SLK, -values_SLK)
        else:
            _add_entries(vector_N.zero_(), indices_SLK, values_SLK)


def _stack(messages: Sequence[np.ndarray]) -> np.ndarray:
    """Return equal (R, B) arrays as (S, R, B), without a copy if each follows the one before."""
    first_RB = messages[0]
    start = first_RB.ctypes.data
    for number, rows_RB in enumerate(messages):
        if not rows_RB.flags.c_contiguous or rows_RB.ctypes.data != start + number * rows_RB.nbytes:
            return np.stack(messages)
    shape = len(messages), *first_RB.shape
    return np.lib.stride_tricks.as_strided(first_RB, shape, (first_RB.nbytes, *first_RB.strides))


def _to_indices(positions_LC: Tensor, parts: Sequence[int], form: MessageFormat) -> Tensor:
    """Convert each part's positions to indices of the shard, also those of the padding."""
    parts_L1 = upload(np.array(parts), positions_LC.device).unsqueeze(1)
    # Padding may point beyond the shard. Its values are 0, so any valid index will do.
    return form.partition.to_indices(parts_L1, positions_LC).clamp_(max=form.partition.n - 1)


def _encode(rows: SparseRows, indices_LC: Tensor, form: MessageFormat) -> tuple[Tensor, Tensor]:
    """Return the messages, and the (L, C) values as the receivers will decode them."""
    if not form.weights:
        return form.codec.encode(rows)
    weights_LC = form.weights.take_on_device(indices_LC)
    messages_LB, sent_LC = form.codec.encode(replace(rows, values_MC=rows.values_MC * weights_LC))
    return messages_LB, sent_LC / weights_LC


def _add_entries(vector_N: Tensor, indices: Tensor, values: Tensor) -> None:
    """Add values whose indices may repeat. Unlike `index_add_`, this sorts them on a GPU."""
    vector_N.index_put_((indices.flatten(),), values.flatten(), accumulate=True)
