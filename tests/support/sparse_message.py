"""One sparse message with its header, written and read as the collectives on a CPU do it."""

from __future__ import annotations

import numpy as np

from hpctrain.compress.numba_fallback import ChosenKernel
from hpctrain.compress.topk.select import SparseEntries
from hpctrain.compress.topk.sparse_codec import (
    SparseEncoding,
    SparseMessageHeader,
    seal_messages,
    sum_headers,
    validate_messages,
)
from hpctrain.compress.topk.sparse_codec_compact import split_into_slots


class SealedMessage:
    """Seals a slot after it is encoded, and validates it before it is decoded."""

    def __init__(
        self,
        memory: np.ndarray,
        n: int,
        capacity: int,
        coding: SparseEncoding,
        kernel: ChosenKernel = "numpy",
    ) -> None:
        self._message_1B = memory[None]
        (self._slot,) = split_into_slots(memory, 1, n, capacity, coding, kernel)

    def encode(
        self, step: int, bucket: int, entries: SparseEntries, header: SparseMessageHeader
    ) -> np.ndarray:
        sent_K = self._slot.encode(entries)
        seal_messages(self._message_1B, step, bucket, header)
        return sent_K

    def decode(self, step: int, bucket: int) -> tuple[SparseMessageHeader, np.ndarray, np.ndarray]:
        finite = validate_messages(self._message_1B, step, bucket, self._slot.capacity)
        residual_sq, proposed_k = sum_headers(self._message_1B)
        return SparseMessageHeader(finite, residual_sq, int(proposed_k)), *self._slot.decode()
