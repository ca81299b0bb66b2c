"""The base class of top-k's sparse collectives, what they get in a step, and what they return."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.numba_fallback import ChosenKernel
from hpctrain.compress.topk.error_feedback_protocol import AnyErrorFeedback
from hpctrain.compress.topk.select import NO_ENTRIES, SparseEntries, TopkSelector
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.compress.topk.sparse_codec import (
    SparseEncoding,
    SparseMessageHeader,
    seal_messages,
    sum_headers,
    validate_messages,
)
from hpctrain.state import StridedRange
from hpctrain.transport.communicator import AsyncOpHandle, Communicator


@dataclass(frozen=True)
class CombinedHeader:
    """A summary of the headers of all nodes' top-k messages, such as whether all were finite.

    It covers one gradient shard, and is identical on all nodes.
    """

    finite: bool = True
    residual_sq: float = 0.0
    """Sum over senders of their residuals' squared norms."""
    proposed_k: float = 0.0
    """Mean over senders of the k that they propose for the next step; 0 without tuning."""


SparseTask = Generator[AsyncOpHandle, None, CombinedHeader]
"""A running collective, which yields the handles to wait on and returns the combined header."""


@dataclass
class ShardStep:
    """What a collective needs for one shard in one step. It also writes and checks the headers."""

    step: int
    bucket: int
    feedback: AnyErrorFeedback
    selector: TopkSelector
    proposed_k: int
    """The k that this sender proposes for the next step."""
    phases: Sequence[Communicator]
    """One communicator for each round."""
    finite: bool = True
    """False once inf or NaN is known; later messages pass that on to all senders."""

    def seal(self, messages_MB: np.ndarray) -> np.ndarray:
        """Complete the headers of encoded messages, and return the messages. Local."""
        header = SparseMessageHeader(self.finite, self.feedback.residual_norm_sq, self.proposed_k)
        seal_messages(messages_MB, self.step, self.bucket, header)
        return messages_MB

    def validate(self, inbox: np.ndarray, nbytes: int, capacity: int) -> None:
        """Check received messages of `nbytes` each, and note any inf or NaN. Local."""
        messages_MB = inbox.reshape(-1, nbytes)
        self.finite = validate_messages(messages_MB, self.step, self.bucket, capacity)

    def combine(self, messages_MB: np.ndarray) -> CombinedHeader:
        """Return the summary of validated messages, one from each sender. Local."""
        return CombinedHeader(self.finite, *sum_headers(messages_MB))


