"""Owner exchange: entries go to the owner of their part of the vector, sums come back.

    party m picks the k entries of acc_m of largest magnitude, sends each to its owner
    owner: pending <- pending + what arrived, in party order
           sent = the k / M entries of pending of largest magnitude;  pending <- pending - sent
    update = all owners' sent

Two rounds; k entries change. Owners hold blocks in turn (`cyclic`), so the number of entries for
one owner hardly varies: a slot has room for k/M + 4 sqrt(k/M) entries, and what does not fit stays
in the sender's residual. What an owner does not send waits in its own, `pending`. Bytes sent per
party and step: about 2 k (M - 1) / M entries. Memory: pending, n / M, and O(k).

The two phases are those of SparCML's split all-gather (Renggli et al. 2019, arXiv 1802.08021) and
of Ok-Topk (Li, Hoefler 2022, arXiv 2201.07598, section 3). Differences: a residual on the owner's
side in place of a global threshold, blocks in turn in place of balanced regions, constant sizes.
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
    """Entries to the owner of their part, sums back."""

    def _divide(self) -> None:
        self.parts = Cyclic(self._n, self._size)
        self._n = self.parts.length(0)
        mine = 0 if self._me is None else self.parts.length(self._me)
        self.pending_N = np.zeros(mine, np.float32)
        """What this owner has not sent: the shard's entries `parts.outside(me, ...)`."""
        self._changes: list[tuple[np.ndarray, np.ndarray]] = []
        """Positions, and what was pending there before each change: of this step, or since
        `remember`."""
        self._step_began, self._remembers = 0, False

    @staticmethod
    def inbox_bytes(n: int, size: int, coding: Coding, k: int) -> int:
        """Bytes of the inbox for up to `k` entries per party."""
        return size * coding.slot_bytes(Cyclic(n, size).length(0), -(-k // size))

    @staticmethod
    def sent_bytes(size: int, coding: Coding, k: int) -> float:
        """Bytes a party sends per step by formula, without headers and spare room."""
        return 2 * k * (size - 1) / size * coding.entry_bytes()

    def set_count(self, k: int) -> None:
        """Send k entries from now on. Equal on all parties."""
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
        """Collective over the parties. As `Gather.exchange`."""
        self._begin_step()
        yield from feedback.ask_pick(self._k)
        picked = feedback.pick(selector, self._k)
        self._request(step, bucket, feedback, picked, wanted)
        yield phases[0].ialltoall(self._to_owners, self._from_all)
        offers = [offer.read(step, bucket) for offer in self._offers]
        all_finite = agreed([header for header, _, _ in offers]).finite
        sent = NOTHING
        if all_finite:
            for _, positions, values in offers:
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
        """As `Gather.results`, one pair per owner. Local."""
        for part, slot in enumerate(self._results):
            _, positions, values = slot.read(step, bucket)
            yield self.parts.outside(part, positions), values

    def pending(self, start: int) -> tuple[np.ndarray, tuple[Span, ...]]:
        """As `Sparse.pending`; live memory unless there is something to undo."""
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
        """Add what is pending to the shard, which is about to be summed whole. Local."""
        assert self._me is not None
        self._begin_step()
        positions = np.flatnonzero(self.pending_N)
        values = self.pending_N[positions]
        total_N[self.parts.outside(self._me, positions)] += values
        self._change(positions, -values)

    def refuse(self, parts: Sequence[slice] | None = None) -> None:
        """Restore what was pending before this step; None: in all of the shard. Local."""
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
        """From now on `undo` restores what is pending at present. Local."""
        self._changes, self._remembers = [], True

    def undo(self) -> None:
        """Take back what all steps since `remember` changed. Local."""
        _go_back(self.pending_N, self._changes)
        self._changes = []

    def forget(self) -> None:
        """What was changed since `remember` stays. Local."""
        self._remembers = False

    def _begin_step(self) -> None:
        if not self._remembers:
            self._changes = []
        self._step_began = len(self._changes)

    def _change(self, positions: np.ndarray, values: np.ndarray) -> None:
        """Add to what is pending (no position twice), so that it can be taken back."""
        before = self.pending_N[positions]
        self._changes.append((positions, before))
        self.pending_N[positions] = before + values

    def _request(
        self, step: int, bucket: int, feedback: AnyFeedback, picked: Picked, wanted: int
    ) -> None:
        """Write each owner's slot and take from `feedback` what fits."""
        header = Header(picked.finite, feedback.residual_sq, wanted)
        if not picked.finite:
            picked = NOTHING
        for part, chosen in enumerate(self.parts.by_part(picked.indices_K)):
            mine = Picked(picked.indices_K.take(chosen), picked.values_K.take(chosen), finite=True)
            mine = largest(mine, self._room)
            entries = Picked(self.parts.inside(mine.indices_K), mine.values_K, finite=True)
            written = self._requests[part].write(step, bucket, entries, header)
            feedback.take(mine.indices_K, written)


def _go_back(pending_N: np.ndarray, changes: Sequence[tuple[np.ndarray, np.ndarray]]) -> None:
    for positions, values in reversed(changes):
        pending_N[positions] = values


class Cyclic:
    """Block b of a vector belongs to part b modulo `parts`. All methods are local.

    Large entries crowd in some layers: contiguous parts would get very different numbers of them.
    A block's length is a power of two, because shifts are much faster than divisions.

    Args:
        n: Length of the vector.
        parts: Number of parts.
    """

    def __init__(self, n: int, parts: int) -> None:
        # Each part has some 16 blocks or more, but none is longer than 1024.
        self._bits = max(0, min(10, (n // (16 * parts)).bit_length() - 1))
        self.n, self.parts, self.block = n, parts, 1 << self._bits

    def length(self, part: int) -> int:
        """Entries of a part."""
        rounds, rest = divmod(self.n, self.block * self.parts)
        return rounds * self.block + min(max(rest - part * self.block, 0), self.block)

    def by_part(self, indices_K: np.ndarray) -> list[np.ndarray]:
        """Which of these ascending entries belong to each part, as places in `indices_K`.

        Entries of a block are neighbours, so whole blocks are brought into order, not entries.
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
        """The position of each entry within its part; ascends with the entries of a part."""
        positions: np.ndarray = (indices_K >> self._bits) // self.parts << self._bits
        positions |= indices_K & (self.block - 1)
        return positions

    def outside(self, part: int, positions_K: np.ndarray) -> np.ndarray:
        """The entries that lie at these positions of a part."""
        indices: np.ndarray = (positions_K >> self._bits) * self.parts + part << self._bits
        indices |= positions_K & (self.block - 1)
        return indices
