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
from hpctrain.compress.topk.sparse_codec_compact import TorchCompactCodec, make_ragged_codec
from hpctrain.compress.topk.sparse_codec_ragged import RaggedEntries


class SealedMessage:
    """Seals a message after it is encoded, and validates it before it is decoded."""

    def __init__(
        self,
        memory: np.ndarray,
        n: int,
        capacity: int,
        coding: SparseEncoding,
        kernel: ChosenKernel = "numpy",
    ) -> None:
        self._message_1B = memory[None]
        if "none" in (coding.index, coding.value):  # "exclusive" uses the reference for these
            self._codec = TorchCompactCodec(n, capacity, coding)
        else:
            self._codec = make_ragged_codec(n, capacity, coding, kernel)

    def encode(
        self, step: int, bucket: int, entries: SparseEntries, header: SparseMessageHeader
    ) -> np.ndarray:
        indices_K = entries.indices_K.astype(np.int64)
        ragged = RaggedEntries(np.array([len(indices_K)]), indices_K, entries.values_K)
        self._message_1B[:], sent_K = self._codec.encode(ragged)
        seal_messages(self._message_1B, step, bucket, header)
        return sent_K

    def decode(self, step: int, bucket: int) -> tuple[SparseMessageHeader, np.ndarray, np.ndarray]:
        finite = validate_messages(self._message_1B, step, bucket, self._codec.capacity)
        residual_sq, proposed_k = sum_headers(self._message_1B)
        _, indices_K, values_K = self._codec.decode(self._message_1B)
        return SparseMessageHeader(finite, residual_sq, int(proposed_k)), indices_K, values_K
