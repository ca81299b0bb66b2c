"""A sharded parameter server for asynchronous EASGD and DOWNPOUR, hosted on the replicas.

Each replica owns one shard of the centre variable and serves requests for it. A message is a fetch
request (empty), the current value of a shard, or an update to a shard. A replica requests all
shards at once and keeps training. When all have arrived it has a copy of the centre in which each
shard may be a few versions old. No replica ever waits for another.

Parameter updates are added to the centre. For buffers and momentum a stale difference could produce
invalid values, such as a negative variance, so replicas send the values themselves and the centre
interpolates towards them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from hpctrain.state import Placed, State, shard_bounds
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.rule import AsyncRule, RuleContext, StepInfo

_MSG_REQUEST, _MSG_SHARD, _MSG_UPDATE = 0, 1, 2


class ShardedParameterServer:
    """One replica's shard of the centre variable, and its last fetched copy of all shards.

    Construction is collective over the group.

    Args:
        members: The replicas that share the centre variable.
        start_N: (N,) initial value of the centre, identical on all replicas.
        n_params: Number of leading elements that are parameters; buffers and momentum follow.
        share: Interpolation weight with which buffers and momentum move to a replica's values.

    Attributes:
        piece_K: (K,) the shard that this replica owns, updated in place.
        arrived_N: (N,) the most recently fetched copy of the centre.
        version: Number of updates applied to this replica's shard.
    """

    def __init__(self, members: ReplicaGroup, start_N: Tensor, n_params: int, share: float) -> None:
        self._members = members
        self._mailbox = members.mailbox()
        n = start_N.numel()
        self._shard_slices = [slice(*shard_bounds(n, k, members.size)) for k in range(members.size)]
        self._local_slice = self._shard_slices[members.rank]
        self._n_shard_params = max(n_params - self._local_slice.start, 0)
        self._lerp_weight = share
        self.shard_K = start_N[self._local_slice].clone()
        self.fetched_N = start_N.clone()
        self.version = 0
        self._pending_owners: set[int] = set()

    @property
    def fetch_pending(self) -> bool:
        """True while a fetch of the centre variable still waits for some shards."""
        return bool(self._pending_owners)

    def start_fetch(self) -> None:
        """Request every shard from its owner without blocking; one fetch at a time. Local."""
        assert not self._pending_owners
        self._pending_owners = set(range(self._members.size)) - {self._members.rank}
        for owner in self._pending_owners:
            self._post_message(owner, _MSG_REQUEST, None)

    def push_update(self, update_N: Tensor) -> None:
        """Send an update to all shard owners, who apply it when they next poll. Local.

        Args:
            update_N: (N,) increments for the parameters, then this replica's buffers and momentum.
        """
        for owner, shard in enumerate(self._shard_slices):
            if owner == self._members.rank:
                self._apply_update(update_N[shard])
            else:
                self._post_message(owner, _MSG_UPDATE, update_N[shard])

    def poll_messages(self) -> bool:
        """Serve requests and apply the updates that have arrived, without blocking.

        Collective over the replica.

        Returns:
            True if this call completed a fetch; the centre is then in `fetched_N`.
        """
        return self._handle_messages(self._mailbox.poll())

    def drain_messages(self) -> None:
        """Process all in-flight messages and abandon a pending fetch. Collective over the group."""
        # Twice: handling a request posts a reply, which must be received too.
        self._handle_messages(self._mailbox.drain())
        self._handle_messages(self._mailbox.drain())
        self._pending_owners = set()

    def gather_shards(self) -> Tensor:
        """Return the full (N,) centre variable, identical on all replicas.

        Call it after `drain_messages`. Collective over the group.
        """
        centre_N = torch.zeros_like(self.fetched_N)
        centre_N[self._local_slice] = self.shard_K
        self._members.sum(centre_N.numpy())
        return centre_N

    def load_centre(self, centre_N: Tensor) -> None:
        """Set the local shard and the fetched copy from a full (N,) centre variable. Local."""
        self.shard_K.copy_(centre_N[self._local_slice])
        self.fetched_N.copy_(centre_N)

    def _handle_messages(self, messages: list[tuple[int, np.ndarray]]) -> bool:
        """Handle requests, updates and shard replies; return True if a fetch completed."""
        complete = False
        for source, payload in messages:
            kind, content = int(payload[0]), payload[8:].view(self.shard_K.numpy().dtype)
            if kind == _MSG_REQUEST:
                self._post_message(source, _MSG_SHARD, self.shard_K)
            elif kind == _MSG_UPDATE:
                self._apply_update(torch.from_numpy(content))
            elif source in self._pending_owners:
                self.fetched_N[self._shard_slices[source]] = torch.from_numpy(content)
                self._pending_owners.remove(source)
                if not self._pending_owners:
                    self.fetched_N[self._local_slice] = self.shard_K
                    complete = True
        return complete

    def _apply_update(self, update_K: Tensor) -> None:
        """Add an update to the local shard's parameters; interpolate its buffers and momentum."""
        n_params = self._n_shard_params
        self.shard_K[:n_params] += update_K[:n_params]
        self.shard_K[n_params:].lerp_(update_K[n_params:], self._lerp_weight)
        self.version += 1

    def _post_message(self, dest: int, kind: int, content: Tensor | None) -> None:
        """Send an 8-byte header with the message type, followed by the tensor's bytes."""
        body = b"" if content is None else content.contiguous().numpy().tobytes()
        message = np.empty(8 + len(body), np.uint8)
        message[:8] = kind
        message[8:] = np.frombuffer(body, np.uint8)
        self._mailbox.post(dest, message)


