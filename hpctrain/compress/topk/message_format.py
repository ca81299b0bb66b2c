"""`MessageFormat`: all that a sender and its receivers must agree on in one hop."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

from hpctrain.compress.topk.partition import BlockCyclicPartition
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.compress.topk.sparse_codec import SparseEncoding
from hpctrain.compress.topk.sparse_codec_batched import BatchedSparseCodec


@dataclass(frozen=True)
class MessageFormat:
    """Describes messages of a fixed size, each of which holds elements of one part of a shard."""

    partition: BlockCyclicPartition
    capacity: int
    """The most elements in a message."""
    coding: SparseEncoding
    weights: SelectionWeights | None = None
    """If given, a message holds each value times its weight, so that a coarse format is equally
    precise for all rows and columns. They are the weights by which the elements are ranked.
    """

    @cached_property
    def nbytes(self) -> int:
        """The size of a message."""
        return self.coding.message_nbytes(self.partition.longest, self.capacity)

    @cached_property
    def codec(self) -> BatchedSparseCodec:
        """The reference that encodes and decodes such messages."""
        return BatchedSparseCodec(self.partition.longest, self.capacity, self.coding)
