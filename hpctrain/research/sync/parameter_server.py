"""A sharded parameter server for asynchronous EASGD and DOWNPOUR, hosted on the replicas.

Each replica owns one shard of the center variable and serves requests for it. A message is a fetch
request (empty), the current value of a shard, or an update to a shard. A replica requests all
shards at once and keeps training. When all have arrived it has a copy of the center in which each
shard may be a few versions old. No replica ever waits for another.

Parameter updates are added to the center. For buffers and momentum a stale difference could produce
invalid values, such as a negative variance, so replicas send the values themselves and the center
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
from hpctrain.sync.rule import AsyncSyncRule, RuleContext, TrainingStepInfo

_MSG_REQUEST = 0
_MSG_SHARD = 1
_MSG_UPDATE = 2
_HEADER_BYTES = 8


class ShardedParameterServer:
    """An asynchronous parameter server whose parameters are sharded over the model replicas.

    Each replica holds one shard of the server's parameters (the center variable), and its last
    fetched copy of all shards.

    Construction is collective over the group.

    Args:
        members: The replicas that share the center variable.
        start_N: (N,) initial value of the center, identical on all replicas.
        n_params: Number of leading elements that are parameters; buffers and momentum follow.
        share: Interpolation weight with which buffers and momentum move to a replica's values.

    Attributes:
        shard_K: (K,) the shard that this replica owns, updated in place.
        fetched_N: (N,) the most recently fetched copy of the center.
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
        """True while a request for the server's parameters still waits for some of the shards."""
        return bool(self._pending_owners)

    def start_fetch(self) -> None:
        """Start fetching the server's parameters, without blocking. Local.

        A request goes to each replica that holds a shard. Only one fetch may be in progress at a
        time.
        """
        assert not self._pending_owners
        self._pending_owners = set(range(self._members.size)) - {self._members.rank}
        for owner in self._pending_owners:
            self._post_message(owner, _MSG_REQUEST, None)

    def push_update(self, update_N: Tensor) -> None:
        """Send a parameter update to the server, without blocking. Local.

        Each replica receives the slice for the shard that it holds, and applies it when it next
        polls for messages.

        Args:
            update_N: (N,) increments for the parameters, then this replica's buffers and momentum.
        """
        for owner, shard in enumerate(self._shard_slices):
            if owner == self._members.rank:
                self._apply_update_to_shard(update_N[shard])
            else:
                self._post_message(owner, _MSG_UPDATE, update_N[shard])

    def poll_messages(self) -> bool:
        """Answer other replicas' parameter requests and apply their updates, without blocking.

        Collective over the replica.

        Returns:
            True if this call completed a fetch; the server's parameters are then in `fetched_N`.
        """
        return self._handle_messages(self._mailbox.poll())

    def drain_messages(self) -> None:
        """Wait for and process all in-flight parameter server messages.

        A fetch of the server's parameters that is still incomplete is abandoned. Collective over
        the group.
        """
        # Twice: handling a request posts a reply, which must be received too.
        self._handle_messages(self._mailbox.drain())
        self._handle_messages(self._mailbox.drain())
        self._pending_owners = set()

    def gather_shards(self) -> Tensor:
        """Assemble the server's full (N,) parameter vector from its shards, on every replica.

        Call it after `drain_messages`. Collective over the group.
        """
        center_N = torch.zeros_like(self.fetched_N)
        center_N[self._local_slice] = self.shard_K
        self._members.sum(center_N.numpy())
        return center_N

    def load_server_params(self, center_N: Tensor) -> None:
        """Set the server's parameters from a full (N,) vector, as on a resume. Local.

        Both this replica's shard and its fetched copy of all shards are overwritten.
        """
        self.shard_K.copy_(center_N[self._local_slice])
        self.fetched_N.copy_(center_N)

    def _handle_messages(self, messages: list[tuple[int, np.ndarray]]) -> bool:
        """Process received parameter server messages: shard requests, replies and updates.

        Returns True if they completed this replica's fetch of all shards.
        """
        complete = False
        for source, payload in messages:
            kind = int(payload[0])
            content = payload[_HEADER_BYTES:].view(self.shard_K.numpy().dtype)
            if kind == _MSG_REQUEST:
                self._post_message(source, _MSG_SHARD, self.shard_K)
            elif kind == _MSG_UPDATE:
                self._apply_update_to_shard(torch.from_numpy(content))
            elif source in self._pending_owners:  # a shard that this replica has requested
                self.fetched_N[self._shard_slices[source]] = torch.from_numpy(content)
                self._pending_owners.remove(source)
                if not self._pending_owners:
                    self.fetched_N[self._local_slice] = self.shard_K
                    complete = True
        return complete

    def _apply_update_to_shard(self, update_K: Tensor) -> None:
        """Apply one replica's update to the parameter server shard that this replica holds.

        The update is added to the parameters; buffers and momentum are interpolated towards the
        received values.
        """
        n_params = self._n_shard_params
        self.shard_K[:n_params] += update_K[:n_params]
        self.shard_K[n_params:].lerp_(update_K[n_params:], self._lerp_weight)
        self.version += 1

    def _post_message(self, dest: int, kind: int, content: Tensor | None) -> None:
        """Send an 8-byte header with the message type, followed by the tensor's bytes."""
        body = b"" if content is None else content.contiguous().numpy().tobytes()
        message = np.empty(_HEADER_BYTES + len(body), np.uint8)
        message[:_HEADER_BYTES] = kind
        message[_HEADER_BYTES:] = np.frombuffer(body, np.uint8)
        self._mailbox.post(dest, message)


