"""`TritonKernels`: the operations of `kernels.py` in a few launches each.

Shapes: N elements of a shard or of a part, L parts, S shards, R messages of B bytes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from hpctrain.compress import triton_launch
from hpctrain.compress.topk.accumulator_terms import AccumulatorTerms
from hpctrain.compress.topk.fused import tables
from hpctrain.compress.topk.fused.matrix_ops import TritonMatrixKernels
from hpctrain.compress.topk.fused.tables import Plan, Tables
from hpctrain.compress.topk.kernels import Accumulator, HeldParts, Received, TopkKernels
from hpctrain.compress.topk.message_format import MessageFormat
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.compress.topk.sparse_codec import BLOCK_BITS, SparseEncoding, count_index_planes
from hpctrain.transport.pinned_memory import upload

_SELECT = "topk.fused.select."
_CODEC = "topk.fused.codec."
# What `add_messages` starts from.
_ZEROS = 0
_EARLIER = 1
_ITSELF = 2


class TritonKernels(TopkKernels):
    """Implements `TopkKernels` on the current stream. Rare formats use the reference.

    Args:
        device: The GPU.
        max_rank: The value of `exchange.low_rank`.
    """

    name = "triton"

    def __init__(self, device: torch.device, max_rank: int) -> None:
        self._tables = Tables(device)
        self._nothing = torch.empty(1, dtype=torch.float32, device=device)
        """Stands for a vector that a kernel does not read."""
        self.matrices = TritonMatrixKernels(device, max_rank)

    def name_for(self, coding: SparseEncoding) -> str:
        return self.name if _is_fused(coding) else f"{TopkKernels.name}, for this rare format"

    def accumulate(self, acc_N: Tensor, terms: AccumulatorTerms) -> bool:
        if terms.second_moment or not len(acc_N):
            return super().accumulate(acc_N, terms)
        (gradient_N,) = terms.gradient.parts.values()
        vectors = [terms.params_N, terms.velocity_N, terms.next_velocity_N, terms.residual_N]
        has_terms = (
            len(terms.params_N),
            len(terms.velocity_N),
            len(terms.residual_N),
            terms.nesterov,
        )
        triton_launch.launch(
            _SELECT + "accumulate",
            (math.ceil(len(acc_N) / tables.TILE),),
            acc_N,
            gradient_N,
            *(vector_N if len(vector_N) else self._nothing for vector_N in vectors),
            len(acc_N),
            sum(1 << bit for bit, has_term in enumerate(has_terms) if has_term),
            *map(float, (terms.clip, terms.weight_decay, terms.momentum, terms.lr, terms.decay)),
        )
        return False

    def move_largest(
        self, source: Accumulator, k: int, weights: SelectionWeights | None, form: MessageFormat
    ) -> Tensor:
        if not _is_fused(form.coding):
            return super().move_largest(source, k, weights, form)
        if source.terms:
            self.accumulate(source.acc_N, source.terms)
        # A single row's capacity is k.
        shared_k = k if form.partition.parts > 1 else 0
        return self._select(source.acc_N, None, shared_k, weights, form, source.masked_N)

    def move_largest_sums(
        self, held: HeldParts, weights: SelectionWeights | None, form: MessageFormat
    ) -> Tensor:
        if not _is_fused(form.coding):
            return super().move_largest_sums(held, weights, form)
        return self._select(held.sums_LN, held.parts, 0, weights, form)

    def add_messages(
        self, held: HeldParts, earlier_LN: Tensor, decay: float, received: Received
    ) -> None:
        messages_RB, form = received
        if not _is_fused(form.coding):
            super().add_messages(held, earlier_LN, decay, received)
            return
        on_device_RB = upload(messages_RB, earlier_LN.device)
        start = earlier_LN, _EARLIER, float(decay), 1.0
        self._add(held.sums_LN, start, held.parts, len(held.parts), on_device_RB, form)

    def _write_equal_shards(
        self, vector_N: Tensor, messages_SRB: Tensor, form: MessageFormat, subtracts: bool
    ) -> None:
        if not _is_fused(form.coding):
            super()._write_equal_shards(vector_N, messages_SRB, form, subtracts)
            return
        start = (vector_N, _ITSELF, 1.0, -1.0) if subtracts else (vector_N, _ZEROS, 1.0, 1.0)
        n_rows = len(messages_SRB) * form.partition.parts
        self._add(vector_N, start, None, n_rows, messages_SRB, form)

    def _select(
        self,
        vector: Tensor,
        packed_parts: Sequence[int] | None,
        shared_k: int,
        weights: SelectionWeights | None,
        form: MessageFormat,
        masked_N: Tensor | None = None,
    ) -> Tensor:
        """Move the largest elements of a whole shard, or of packed rows, to (L, B) messages."""
        partition = form.partition
        n_rows = len(packed_parts) if packed_parts else partition.parts
        n_groups = math.ceil(partition.longest / (tables.TILE * tables.TILES_PER_GROUP))
        n_tiles = n_groups * tables.TILES_PER_GROUP
        index_bits = (partition.n - 1).bit_length()
        density = shared_k / partition.n if shared_k else form.capacity / partition.longest
        # The hits in the sample have about a Poisson distribution, and rarely exceed this.
        mean_hits = density * tables.SAMPLES
        sample_hits = math.ceil(mean_hits + 4 * math.sqrt(mean_hits)) + 3
        fields = _describe(form, weights, packed_parts)._replace(
            shared_k=shared_k, sample_hits=sample_hits, index_bits=index_bits, n_tiles=n_tiles
        )
        plan = self._tables.find((*fields, *(packed_parts or ())))
        lines = self._find_weights(weights)
        work = vector.new_zeros((n_rows + 1) * tables.SEARCH_WORDS, dtype=torch.int64)
        # Only the start of each tile's room is written, unless the sample has misled.
        room = math.ceil(partition.longest / tables.TILE) * tables.TILE
        keys = vector.new_empty(n_rows * room, dtype=torch.int64)
        counts = vector.new_empty(n_rows * (2 * n_tiles + n_groups), dtype=torch.int32)
        messages_LB = vector.new_zeros((n_rows, form.nbytes), dtype=torch.uint8)
        search = plan, work, keys, counts

        launch = triton_launch.launch
        n_samples = 1 if shared_k else n_rows
        launch(_SELECT + "estimate_bound", (n_samples,), vector, *lines, plan, work, num_warps=16)
        scans = n_tiles // tables.TILES_PER_SCAN, n_rows
        for is_retry in (0, 1):
            launch(
                _SELECT + "collect_candidates",
                scans,
                vector,
                *lines,
                *search,
                is_retry,
                num_warps=8,
            )
        groups = n_groups, n_rows
        # The first round may determine no bit at all. A round that is not needed returns at once.
        n_rounds = 1 + math.ceil((31 + index_bits) / tables.BIN_BITS)
        for number in range(n_rounds):
            launch(_SELECT + "count_in_bins", groups, *search, number)
        launch(_CODEC + "count_selected", groups, vector, *search, n_rounds)
        masking = (vector, 0) if masked_N is None else (masked_N, 1)
        launch(
            _CODEC + "write_messages",
            groups,
            vector,
            *masking,
            *lines,
            *search,
            messages_LB,
            num_warps=8,
        )
        return messages_LB

    def _add(
        self,
        vector: Tensor,
        start: tuple[Tensor, int, float, float],
        packed_parts: Sequence[int] | None,
        n_rows: int,
        messages: Tensor,
        form: MessageFormat,
    ) -> None:
        """Add messages to whole shards or packed rows. `start` has the kernel's next arguments."""
        n_messages = messages.numel() // form.nbytes
        fields = _describe(form, form.weights, packed_parts)
        fields = fields._replace(n_summands=n_messages // n_rows)
        plan = self._tables.find((*fields, *(packed_parts or ())))
        if fields.n_planes < 0:
            n_segments = math.ceil(fields.part_length / (1 << BLOCK_BITS))
        else:
            n_segments = math.ceil(
                8 * (fields.low_start - fields.high_start) / tables.BITMAP_SEGMENT
            )
        counts = vector.new_empty(n_messages * n_segments, dtype=torch.int32)
        positions = vector.new_empty(n_messages * form.capacity, dtype=torch.int32)

        launch = triton_launch.launch
        segments = n_segments, n_messages
        if fields.n_planes >= 0:
            launch(_CODEC + "count_bitmap", segments, plan, messages, counts)
        launch(_CODEC + "decode_positions", segments, plan, messages, counts, positions)
        ranges = math.ceil(fields.part_length / tables.RANGE), n_rows
        lines = self._find_weights(form.weights)
        launch(_CODEC + "add_messages", ranges, vector, *start, *lines, plan, messages, positions)

    def _find_weights(self, weights: SelectionWeights | None) -> tuple[Tensor, Tensor]:
        """Return the weights of all rows and columns, and the table of the matrices."""
        if weights is None:
            return self._nothing, self._tables.find((0,))
        return weights.factors_F, self._tables.find(weights.matrices_4M.tobytes())


def _is_fused(coding: SparseEncoding) -> bool:
    return coding.index in ("block16", "elias_fano") and coding.value in ("float16", "log4")


def _describe(
    form: MessageFormat, weights: SelectionWeights | None, packed_parts: Sequence[int] | None
) -> Plan:
    partition = form.partition
    length = partition.longest
    high, low, values = form.codec.sections
    is_elias_fano = form.coding.index == "elias_fano"
    return Plan(
        n=partition.n,
        n_parts=partition.parts,
        block_bits=partition.bits,
        part_length=length,
        is_packed=packed_parts is not None,
        start=weights.span.start if weights else 0,
        n_matrices=weights.matrices_4M.shape[1] if weights else 0,
        weighs_values=form.weights is not None,
        capacity=form.capacity,
        n_bytes=form.nbytes,
        high_start=high.start,
        low_start=low.start,
        value_start=values.start,
        n_planes=count_index_planes(length, form.capacity) if is_elias_fano else -1,
        is_log4=form.coding.value == "log4",
    )