class ParameterServerRule(AsyncRule, ABC):
    """Base class of asynchronous rules that fetch the centre variable while training continues.

    Args:
        period: Maps the epoch to this replica's number of steps between two fetches.
        share: Interpolation weight with which the centre's buffers and momentum are updated.
        context: The replica group and the payload.
    """

    def __init__(self, period: Callable[[float], int], share: float, context: RuleContext) -> None:
        self._period = period
        self._payload = context.payload
        self.members = context.members
        start_N, n_params = context.payload.pack(), context.payload.n_params
        self.centre = ShardedParameterServer(context.members, start_N, n_params, share)
        self._fetched_at = 0
        self._n_exchanges = 0

    @abstractmethod
    def apply_centre(self, vector_N: Tensor) -> None:
        """Update the (N,) payload in place from the newly fetched centre variable. Local."""

    def push_before_fetch(self) -> None:
        """Send this replica's update before a fetch starts; by default there is none.

        Collective over the replica.
        """

    def observe(self, at: StepInfo) -> None:
        """Serve other replicas, apply a completed fetch, and start the next fetch when due.

        Collective over the replica.
        """
        if self.members.size == 1:
            return
        if self.centre.poll_messages():
            self.apply_centre(self._payload.pack())
            self._payload.unpack()
            self._n_exchanges += 1
        if at.step - self._fetched_at >= self._period(at.epoch) and not self.centre.fetch_pending:
            self._fetched_at = at.step
            self.push_before_fetch()
            self.centre.start_fetch()

    def finish_pending(self) -> None:
        """Process all in-flight messages; a pending fetch is abandoned and repeated later.

        Collective over the group.
        """
        if self.members.size > 1:
            self.centre.drain_messages()

    def tally(self) -> dict[str, float]:
        """Return the numbers of completed fetches and of updates to the local shard. Local."""
        return {"exchanges": self._n_exchanges, "centre_version": self.centre.version}

    def state(self) -> State:
        """Return this replica's shard of the centre variable; call after `finish_pending`.

        Local.
        """
        return State({"centre": Placed(self.centre.shard_K, "per_rank", "reset")})

    def load_state(self, state: State) -> None:
        """Restore the centre variable; if the replicas changed, start it at their average.

        Collective over the group.
        """
        start_N = self._payload.pack().clone()
        if "centre" not in state.tensors:
            self.members.mean(start_N.numpy())
        self.centre.load_centre(start_N)
        if "centre" in state.tensors:
            self.centre.shard_K.copy_(state.tensors["centre"].tensor)
