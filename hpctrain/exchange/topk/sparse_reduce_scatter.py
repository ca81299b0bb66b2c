"""Sparse collective "owner": reduce-scatter the top-k elements, then all-gather the top sums.

    group m selects the k elements of acc_m of largest magnitude, and sends each to its owner
    owner: pending <- pending + the received elements, in group order
           sent = the k / M elements of pending of largest magnitude;  pending <- pending - sent
    update = all owners' sent

There are two rounds, and k elements change. Ownership is block-cyclic, so the number of elements
per owner hardly varies. A message has space for k/M + 4 sqrt(k/M) elements, and those that do not
fit stay in the sender's residual. What an owner does not forward stays in a second residual,
`pending`. Each group sends about 2 k (M - 1) / M elements per step. Memory: n / M for pending, and
O(k).

The two phases are those of SparCML's split all-gather (Renggli et al. 2019, arXiv 1802.08021) and
of Ok-Topk (Li, Hoefler 2022, arXiv 2201.07598, section 3). Differences: a residual at the owner
instead of a global threshold, block-cyclic instead of balanced regions, and constant message sizes.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence

import numpy as np

from hpctrain.compress.error_feedback_gpu import AnyFeedback
from hpctrain.compress.sparse_codec import Coding, Header, Slot
from hpctrain.compress.topk_select import NOTHING, Picked, Selector, largest
from hpctrain.exchange.topk.sparse_allgather import Agreed, Sparse, agreed, slots_in
from hpctrain.state import Span
from hpctrain.transport.communicator import Communicator, Handle


class Owner(Sparse):
    """Sparse collective that sends top-k elements to their owners and all-gathers the sums."""

    def _divide(self) -> None:
        self.parts = Cyclic(self._n, self._size)
        self._n = self.parts.length(0)
        n_owned = 0 if self._me is None else self.parts.length(self._me)
        self.pending_N = np.zeros(n_owned, np.float32)
        """The received sums that this owner has not forwarded, indexed within its partition."""
        self._changes: list[tuple[np.ndarray, np.ndarray]] = []
        """Indices and previous values of each change to the owner's residual, in this step or since
        `remember`.
        """
        self._step_began, self._remembers = 0, False

    @staticmethod
    def inbox_bytes(n: int, size: int, coding: Coding, k: int) -> int:
        """Return the size of the receive buffer for up to `k` elements from all owners."""
        return size * coding.slot_bytes(Cyclic(n, size).length(0), -(-k // size))

    @staticmethod
    def sent_bytes(size: int, coding: Coding, k: int) -> float:
        """Return the bytes that a group sends per step, without headers and unused capacity."""
        return 2 * k * (size - 1) / size * coding.entry_bytes()

    def set_count(self, k: int) -> None:
        """Set k, the number of elements sent per step, and lay out the message buffers."""
        size, n, coding = self._size, self._n, self._coding
        self._k, self._k_out = k, -(-k // size)
        nbytes = coding.slot_bytes(n, self._k_out)
        self._arrived = self._inbox[: size * nbytes]
        self._results = slots_in(self._arrived, size, n, self._k_out, coding)
        self._outbox = np.zeros(nbytes, np.uint8)
        self._out = Slot(self._outbox, n, self._k_out, coding)
        self._room = min(n, k, int(np.ceil(k / size + 4 * np.sqrt(k / size))))
        if self._me is not None:
            nbytes = size * coding.slot_bytes(n, self._room)
            self._to_owners, self._from_all = np.zeros((2, nbytes), np.uint8)
            self._requests = slots_in(self._to_owners, size, n, self._room, coding)
            self._offers = slots_in(self._from_all, size, n, self._room, coding)

    def exchange(
        self,
        step: int,
        bucket: int,
        feedback: AnyFeedback,
        selector: Selector,
        wanted: int,
        phases: Sequence[Communicator],
    ) -> Generator[Handle, None, Agreed]:
        """Send the top k to their owners, then all-gather each owner's largest sums. Collective."""
        self._begin_step()
        yield from feedback.ask_pick(self._k)
        entries = feedback.pick(selector, self._k)
        self._request(step, bucket, feedback, entries, wanted)
        yield phases[0].ialltoall(self._to_owners, self._from_all)
        received = [slot.read(step, bucket) for slot in self._offers]
        all_finite = agreed([header for header, _, _ in received]).finite
        sent = NOTHING
        if all_finite:
            for _, positions, values in received:
                self._change(positions, values)
            sent = selector.pick(self.pending_N, self._k_out)
            all_finite = sent.finite
        header = Header(all_finite, feedback.residual_sq, wanted)
        written = self._out.write(step, bucket, sent if all_finite else NOTHING, header)
        if all_finite:
            self._change(sent.indices_K, -written)
        yield phases[1].iallgather(self._outbox, self._arrived)
        return agreed([slot.header(step, bucket) for slot in self._results])

    def results(self, step: int, bucket: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yield each owner's int64 indices in the shard and the values to subtract. Local."""
        for part, slot in enumerate(self._results):
            _, positions, values = slot.read(step, bucket)
            yield self.parts.outside(part, positions), values

    def pending(self, start: int) -> tuple[np.ndarray, tuple[Span, ...]]:
        """Return the owner's residual, as `undo` would leave it, and its spans. Local.

        It aliases live memory unless there are changes to undo.
        """
        pending_N = self.pending_N
        if self._me is None or not len(pending_N):
            return pending_N, ()
        if self._remembers and self._changes:
            pending_N = pending_N.copy()
            _go_back(pending_N, self._changes)
        parts, stop = self.parts, start + self.parts.n
        stride = parts.block * parts.parts
        return pending_N, (Span(start + self._me * parts.block, stop, parts.block, stride),)

    def release(self, total_N: np.ndarray) -> None:
        """Move the owner's residual into `total_N` before a dense all-reduce. Local."""
        assert self._me is not None
        self._begin_step()
        positions = np.flatnonzero(self.pending_N)
        values = self.pending_N[positions]
        total_N[self.parts.outside(self._me, positions)] += values
        self._change(positions, -values)

    def refuse(self, parts: Sequence[slice] | None = None) -> None:
        """Revert this step's changes to the owner's residual in `parts`, or everywhere. Local."""
        changes = self._changes[self._step_began :]
        if parts is None:
            _go_back(self.pending_N, changes)
            del self._changes[self._step_began :]
            return
        assert self._me is not None
        for positions, values in reversed(changes):
            indices = self.parts.outside(self._me, positions)
            for part in parts:
                chosen = (indices >= part.start) & (indices < part.stop)
                self.pending_N[positions[chosen]] = values[chosen]

    def remember(self) -> None:
        """Start logging changes to the owner's residual, so that `undo` can revert them. Local."""
        self._changes, self._remembers = [], True

    def undo(self) -> None:
        """Revert all changes to the owner's residual since `remember`. Local."""
        _go_back(self.pending_N, self._changes)
        self._changes = []

    def forget(self) -> None:
        """Stop keeping the undo log across steps, which makes the changes final. Local."""
        self._remembers = False

    def _begin_step(self) -> None:
        if not self._remembers:
            self._changes = []
        self._step_began = len(self._changes)

    def _change(self, positions: np.ndarray, values: np.ndarray) -> None:
        """Add values to the owner's residual at distinct positions, and log the old values."""
        before = self.pending_N[positions]
        self._changes.append((positions, before))
        self.pending_N[positions] = before + values

    def _request(
        self, step: int, bucket: int, feedback: AnyFeedback, picked: Picked, proposed_k: int
    ) -> None:
        """Encode each owner's message, and subtract the elements that fit from the residual."""
        header = Header(picked.finite, feedback.residual_sq, proposed_k)
        if not picked.finite:
            picked = NOTHING
        for part, chosen in enumerate(self.parts.by_part(picked.indices_K)):
            owned = Picked(picked.indices_K.take(chosen), picked.values_K.take(chosen), finite=True)
            owned = largest(owned, self._room)
            entries = Picked(self.parts.inside(owned.indices_K), owned.values_K, finite=True)
            written = self._requests[part].write(step, bucket, entries, header)
            feedback.take(owned.indices_K, written)


def _go_back(pending_N: np.ndarray, changes: Sequence[tuple[np.ndarray, np.ndarray]]) -> None:
    for positions, values in reversed(changes):
        pending_N[positions] = values


class Cyclic:
    """Block-cyclic partition of a vector: block b belongs to part b modulo `parts`. Local.

    Large elements cluster in some layers, so contiguous parts would get very different numbers of
    them. The block length is a power of two, because shifts are much faster than divisions.

    Args:
        n: Length of the vector.
        parts: Number of parts.
    """

    def __init__(self, n: int, parts: int) -> None:
        # Aim at 16 or more blocks per partition, of at most 1024 elements each.
        self._bits = max(0, min(10, (n // (16 * parts)).bit_length() - 1))
        self.n, self.parts, self.block = n, parts, 1 << self._bits

    def length(self, part: int) -> int:
        """Return the number of elements in a part."""
        rounds, rest = divmod(self.n, self.block * self.parts)
        return rounds * self.block + min(max(rest - part * self.block, 0), self.block)

    def by_part(self, indices_K: np.ndarray) -> list[np.ndarray]:
        """Return, for each part, the positions in `indices_K` of the indices that it owns.

        The indices must ascend. Those of one block are then adjacent, so only blocks are reordered.
        """
        rounds = -(-self.n // (self.block * self.parts))
        counts_RP = np.bincount(indices_K >> self._bits, minlength=rounds * self.parts)
        counts_RP = counts_RP.reshape(rounds, self.parts)
        first_RP = np.cumsum(counts_RP).reshape(counts_RP.shape) - counts_RP
        counts, first = counts_RP.T.ravel(), first_RP.T.ravel()
        places = np.repeat(first - (np.cumsum(counts) - counts), counts)
        places += np.arange(len(indices_K))
        return np.split(places, np.cumsum(counts_RP.sum(axis=0))[:-1])

    def inside(self, indices_K: np.ndarray) -> np.ndarray:
        """Convert vector indices to positions within their parts, preserving their order."""
        positions: np.ndarray = (indices_K >> self._bits) // self.parts << self._bits
        positions |= indices_K & (self.block - 1)
        return positions

    def outside(self, part: int, positions_K: np.ndarray) -> np.ndarray:
        """Convert positions within one part to indices of the full vector."""
        indices: np.ndarray = (positions_K >> self._bits) * self.parts + part << self._bits
        indices |= positions_K & (self.block - 1)
        return indices
