"""Encodes and decodes the messages that have a compact format on a CPU.

With both compact formats and numba, this runs the kernels of `compact_numba.py`. Otherwise it pads
the entries to a matrix for the reference codec, which writes the same bytes more slowly.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, partial

import numpy as np
import torch

from hpctrain.compress.kernel_threads import map_over_ranges
from hpctrain.compress.numba_fallback import ChosenKernel
from hpctrain.compress.topk.select_rows import SparseRows
from hpctrain.compress.topk.sparse_codec import COUNT_WORD, SparseEncoding, count_index_planes
from hpctrain.compress.topk.sparse_codec_batched import BatchedSparseCodec
from hpctrain.compress.topk.sparse_codec_ragged import RaggedEntries, RaggedSparseCodec
from hpctrain.compress.topk.sparse_vector import ELEMENTS_PER_ENTRY


@lru_cache(maxsize=1024)
def make_ragged_codec(
    n: int, capacity: int, coding: SparseEncoding, kernel: ChosenKernel
) -> RaggedSparseCodec:
    """Return the codec for messages with up to `capacity` elements of vectors of length `n`."""
    if kernel == "numba" and (coding.index, coding.value) == ("elias_fano", "log4"):
        return NumbaCompactCodec(n, capacity, coding)
    codec = TorchCompactCodec if coding.is_compact else RaggedSparseCodec
    return codec(n, capacity, coding)


class TorchCompactCodec(RaggedSparseCodec):
    """Converts `RaggedEntries` with `BatchedSparseCodec`, which knows all formats."""

    def __init__(self, n: int, capacity: int, coding: SparseEncoding) -> None:
        super().__init__(n, capacity, coding)
        self._batched = BatchedSparseCodec(n, capacity, coding)

    def encode(self, entries: RaggedEntries) -> tuple[np.ndarray, np.ndarray]:
        is_used_MC = np.zeros((len(entries.counts_M), self.capacity), np.bool_)
        is_used_MC[self._find_used(entries.counts_M)] = True
        positions_MC = np.zeros(is_used_MC.shape, np.int64)
        values_MC = np.zeros(is_used_MC.shape, np.float32)
        positions_MC[is_used_MC] = entries.positions_K
        values_MC[is_used_MC] = entries.values_K
        rows = SparseRows(*map(torch.from_numpy, (positions_MC, values_MC, is_used_MC)))
        messages_MB, sent_MC = self._batched.encode(rows)
        return messages_MB.numpy(), sent_MC.numpy()[is_used_MC]

    def decode(self, messages_MB: np.ndarray) -> RaggedEntries:
        rows = self._batched.decode(torch.from_numpy(messages_MB))
        is_used_MC = rows.valid_MC.numpy()
        positions_K = rows.indices_MC.numpy()[is_used_MC]
        return RaggedEntries(is_used_MC.sum(1), positions_K, rows.values_MC.numpy()[is_used_MC])


class NumbaCompactCodec(RaggedSparseCodec):
    """Converts `RaggedEntries` with the kernels, and divides the messages among the threads."""

    def __init__(self, n: int, capacity: int, coding: SparseEncoding) -> None:
        from hpctrain.compress.topk import compact_numba

        super().__init__(n, capacity, coding)
        self._kernels = compact_numba
        starts = [section.start for section in coding.message_sections(n, capacity)]
        self._layout = (*starts, count_index_planes(n, capacity), (capacity + 1) // 2)

    def encode(self, entries: RaggedEntries) -> tuple[np.ndarray, np.ndarray]:
        counts_M, positions_K, values_K = entries
        fits = counts_M.max() <= self.capacity
        if not (fits and counts_M.sum() == len(positions_K) == len(values_K)):
            raise ValueError(f"the entries do not fit messages of {self.capacity}: {counts_M}")
        messages_MB = np.zeros((len(counts_M), self.nbytes), np.uint8)
        messages_MB.view(np.uint32)[:, COUNT_WORD] = counts_M
        sent = RaggedEntries(counts_M, positions_K.astype(np.int64, copy=False), values_K.copy())
        self._run(self._kernels.encode_messages, messages_MB, sent)
        return messages_MB, sent.values_K

    def decode(self, messages_MB: np.ndarray) -> RaggedEntries:
        counts_M = messages_MB.view(np.uint32)[:, COUNT_WORD].astype(np.int64)
        total = counts_M.sum()
        entries = RaggedEntries(counts_M, np.empty(total, np.int64), np.empty(total, np.float32))
        self._run(self._kernels.decode_messages, np.ascontiguousarray(messages_MB), entries)
        return entries

    def _run(
        self, kernel: Callable[..., None], messages_MB: np.ndarray, entries: RaggedEntries
    ) -> None:
        arrays = (entries.edges, entries.positions_K, entries.values_K)
        run_range = partial(kernel, messages_MB, self._layout, arrays)
        map_over_ranges(run_range, len(messages_MB), ELEMENTS_PER_ENTRY * self.capacity)