class SparseCollective(ABC):
    """Base class of the algorithms that sum top-k sparsified gradients across nodes or ranks.

    An instance handles one shard, a contiguous part of a gradient bucket.

    A sender is a node or a rank that selects its own elements; one rank of each takes part.

    The methods from `unforwarded_sums` on serve collectives such as "owner", which select again
    from a partial sum and so have a residual of their own. The all-gather needs none of them.

    Args:
        n: Number of elements in the shard.
        size: Number of senders.
        coding: The wire format of indices and values.
        inbox: uint8 receive buffer in the sender's shared memory, of `inbox_bytes(...)` for the
            largest k that `set_count` will get.
        me: This sender's index; None on a rank that only reads the results.
    """

    _kernel: ChosenKernel = "numpy"
    _value_weights: SelectionWeights | None = None

    def __init__(
        self, n: int, size: int, coding: SparseEncoding, inbox: np.ndarray, me: int | None
    ) -> None:
        self._n = n
        self._size = size
        self._coding = coding
        self._inbox = inbox
        self._rank = me
        self._partition_among_senders()
        self.set_count(0)

    def set_format(
        self, coding: SparseEncoding, value_weights: SelectionWeights | None, kernel: ChosenKernel
    ) -> None:
        """Change the messages of the collective, from the next `set_count` on. Local.

        Args:
            coding: The wire format of indices and values.
            value_weights: If given, a message holds each value times its weight, so that a coarse
                format is equally precise for all rows and columns. They are equal on all ranks.
            kernel: The implementation of the operations on a CPU.
        """
        self._coding = coding
        self._value_weights = value_weights
        self._kernel = kernel

    def _entries_to_send(self, selected: SparseEntries) -> SparseEntries:
        """Return a selection with the values for a message; it is empty after inf or NaN."""
        if not selected.finite:
            return replace(NO_ENTRIES, finite=False)
        if self._value_weights and selected.scores_K is not None:
            return SparseEntries(selected.indices_K, selected.scores_K)
        return selected

    def _unweigh(
        self, values_K: np.ndarray, positions_K: np.ndarray, weights: SelectionWeights | None
    ) -> None:
        """Divide the values of a message by their weights in place, if there are weights."""
        if weights:
            values_K /= weights.take(positions_K, self._kernel)

    def _partition_among_senders(self) -> None:  # noqa: B027 - optional
        """Divide the shard's indices among the senders, if the algorithm needs that. Local."""

    @staticmethod
    @abstractmethod
    def inbox_bytes(n: int, size: int, coding: SparseEncoding, k: int) -> int:
        """Return the bytes of receive buffer needed if each node sends up to `k` top-k elements."""

    @staticmethod
    @abstractmethod
    def sent_bytes(size: int, coding: SparseEncoding, k: int) -> float:
        """Return the bytes that each node or rank sends per step for k top-k elements.

        Message headers and unused buffer capacity are not counted.
        """

    @abstractmethod
    def set_count(self, k: int) -> None:
        """Set k, the number of gradient elements sent per step; it must be equal on all nodes."""

    @abstractmethod
    def exchange(self, current: ShardStep) -> SparseTask:
        """Select the k largest gradient elements, and sum them across the nodes. Collective.

        The sent values are subtracted from the error-feedback residual, and the results are left in
        the inbox.
        """

    @abstractmethod
    def results(self, step: int, bucket: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yield this step's received top-k gradient elements as (indices, values) pairs. Local.

        The indices are int64, and count from the start of the shard.

        The values are to be subtracted at those indices. No index repeats within one pair.
        """

    def unforwarded_sums(self, start: int) -> tuple[np.ndarray | Tensor, tuple[StridedRange, ...]]:
        """Return gradient values that this rank has received but not yet forwarded. Local.

        They are the collective's own residual, and come with their ranges in the flat vector, for a
        checkpoint. By default there are none.

        If there is a rollback snapshot, the values of that snapshot are returned.

        Args:
            start: Offset of the shard in the flat vector.
        """
        return np.empty(0, np.float32), ()

    def load_unforwarded_sums(self, saved_N: Tensor) -> int:
        """Restore `unforwarded_sums` from the start of a vector; return their count. Local."""
        held_N, _ = self.unforwarded_sums(0)
        if isinstance(held_N, np.ndarray):
            held_N = torch.from_numpy(held_N)
        held_N.copy_(saved_N[: len(held_N)])
        return len(held_N)

    def flush_unforwarded_sums(self, total_N: np.ndarray) -> None:  # noqa: B027 - optional
        """Move gradient values that were received but not yet forwarded into `total_N`. Local.

        It is called before a dense all-reduce, so that they are sent with it. By default there are
        none.
        """

    def revert_step(self, parts: Sequence[slice] | None = None) -> None:  # noqa: B027 - optional
        """Undo this step's changes to the gradient values held for later forwarding. Local.

        It is called for a skipped step, and for parameters that received no gradient.

        Only the slices `parts` are reverted, or the entire shard if that is None.
        """

    def take_residual_snapshot(self) -> None:  # noqa: B027 - optional
        """Snapshot the gradient values held for later forwarding, for a rollback. Local."""

    def roll_back_residual(self) -> None:  # noqa: B027 - optional
        """Roll the gradient values held for later forwarding back to their snapshot. Local."""

    def drop_residual_snapshot(self) -> None:  # noqa: B027 - optional
        """Drop the rollback snapshot of the gradient values held for later forwarding. Local."""