class ParameterServerRule(AsyncSyncRule, ABC):
    """Base class of asynchronous SGD methods that use a parameter server (DOWNPOUR, EASGD).

    Each replica keeps training while it fetches the server's parameters, the center variable.

    Args:
        period: Maps the epoch to this replica's number of steps between two fetches.
        share: Interpolation weight with which the center's buffers and momentum are updated.
        context: The replica group and the payload.
    """

    def __init__(self, period: Callable[[float], int], share: float, context: RuleContext) -> None:
        self._period = period
        self._payload = context.payload
        self.members = context.members
        start_N = context.payload.pack()
        n_params = context.payload.n_params
        self.centre = ShardedParameterServer(context.members, start_N, n_params, share)
        self._fetched_at = 0
        self._n_exchanges = 0

    @abstractmethod
    def apply_server_params(self, vector_N: Tensor) -> None:
        """Merge the parameters just fetched from the server into the local ones. Local.

        `vector_N` is this replica's (N,) flat parameter vector, which is updated in place.
        """

    def push_update_to_server(self) -> None:
        """Send this replica's update to the parameter server before fetching its parameters.

        By default nothing is sent. Collective over the replica.
        """

    def observe(self, at: TrainingStepInfo) -> None:
        """Communicate with the parameter server after one training step, without blocking.

        It answers other replicas' requests, applies the server's parameters once they have arrived,
        and requests them again when the period has passed.

        Collective over the replica.
        """
        if self.members.size == 1:
            return
        if self.centre.poll_messages():
            self.apply_server_params(self._payload.pack())
            self._payload.unpack()
            self._n_exchanges += 1
        if at.step - self._fetched_at >= self._period(at.epoch) and not self.centre.fetch_pending:
            self._fetched_at = at.step
            self.push_update_to_server()
            self.centre.start_fetch()

    def finish_pending(self) -> None:
        """Wait for and process all in-flight parameter server messages.

        An incomplete fetch of the server's parameters is abandoned and repeated later.

        Collective over the group.
        """
        if self.members.size > 1:
            self.centre.drain_messages()

    def metrics_to_log(self) -> dict[str, float]:
        """Return the parameter server's metrics for logging. Local.

        They count this replica's completed fetches of the parameters, and the updates applied to
        the shard that it holds.
        """
        return {"exchanges": self._n_exchanges, "centre_version": self.centre.version}

    def state(self) -> State:
        """Return this replica's shard of the parameter server, to save in a checkpoint.

        Call it after `finish_pending`. Local.
        """
        return State({"centre": Placed(self.centre.shard_K, "per_rank", "reset")})

    def load_state(self, state: State) -> None:
        """Restore the parameter server's parameters from a checkpoint.

        If the replicas changed, the server starts at the average of their parameters.

        Collective over the group.
        """
        start_N = self._payload.pack().clone()
        if "centre" not in state.tensors:
            self.members.mean(start_N.numpy())
        self.centre.load_server_params(start_N)
        if "centre" in state.tensors:
            self.centre.shard_K.copy_(state.tensors["centre"].tensor)
