"""Leader SGD: elect the replica with the lowest loss and pull the others towards it.

    every `every` steps:  leader = the replica with the smallest score
                          x_i <- x_i + pull * (x_leader - x_i)         (the leader stays)
    with `drip`, also after every step until the next round:
                          x_i <- x_i + drip / every * (x_leader - x_i)   (the leader as elected)

The election is `LeaderSgdRule._elect_leader`; `leader_election_score.py` computes the scores.

One rule with scope "world" is LSGD. A rule with scope "node" followed by one with scope "world" is
multi-leader LSGD, with frequent local and rare global elections. Only the leader's vector is sent,
once over each node's link, which is half the volume of an all-reduce. The election sends one number
per replica. With `drip`, each replica keeps a copy of the leader's vector.

A non-finite score counts as the worst, and a replica with non-finite parameters copies the
leader's. Ties are broken by a hash of the seed and the time of the round.

Source: Teng, Gao, Chalus, Choromanska, Goldfarb, Weller 2019, "Leader Stochastic Gradient Descent
for Distributed Training of Deep Learning Models", arXiv 1905.10395, algorithms 1 and 2. As in the
paper, the pull is not multiplied by the learning rate; `pull_follows_lr` scales it by lr / lr.base,
as their theorem on noisy elections requires. The per-step pull (`drip`) is in the authors' code but
not in the paper; they also pull the leader towards its old position, and we do not.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from dataclasses import dataclass
from zlib import crc32

import numpy as np
import torch
from torch import Tensor

from hpctrain.errors import NonFinite
from hpctrain.params import vector_ops
from hpctrain.params.flat import all_finite
from hpctrain.state import Placed, State
from hpctrain.sync.config import Leader
from hpctrain.sync.leader_election_score import (
    HeldOutLossElectionScore,
    LeaderElectionScore,
    TrainLossElectionScore,
)
from hpctrain.sync.rule import AsyncSyncRule, RuleContext, ShardedRule, TrainingStepInfo

_WINDOW = 20
"""Number of recent elections over which a leader's share of wins is computed."""
_MAX_WIN_SHARE = 0.6
"""Share of recent elections above which one replica's dominance triggers a warning."""
_SCORE_BYTES, _REQUEST_BYTES = 16, 8


def build_leader_sgd_rule(
    config: Leader, context: RuleContext
) -> LeaderSgdRule | AsyncLeaderSgdRule:
    """Create the synchronous or asynchronous Leader SGD rule from its config. Collective.

    The rule elects its leader by the training loss or by the loss on a held-out batch, as
    `config.score` selects.
    """
    inside = context.members.shards
    score: LeaderElectionScore = TrainLossElectionScore(inside, config.window)
    if config.score == "probe":
        assert context.probe is not None
        score = HeldOutLossElectionScore(inside, context.probe)
    if config.asynchronous:
        return AsyncLeaderSgdRule(config, score, context)
    return LeaderSgdRule(config, score, context)


