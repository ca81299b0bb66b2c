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
from hpctrain.sync.rule import PolledRule, RuleContext, StepInfo

_ASK, _PIECE, _ADD = 0, 1, 2


class Centre:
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
        self._box = members.mailbox()
        n = start_N.numel()
        self._where = [slice(*shard_bounds(n, k, members.size)) for k in range(members.size)]
        self._mine = self._where[members.rank]
        self._added = max(n_params - self._mine.start, 0)
        self._share = share
        self.piece_K = start_N[self._mine].clone()
        self.arrived_N = start_N.clone()
        self.version = 0
        self._missing: set[int] = set()

    @property
    def asking(self) -> bool:
        """True while a fetch of the centre variable still waits for some shards."""
        return bool(self._missing)

    def ask(self) -> None:
        """Request every shard from its owner without blocking; one fetch at a time. Local."""
        assert not self._missing
        self._missing = set(range(self._members.size)) - {self._members.rank}
        for owner in self._missing:
            self._post(owner, _ASK, None)

    def add(self, update_N: Tensor) -> None:
        """Send an update to all shard owners, who apply it when they next poll. Local.

        Args:
            update_N: (N,) increments for the parameters, then this replica's buffers and momentum.
        """
        for owner, shard in enumerate(self._where):
            if owner == self._members.rank:
                self._apply(update_N[shard])
            else:
                self._post(owner, _ADD, update_N[shard])

    def poll(self) -> bool:
        """Serve requests and apply the updates that have arrived, without blocking.

        Collective over the replica.

        Returns:
            True if this call completed a fetch; the centre is then in `fetched_N`.
        """
        return self._take(self._box.poll())

    def finish_pending(self) -> None:
        """Process all in-flight messages and abandon a pending fetch. Collective over the group."""
        # Twice: handling a request posts a reply, which must be received too.
        self._take(self._box.drain())
        self._take(self._box.drain())
        self._missing = set()

    def gather(self) -> Tensor:
        """Return the full (N,) centre variable, identical on all replicas.

        Call it after `drain_messages`. Collective over the group.
        """
        centre_N = torch.zeros_like(self.arrived_N)
        centre_N[self._mine] = self.piece_K
        self._members.sum(centre_N.numpy())
        return centre_N

    def load(self, centre_N: Tensor) -> None:
        """Set the local shard and the fetched copy from a full (N,) centre variable. Local."""
        self.piece_K.copy_(centre_N[self._mine])
        self.arrived_N.copy_(centre_N)

    def _take(self, messages: list[tuple[int, np.ndarray]]) -> bool:
        """Handle requests, updates and shard replies; return True if a fetch completed."""
        complete = False
        for source, payload in messages:
            kind, content = int(payload[0]), payload[8:].view(self.piece_K.numpy().dtype)
            if kind == _ASK:
                self._post(source, _PIECE, self.piece_K)
            elif kind == _ADD:
                self._apply(torch.from_numpy(content))
            elif source in self._missing:
                self.arrived_N[self._where[source]] = torch.from_numpy(content)
                self._missing.remove(source)
                if not self._missing:
                    self.arrived_N[self._mine] = self.piece_K
                    complete = True
        return complete

    def _apply(self, update_K: Tensor) -> None:
        """Add an update to the local shard's parameters; interpolate its buffers and momentum."""
        n_params = self._added
        self.piece_K[:n_params] += update_K[:n_params]
        self.piece_K[n_params:].lerp_(update_K[n_params:], self._share)
        self.version += 1

    def _post(self, dest: int, kind: int, content: Tensor | None) -> None:
        """Send an 8-byte header with the message type, followed by the tensor's bytes."""
        body = b"" if content is None else content.contiguous().numpy().tobytes()
        message = np.empty(8 + len(body), np.uint8)
        message[:8] = kind
        message[8:] = np.frombuffer(body, np.uint8)
        self._box.post(dest, message)


class CentredRule(PolledRule, ABC):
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
        self.centre = Centre(context.members, start_N, n_params, share)
        self._asked = 0
        self._exchanges = 0

    @abstractmethod
    def follow(self, vector_N: Tensor) -> None:
        """Update the (N,) payload in place from the newly fetched centre variable. Local."""

    def push(self) -> None:
        """Send this replica's update before a fetch starts; by default there is none.

        Collective over the replica.
        """

    def observe(self, at: StepInfo) -> None:
        """Serve other replicas, apply a completed fetch, and start the next fetch when due.

        Collective over the replica.
        """
        if self.members.size == 1:
            return
        if self.centre.poll():
            self.follow(self._payload.pack())
            self._payload.unpack()
            self._exchanges += 1
        if at.step - self._asked >= self._period(at.epoch) and not self.centre.asking:
            self._asked = at.step
            self.push()
            self.centre.ask()

    def finish_pending(self) -> None:
        """Process all in-flight messages; a pending fetch is abandoned and repeated later.

        Collective over the group.
        """
        if self.members.size > 1:
            self.centre.finish_pending()

    def tally(self) -> dict[str, float]:
        """Return the numbers of completed fetches and of updates to the local shard. Local."""
        return {"exchanges": self._exchanges, "centre_version": self.centre.version}

    def state(self) -> State:
        """Return this replica's shard of the centre variable; call after `finish_pending`.

        Local.
        """
        return State({"centre": Placed(self.centre.piece_K, "per_rank", "reset")})

    def load_state(self, state: State) -> None:
        """Restore the centre variable; if the replicas changed, start it at their average.

        Collective over the group.
        """
        start_N = self._payload.pack().clone()
        if "centre" not in state.tensors:
            self.members.mean(start_N.numpy())
        self.centre.load(start_N)
        if "centre" in state.tensors:
            self.centre.piece_K.copy_(state.tensors["centre"].tensor)
