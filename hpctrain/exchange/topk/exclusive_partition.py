"""Sparse collective "exclusive": each group selects in its own partition; all send values there.

    at step t, group m selects the k / M largest elements of acc_m in partition (m + t) mod M
    I = all selected indices;  sent_m = acc_m[I];  update = sum over groups of sent_m
    residual_m = acc_m - sent_m, which is 0 on I

There are three rounds: an all-gather of the indices; an all-to-all of the values, each to the group
that selected its index, which sums them in group order; and an all-gather of the sums. The same k
elements change in every group, so there is no gradient build-up. Each group sends k (M - 1) / M
indices and 2 k (M - 1) / M values per step. The rounding error of a sum stays in the residual of
the group that computed it. Memory: O(k).

This needs the least computation of the three collectives, but only 1 / M of the sent values are
large, because the other groups send values at indices that they did not select. Even with twice the
bytes it trained more slowly than `gather` and `owner` (docs/benchmarks.md).

Exclusive rotating partitions come from MiCRO (Yoon, Oh 2023, arXiv 2310.00967) and ExDyna (Yoon, Oh
2024, arXiv 2402.13781). Differences: exactly k elements are selected instead of controlling a
threshold, and values may be sent in half precision.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence

import numpy as np

from hpctrain.compress.error_feedback_gpu import AnyFeedback
from hpctrain.compress.sparse_codec import Coding, Header
from hpctrain.compress.topk_select import NOTHING, Picked, Selector
from hpctrain.exchange.topk.sparse_allgather import Agreed, Sparse, agreed, slots_in
from hpctrain.state import shard_bounds
from hpctrain.transport.communicator import Communicator, Handle


class Exclusive(Sparse):
    """Sparse collective in which each group selects the indices within its own partition.

    All groups then sum their values at those indices.
    """

    def _divide(self) -> None:
        self._bounds = [shard_bounds(self._n, part, self._size) for part in range(self._size)]
        self._n = self._bounds[0][1]
        self._places = Coding(self._coding.index, "none")
        self._numbers = Coding("none", self._coding.value)

    @staticmethod
    def inbox_bytes(n: int, size: int, coding: Coding, k: int) -> int:
        """Return the size of the receive buffer for up to `k` elements in all partitions."""
        part, k_part = shard_bounds(n, 0, size)[1], -(-k // size)
        index_bytes = Coding(coding.index, "none").slot_bytes(part, k_part)
        return size * (index_bytes + Coding("none", coding.value).slot_bytes(part, k_part))

    @staticmethod
    def sent_bytes(size: int, coding: Coding, k: int) -> float:
        """Return the bytes that a group sends per step, without headers."""
        values = Coding("none", coding.value).entry_bytes()
        return k * (size - 1) / size * (coding.entry_bytes() + values)

    def set_count(self, k: int) -> None:
        """Set k, the number of elements sent per step, and lay out the message buffers."""
        self._k = -(-k // self._size)
        size, n, k_part = self._size, self._n, self._k
        index_bytes = self._places.slot_bytes(n, k_part)
        value_bytes = self._numbers.slot_bytes(n, k_part)
        self._where = self._inbox[: size * index_bytes]
        self._sums = self._inbox[size * index_bytes : size * (index_bytes + value_bytes)]
        self._place_slots = slots_in(self._where, size, n, k_part, self._places)
        self._sum_slots = slots_in(self._sums, size, n, k_part, self._numbers)
        if self._me is not None:
            self._my_places = np.zeros(index_bytes, np.uint8)
            self._my_sums = np.zeros(value_bytes, np.uint8)
            self._values, self._offers = np.zeros((2, size * value_bytes), np.uint8)

    def exchange(
        self,
        step: int,
        bucket: int,
        feedback: AnyFeedback,
        selector: Selector,
        wanted: int,
        phases: Sequence[Communicator],
    ) -> Generator[Handle, None, Agreed]:
        """All-gather the selected indices, then all-reduce the values there. Collective."""
        assert self._me is not None
        size, n, k_part = self._size, self._n, self._k
        start, stop = self._bounds[(self._me + step) % size]
        yield from feedback.ask_pick(k_part, start, stop)
        finite = feedback.prepare_all()
        picked = feedback.pick(selector, k_part, start, stop) if finite else NOTHING
        header = Header(finite, feedback.residual_sq, wanted)
        (out_slot,) = slots_in(self._my_places, 1, n, k_part, self._places)
        out_slot.write(step, bucket, picked, header)
        yield phases[0].iallgather(self._my_places, self._where)
        decoded = [slot.read(step, bucket) for slot in self._place_slots]
        outcome = agreed([header for header, _, _ in decoded])
        if not outcome.finite:
            return outcome
        chosen = [
            self._shift(group, step) + indices for group, (_, indices, _) in enumerate(decoded)
        ]
        all_indices = np.concatenate(chosen)
        yield from feedback.ask_values(all_indices)
        ends = np.cumsum([len(indices) for indices in chosen])
        values = np.split(feedback.values(all_indices), ends[:-1])
        slots = slots_in(self._values, size, n, k_part, self._numbers)
        for slot, indices, values_K in zip(slots, chosen, values, strict=True):
            entries = Picked(indices, values_K, finite=True)
            feedback.take(indices, slot.write(step, bucket, entries, header))
        yield phases[1].ialltoall(self._values, self._offers)
        total = np.zeros(len(chosen[self._me]), np.float32)
        for slot in slots_in(self._offers, size, n, k_part, self._numbers):
            total += slot.read(step, bucket)[2]
        (out_slot,) = slots_in(self._my_sums, 1, n, k_part, self._numbers)
        rounded = out_slot.write(step, bucket, Picked(chosen[self._me], total, finite=True), header)
        feedback.take(chosen[self._me], rounded - total)
        yield phases[2].iallgather(self._my_sums, self._sums)
        return outcome

    def results(self, step: int, bucket: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yield each partition's selected indices and the summed values to subtract. Local."""
        for group, slot in enumerate(self._place_slots):
            indices = self._shift(group, step) + slot.read(step, bucket)[1]
            yield indices, self._sum_slots[group].read(step, bucket)[2]

    def _shift(self, group: int, step: int) -> int:
        """Return the offset of the partition in which a group selects at this step."""
        return self._bounds[(group + step) % self._size][0]