class LeaderSgdRule(ShardedRule):
    """Synchronous Leader SGD: elects the lowest-loss replica and pulls the others towards it."""

    recovers_non_finite_params = True
    pulls_between_rounds = True

    def __init__(self, config: Leader, score: LeaderElectionScore, context: RuleContext) -> None:
        super().__init__(config, context)
        self._config = config
        self._context = context
        self._score = score
        self._leader_K = self.shard.new_zeros() if config.drip else None
        self._pull_every_step = False
        self.keeps_weights = config.drip > 0.0
        self._leaders: deque[int] = deque(maxlen=_WINDOW)

    def observe(self, at: TrainingStepInfo) -> None:
        """Record this step's training loss for the next election. Collective over the replica.

        If `drip` is set, also move the parameters slightly towards those of the last elected
        leader.
        """
        self._score.record_loss(at.loss_sum, at.samples)
        if self._pull_every_step and self._leader_K is not None:
            share = self._config.drip / self._config.period(at.epoch)
            self._payload.average_buffers()
            self.shard.write(self.shard.read().lerp_(self._leader_K, share))

    def run_sharded_round(self, at: TrainingStepInfo) -> None:
        """Elect the lowest-loss replica as leader, and move the others towards its parameters.

        The leader broadcasts its parameters to the group.

        Collective over the group.
        """
        members = self.members
        local_K = self.shard.read()
        finite = not members.sum_over_shards(np.array([not all_finite(local_K)], np.int64))[0]
        scores_M = members.gather([self._score.compute_score() if finite else math.inf])[:, 0]
        if not np.isfinite(scores_M).any():
            raise NonFinite(
                f"no replica has finite parameters and a finite score at step {at.step}"
            )
        leader = self._elect_leader(scores_M, at.elapsed.progress_in_unit(self._config.unit))
        if members.rank == leader:
            members.broadcast_shard(local_K, leader)
        else:
            self._follow(leader, at, local_K, finite=finite)
        self._leaders.append(leader)
        self._pull_every_step = self._config.drip > 0.0 and members.rank != leader
        share = self._leaders.count(leader) / len(self._leaders)
        score = float(scores_M[leader])
        self.record_sync_round(at, {"leader": leader, "leader_score": score, "leader_share": share})

    def _follow(self, leader: int, at: TrainingStepInfo, local_K: Tensor, *, finite: bool) -> None:
        """Receive the leader's shard, and pull the model towards it. Collective over the group."""
        leader_K = self._leader_K
        if leader_K is None:
            leader_K = vector_ops.empty_vector(len(local_K), local_K.dtype, local_K.device)
        self.members.broadcast_shard(leader_K, leader)
        rates = at.lr_by_parameter if self._config.pull_follows_lr else None
        for where, lr in self._payload.split_by_value(rates, at.lr):
            own = self.shard.locate(where)
            pull = self._config.pull_at(lr, self._context.lr_base)
            if finite and pull < 1.0:
                local_K[own].lerp_(leader_K[own], pull)
            else:
                local_K[own] = leader_K[own]
        self.shard.write(local_K)

    def restart_parameters(self, vector_N: Tensor, where: slice) -> None:
        """Replace the last leader's outdated weights by `vector_N[where]`. Local."""
        assert self._leader_K is not None
        self._leader_K[where] = vector_N[where]

    def warning_to_log(self) -> str:
        """Return a warning if the same replica wins most leader elections, else "". Local."""
        if len(self._leaders) < _WINDOW:
            return ""
        leader, wins = Counter(self._leaders).most_common(1)[0]
        if wins <= _MAX_WIN_SHARE * _WINDOW or self.members.size < 3:
            return ""
        return (
            f"replica {leader} led {wins} of the last {_WINDOW} elections: a leader that never "
            'changes drags the others; use score = "probe" or reshuffled data, or a smaller pull'
        )

    def state(self) -> State:
        """Return the recent losses and the recently elected leaders, to checkpoint. Local.

        With `drip`, the last leader's parameters are included.
        """
        score = self._score.state()
        tensors = {f"score.{name}": placed for name, placed in score.tensors.items()}
        padded = [*self._leaders] + [-1] * (_WINDOW - len(self._leaders))
        recent = torch.tensor(padded, dtype=torch.int64, device="cpu")
        tensors["recent"] = Placed(recent, "per_rank", "reset")
        if self._leader_K is not None:
            tensors["leader"] = Placed(self._leader_K, "per_rank", "reset")
        counters = {f"score.{name}": value for name, value in score.counters.items()}
        return State(tensors, counters | self._trigger.checkpoint_counters())

    def load_state(self, state: State) -> None:
        """Restore the recent losses and the recently elected leaders from a checkpoint. Local.

        If the replicas changed, the election history starts empty and the per-step pull resumes
        after the next election.
        """
        self._trigger.load_checkpoint_counters(state.counters)
        self._score.load_state(
            State(
                {n.removeprefix("score."): p for n, p in state.tensors.items() if "." in n},
                {n.removeprefix("score."): c for n, c in state.counters.items() if "." in n},
            )
        )
        self._leaders.clear()
        if "recent" in state.tensors:
            recent = state.tensors["recent"].tensor.tolist()
            self._leaders.extend(leader for leader in recent if leader >= 0)
        if "leader" in state.tensors and self._leader_K is not None:
            self._leader_K.copy_(self.shard.from_checkpoint(state.tensors["leader"]))
            self._pull_every_step = bool(self._leaders) and self._leaders[-1] != self.members.rank

    def _elect_leader(self, scores_M: np.ndarray, now: float) -> int:
        """Return the index of the replica with the lowest loss; a hash breaks ties. Local.

        All replicas pass the same scores and `now`, so all get the same result.
        """
        best = np.flatnonzero(scores_M == scores_M.min())
        return int(best[crc32(f"{self._context.seed} {now}".encode()) % len(best)])


@dataclass
class _PeerElectionScore:
    """The latest loss that a replica reported for the leader election, and when it arrived."""

    score: float = math.inf
    received_step: int = 0
    """This replica's step at which the score was received."""


