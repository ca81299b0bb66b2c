"""How picked entries travel: what all ways have in common, and the plainest of them.

`Gather`: every party sends its top k to all others, once.

    sent_m = the k entries of acc_m of largest magnitude
    update = sum over parties m of sent_m, in party order

Up to M k entries change. Bytes sent per party and step: k (M - 1) entries and M - 1 headers, the
least of all for two parties. Memory: M slots.

Source: Alistarh et al. 2018 (arXiv 1809.10505, Algorithm 1, TopK SGD), with error feedback.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from hpctrain.compress.error_feedback_gpu import AnyFeedback
from hpctrain.compress.sparse_codec import Coding, Header, Slot
from hpctrain.compress.topk_select import NOTHING, Selector
from hpctrain.state import Span
from hpctrain.transport.communicator import Communicator, Handle


@dataclass(frozen=True)
class Agreed:
    """What the messages of one bucket said, equal on all parties."""

    finite: bool = True
    residual_sq: float = 0.0
    """Sum over parties of the squares of their residuals."""
    wanted: float = 0.0
    """Mean over parties of the number of entries they would like to send; 0: they did not say."""


class Sparse(ABC):
    """The sparse exchange of one shard.

    Args:
        n: Entries of the shard.
        size: Number of parties.
        coding: How entries travel.
        inbox: uint8, `inbox_bytes(...)` of the largest k that `set_count` will be given; in memory
            that all ranks of the party see.
        me: This party's number among those that exchange; None for a rank that only reads.
    """

    def __init__(
        self, n: int, size: int, coding: Coding, inbox: np.ndarray, me: int | None
    ) -> None:
        self._n, self._size, self._coding, self._inbox, self._me = n, size, coding, inbox, me
        self._divide()
        self.set_count(0)

    def _divide(self) -> None:  # noqa: B027 - one of them has no parts
        """Cut the shard into parts, where the method has some. Local."""

    @staticmethod
    @abstractmethod
    def inbox_bytes(n: int, size: int, coding: Coding, k: int) -> int:
        """Bytes of the inbox for up to `k` entries per party."""

    @staticmethod
    @abstractmethod
    def sent_bytes(size: int, coding: Coding, k: int) -> float:
        """Bytes a party sends per step by formula, without headers and spare room."""

    @abstractmethod
    def set_count(self, k: int) -> None:
        """Send k entries from now on. Equal on all parties."""

    @abstractmethod
    def exchange(
        self,
        step: int,
        bucket: int,
        feedback: AnyFeedback,
        selector: Selector,
        wanted: int,
        phases: Sequence[Communicator],
    ) -> Generator[Handle, None, Agreed]:
        """Collective over the parties. Pick, send, take; results are in the inbox at the end."""

    @abstractmethod
    def results(self, step: int, bucket: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Positions (K,) int64 in the shard and what to subtract there, some pairs. Local.

        A position may come once per pair.
        """

    def pending(self, start: int) -> tuple[np.ndarray, tuple[Span, ...]]:
        """What waits outside `feedback` as `undo` would leave it, and which entries. Local.

        Args:
            start: Where the shard begins in the flat vector.
        """
        return np.empty(0, np.float32), ()

    def release(self, total_N: np.ndarray) -> None:  # noqa: B027 - as `undo`
        """Add what is pending to the shard, which is about to be summed whole. Local."""

    def refuse(self, parts: Sequence[slice] | None = None) -> None:  # noqa: B027 - as `undo`
        """Restore what was pending before this step; None: in all of the shard. Local."""

    def remember(self) -> None:  # noqa: B027 - as `undo`
        """From now on `undo` restores what is pending at present. Local."""

    def undo(self) -> None:  # noqa: B027 - most keep everything in `feedback`
        """Take back what all steps since `remember` changed. Local."""

    def forget(self) -> None:  # noqa: B027 - as `undo`
        """What was changed since `remember` stays. Local."""


class Gather(Sparse):
    """Everybody's entries to all."""

    @staticmethod
    def inbox_bytes(n: int, size: int, coding: Coding, k: int) -> int:
        """Bytes of the inbox for up to `k` entries per party."""
        return size * coding.slot_bytes(n, k)

    @staticmethod
    def sent_bytes(size: int, coding: Coding, k: int) -> float:
        """Bytes a party sends per step by formula, without headers."""
        return k * (size - 1) * coding.entry_bytes()

    def set_count(self, k: int) -> None:
        """Send k entries from now on. Equal on all parties."""
        self._k = k
        nbytes = self._coding.slot_bytes(self._n, k)
        self._arrived = self._inbox[: self._size * nbytes]
        self._outbox = np.zeros(nbytes, np.uint8)
        self._slots = slots_in(self._arrived, self._size, self._n, k, self._coding)
        self._out = Slot(self._outbox, self._n, k, self._coding)

    def exchange(
        self,
        step: int,
        bucket: int,
        feedback: AnyFeedback,
        selector: Selector,
        wanted: int,
        phases: Sequence[Communicator],
    ) -> Generator[Handle, None, Agreed]:
        """Collective over the parties. Pick, send, take; results are in the inbox at the end."""
        yield from feedback.ask_pick(self._k)
        picked = feedback.pick(selector, self._k)
        header = Header(picked.finite, feedback.residual_sq, wanted)
        if picked.finite:
            feedback.take(picked.indices_K, self._out.write(step, bucket, picked, header))
        else:
            self._out.write(step, bucket, NOTHING, header)
        yield phases[0].iallgather(self._outbox, self._arrived)
        return agreed([slot.header(step, bucket) for slot in self._slots])

    def results(self, step: int, bucket: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Positions (K,) int64 in the shard and what to subtract there, one pair per party. Local.

        A position may come once per pair.
        """
        for slot in self._slots:
            _, indices, values = slot.read(step, bucket)
            yield indices, values


def slots_in(memory: np.ndarray, size: int, n: int, capacity: int, coding: Coding) -> list[Slot]:
    """`size` slots one after another. Local."""
    nbytes = coding.slot_bytes(n, capacity)
    return [
        Slot(memory[part * nbytes : (part + 1) * nbytes], n, capacity, coding)
        for part in range(size)
    ]


def agreed(headers: Sequence[Header]) -> Agreed:
    """What one header per party says together. Local."""
    return Agreed(
        all(header.finite for header in headers),
        sum(header.residual_sq for header in headers),
        sum(header.wanted for header in headers) / len(headers),
    )
