"""The two ways in which a rule sees the payload: this rank's shard, or a whole host vector.

The payload is the vector that a rule synchronizes: the parameters, followed by any buffers and
momentum that it includes.
"""

from __future__ import annotations

import torch
from torch import Tensor

from hpctrain.migrations.components import read_rule_shard
from hpctrain.state import FlatVectorLayout, Placed, StridedRange
from hpctrain.sync.parameter_payload import FlatParameterPacker
from hpctrain.sync.replica_group import ReplicaGroup


def _shift_and_clip(part: slice, start: int, stop: int) -> slice:
    """Return the range `part` counted from `start`, and cut off at `stop`."""
    return slice(min(start + part.start, stop), min(start + part.stop, stop))


class PayloadShard:
    """This rank's shard of a range of the payload, as a (K,) tensor on the parameters' device.

    Args:
        payload: The model's tensors.
        members: The rule's replicas, which divide the range as they divide any vector.
        start: Where the range begins.
        stop: Where it ends; by default at the end of the payload.

    Attributes:
        where: The shard's range in the payload.
        size: K, which may be 0.
    """

    def __init__(
        self,
        payload: FlatParameterPacker,
        members: ReplicaGroup,
        start: int = 0,
        stop: int | None = None,
    ) -> None:
        self._payload = payload
        self._members = members
        self._stop = payload.size if stop is None else stop
        self.where = _shift_and_clip(members.part, start, self._stop)
        self._parts = [_shift_and_clip(part, start, self._stop) for part in members.parts]
        self.size: int = self.where.stop - self.where.start

    def read(self) -> Tensor:
        """Return the shard: the model's own memory where possible, and else a copy. Local."""
        return self._payload.read(self.where)

    def write(self, shard_K: Tensor) -> None:
        """Set the model from the shards of all its ranks (an all-gather). Collective over them."""
        self._payload.write(self.where, shard_K)
        if self._members.inside.size > 1:
            self._payload.all_gather(self._parts, self._members.inside_collectives)

    def mean(self, values_L: Tensor) -> None:
        """Average a range of the shard over the replicas, in place. Collective over the group."""
        self._members.mean_shard(values_L)

    def locate(self, where: slice) -> slice:
        """Return the range of the shard that a range of the payload covers. Local."""
        start = max(where.start - self.where.start, 0)
        stop = max(where.stop - self.where.start, 0)
        # The stop may exceed the shard's length, because slicing clamps it.
        return slice(start, stop)

    def new_zeros(self) -> Tensor:
        """Return (K,) zeros for a rule's state. Local."""
        return torch.zeros(self.size, dtype=self._payload.dtype, device=self._payload.device)

    def for_checkpoint(self, state_K: Tensor, *, is_common: bool = False) -> Placed:
        """Wrap a shard of a rule's state with its range, so that a resume can reshard it. Local.

        Set `is_common` if the state is identical on all replicas; it is then written only once.
        """
        span = StridedRange.contiguous(self.where.start, self.where.stop)
        # This describes one replica; `mark_state_per_replica` numbers them all later.
        layout = FlatVectorLayout(party=0, parties=1, spans=(span,))
        is_common = is_common and self._members.size > 1
        return Placed(state_K, "pieces", "keep", layout, is_common=is_common)

    def from_checkpoint(self, saved: Placed) -> Tensor:
        """Return this rank's (K,) shard of a saved state vector. Local."""
        return read_rule_shard(saved, self._stop, self.where)


class WholePayload:
    """Gives each rank the whole (N,) payload on the host, for rules that are not sharded."""

    def __init__(self, payload: FlatParameterPacker, members: ReplicaGroup) -> None:
        self._payload = payload
        self._members = members

    def read(self) -> Tensor:
        """Return the host vector. Collective over the replica."""
        return self._payload.pack()

    def write(self, vector_N: Tensor) -> None:
        """Set the model from the vector. Local."""
        self._payload.write(slice(0, len(vector_N)), vector_N)

    def mean(self, values_L: Tensor) -> None:
        """Average a range of the vector over the replicas, in place. Collective over the group."""
        self._members.mean(values_L.numpy())

    def locate(self, where: slice) -> slice:
        """Return a range of the payload unchanged. Local."""
        return where