class AsyncLeaderSgdRule(AsyncSyncRule):
    """Asynchronous Leader SGD: replicas post their scores and fetch the best peer's parameters.

        every `every` local steps a replica sends (score, step) to the others and requests the
        parameters of the best one that it knows; when the reply arrives, some steps later:
            x_i <- x_i + pull * (x_leader - x_i)

    A score expires after `expires` periods of the replica that reads it, so a straggler cannot lead
    on an old score. A reply carries the leader's step, from which the staleness is computed. At
    most one request is pending. Per exchange a replica receives the vector once and sends 16 bytes
    to each other replica. Messages are distinguished by their size.

    Source: Teng et al. 2019, arXiv 1905.10395. Their asynchronous algorithm counts the steps of all
    workers together and synchronizes for the election; this one never blocks.

    Args:
        config: The rule's configuration section.
        score: Computes this replica's score.
        context: The replica group, the payload and the peak learning rate.
    """

    recovers_non_finite_params = True

    def __init__(self, config: Leader, score: LeaderElectionScore, context: RuleContext) -> None:
        self._config = config
        self._lr_base = context.lr_base
        self._score = score
        self._payload = context.payload
        self.members = context.members
        self._mailbox = context.members.mailbox()
        self._peer_scores = [_PeerElectionScore() for _ in range(context.members.size)]
        self._last_election_step = 0
        self._pending_leader: int | None = None
        self.pulls = 0
        self.staleness = 0
        """Number of steps by which the last fetched leader parameters lagged behind this replica.
        """

    def observe(self, at: TrainingStepInfo) -> None:
        """Run asynchronous Leader SGD after one training step, without waiting for peers.

        It records the loss, handles messages from other replicas, and elects a leader when an
        election is due.

        Collective over the replica.
        """
        self._score.record_loss(at.loss_sum, at.samples)
        if self.members.size == 1:
            return
        self._handle_peer_messages(self._mailbox.poll(), at)
        if at.step - self._last_election_step >= self._config.period(at.epoch):
            self._last_election_step = at.step
            self._elect_leader(at)

    def finish_pending(self) -> None:
        """Discard all in-flight messages, and give up waiting for the leader's parameters.

        Collective over the group.
        """
        if self.members.size > 1:
            self._mailbox.drain()
            self._mailbox.drain()
            self._pending_leader = None

    def metrics_to_log(self) -> dict[str, float]:
        """Return Leader SGD's metrics for logging. Local.

        They are how often this replica has moved towards a leader's parameters, and by how many
        steps the last ones were out of date.
        """
        return {"pulls": self.pulls, "staleness": self.staleness}

    def state(self) -> State:
        """Return this replica's recent losses, used in leader elections, for the checkpoint.

        The losses received from other replicas are not saved.

        Call it after `finish_pending`. Local.
        """
        return self._score.state()

    def load_state(self, state: State) -> None:
        """Restore the recent losses that leader elections use from a checkpoint. Local."""
        self._score.load_state(state)

    def _elect_leader(self, at: TrainingStepInfo) -> None:
        """Send this replica's loss to all peers, and request the lowest-loss peer's parameters."""
        vector_N = self._payload.pack()
        score = self._score.compute_score() if all_finite(vector_N) else math.inf
        for other in range(self.members.size):
            if other != self.members.rank:
                self._mailbox.post(other, np.array([score, at.step], np.float64))
        self._peer_scores[self.members.rank] = _PeerElectionScore(score, at.step)
        oldest = at.step - self._config.expires * self._config.period(at.epoch)
        candidates = [
            (peer.score, rank)
            for rank, peer in enumerate(self._peer_scores)
            if peer.received_step >= oldest and peer.score < math.inf
        ]
        leader = min(candidates, default=(math.inf, self.members.rank))[1]
        if leader != self.members.rank and self._pending_leader is None:
            self._pending_leader = leader
            self._mailbox.post(leader, np.zeros(_REQUEST_BYTES, np.uint8))

    def _handle_peer_messages(
        self, messages: list[tuple[int, np.ndarray]], at: TrainingStepInfo
    ) -> None:
        """Process the messages that other replicas sent in asynchronous Leader SGD.

        A reported loss is stored, a request for this replica's parameters is answered, and the
        leader's parameters are used to pull this replica towards them.
        """
        for source, payload in messages:
            if payload.nbytes == _SCORE_BYTES:
                score, _ = payload.view(np.float64).tolist()
                self._peer_scores[source] = _PeerElectionScore(score, at.step)
            elif payload.nbytes == _REQUEST_BYTES:
                self._send_parameters_to_peer(source, at)
            elif source == self._pending_leader:
                self._pending_leader = None
                self._pull_towards_leader(payload, at)

    def _send_parameters_to_peer(self, source: int, at: TrainingStepInfo) -> None:
        """Send this replica's step and packed parameters to the peer that requested them."""
        vector = self._payload.pack().numpy().view(np.uint8)
        message = np.empty(_SCORE_BYTES + vector.nbytes, np.uint8)
        message[:8] = np.array([at.step], np.int64).view(np.uint8)
        message[_SCORE_BYTES:] = vector
        self._mailbox.post(source, message)

    def _pull_towards_leader(self, payload: np.ndarray, at: TrainingStepInfo) -> None:
        """Move towards the received leader parameters; copy them if ours are not finite."""
        vector_N = self._payload.pack()
        leader_N = torch.from_numpy(payload[_SCORE_BYTES:].view(vector_N.numpy().dtype))
        if not all_finite(leader_N):
            return
        if all_finite(vector_N):
            vector_N.lerp_(leader_N, self._config.pull_at(at.lr, self._lr_base))
        else:
            vector_N.copy_(leader_N)
        self._payload.unpack()
        self.pulls += 1
        self.staleness = at.step - int(payload[:8].view(np.int64)[0])
