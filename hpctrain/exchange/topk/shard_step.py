"""`ShardStep`: one shard in one sparse step, and the headers of its messages."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from torch import Tensor

from hpctrain.compress.topk.kernels import TopkKernels
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.compress.topk.sparse_codec import (
    SparseMessageHeader,
    seal_messages,
    validate_messages,
)
from hpctrain.exchange.topk.gradient_shards import OwnShard
from hpctrain.transport.pinned_memory import download
from hpctrain.transport.routes import Messages


@dataclass
class ShardStep:
    """What the hops of a shard need. All methods are local."""

    step: int
    bucket: int
    own: OwnShard
    kernels: TopkKernels
    weights: SelectionWeights | None
    """The weights of all selections; None ranks by magnitude."""
    proposed_k: int = 0
    """The k that this sender proposes for the next step."""
    finite: bool = True
    """False once a message has reported inf or NaN; later messages pass that on to all senders."""

    def seal(self, messages_RB: Tensor) -> Messages:
        """Return encoded messages on the host, with complete headers."""
        on_host_RB = yield from download(messages_RB)
        residual_sq = self.own.feedback.residual_norm_sq
        header = SparseMessageHeader(self.finite, residual_sq, self.proposed_k)
        seal_messages(on_host_RB, self.step, self.bucket, header)
        return on_host_RB

    def validate(self, received_RB: np.ndarray, capacity: int) -> None:
        """Check received messages, and note any inf or NaN."""
        self.finite &= validate_messages(received_RB, self.step, self.bucket, capacity)
