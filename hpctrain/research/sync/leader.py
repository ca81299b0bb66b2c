"""Leader SGD: elect the replica with the lowest loss and pull the others towards it.

The multi-leader step of a worker with parameters x is (equation 2 of the authors' poster)

    x <- x - eta * g(x) - lambda * (x - x_local_leader) - lambda_G * (x - x_global_leader)

The optimizer takes the gradient step, and each pull is one `[[sync]]` rule of this file:

    in the paper       here
    worker             replica: one rank, or several that exchange gradients in every step
    group              `members`, the replicas within the rule's `scope`
    lambda, tau        `pull` and `every` of a rule with scope "node"
    lambda_G, tau_G    `pull` and `every` of a second rule with scope "world"

The second rule alone is LSGD with a single leader. If both are due, they run one after the other.
Each rule is a `LeaderSgdRule`, and does the following:

    every `every` steps:  leader = the replica with the smallest score       `_elect_leader`
                          x <- x + pull * (x_leader - x)                     `_follow`
    with `drip`, also after every step until the next round:
                          x <- x + drip / every * (x_leader - x)             `observe`

x_leader is the leader's vector at its election, of which each replica keeps a copy with `drip`.
The score is a loss, from `leader_election_score.py`. The election sends one number per replica.
Then only the leader's vector is sent, once over each node's link, which is half the volume of an
all-reduce.

A non-finite score counts as the worst, and a replica with non-finite parameters copies the
leader's. Ties are broken by a hash of the seed and the time of the round.

Shapes: N elements of the whole vector, K of this rank's shard of it, M replicas in the group. The
slice leaders of `transport/multi_leader/` are unrelated: they only route sums.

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
from hpctrain.research.sync.leader_election_score import (
    HeldOutLossElectionScore,
    LeaderElectionScore,
    TrainLossElectionScore,
)
from hpctrain.state import Placed, State
from hpctrain.sync.config import Leader
from hpctrain.sync.rule import AsyncSyncRule, RuleContext, ShardedRule, TrainingStepInfo

_N_RECENT = 20
"""Number of recent elections over which a leader's share of wins is computed."""
_MAX_WIN_SHARE = 0.6
"""Share of recent elections above which one replica's dominance triggers a warning."""
_NO_LEADER = -1
"""Pads the list of recent leaders to a fixed length in a checkpoint."""

# The asynchronous rule tells its three kinds of messages apart by their size.
_REQUEST_BYTES = 8
"""A request for the receiver's parameters. Its content is ignored."""
_SCORE_BYTES = 16
"""A score and the sender's step, as two float64."""
_REPLY_HEADER_BYTES = _SCORE_BYTES
"""Size of a reply's header, which makes a reply the longest message even for a tiny model."""
_STEP_BYTES = 8
"""Size of the first field of a reply's header: the sender's step, as an int64."""


def build_leader_sgd_rule(
    config: Leader, context: RuleContext
) -> LeaderSgdRule | AsyncLeaderSgdRule:
    """Create the synchronous or asynchronous Leader SGD rule from its config. Collective.

    The rule elects its leader by the training loss or by the loss on a held-out batch, as
    `config.score` selects.
    """
    replica_comm = context.members.shards
    score: LeaderElectionScore
    if config.score == "probe":
        assert context.probe is not None
        score = HeldOutLossElectionScore(replica_comm, context.probe)
    else:
        score = TrainLossElectionScore(replica_comm, config.window)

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
        """The last leader's shard, which only the pull between rounds needs."""
        self._pull_every_step = False
        """True with `drip`, if the last election was won by another replica."""
        self.keeps_weights = config.drip > 0.0
        self._leaders: deque[int] = deque(maxlen=_N_RECENT)
        """The winners of the recent elections, the latest last."""

    def observe(self, at: TrainingStepInfo) -> None:
        """Record this step's training loss for the next election. Collective over the replica.

        If `drip` is set, also move the parameters slightly towards those of the last elected
        leader.
        """
        self._score.record_loss(at.loss_sum, at.samples)
        if self._pull_every_step and self._leader_K is not None:
            pull_per_step = self._config.drip / self._config.period(at.epoch)
            self._payload.average_buffers()
            local_K = self.shard.read()
            local_K.lerp_(self._leader_K, pull_per_step)
            self.shard.write(local_K)

    def run_sharded_round(self, at: TrainingStepInfo) -> None:
        """Elect the lowest-loss replica as leader, and move the others towards its parameters.

        The leader broadcasts its parameters to the group.

        Collective over the group.
        """
        members = self.members
        local_K = self.shard.read()

        # A diverged replica must not lead, however low its earlier losses were.
        finite = self._is_replica_finite(local_K)
        own_score = self._score.compute_score() if finite else math.inf
        scores_M = members.gather([own_score])[:, 0]
        if not np.isfinite(scores_M).any():
            raise NonFinite(
                f"no replica has finite parameters and a finite score at step {at.step}"
            )
        now = at.elapsed.progress_in_unit(self._config.unit)
        leader = self._elect_leader(scores_M, now)

        is_leader = members.rank == leader
        if is_leader:
            # The leader's own pull is zero, so it only sends.
            members.broadcast_shard(local_K, leader)
        else:
            self._follow(leader, at, local_K, finite=finite)
        self._pull_every_step = self._config.drip > 0.0 and not is_leader

        self._leaders.append(leader)
        metrics: dict[str, float] = {
            "leader": leader,
            "leader_score": float(scores_M[leader]),
            "leader_share": self._leaders.count(leader) / len(self._leaders),
        }
        self.record_sync_round(at, metrics)

    def _is_replica_finite(self, local_K: Tensor) -> bool:
        """Return True if no shard of this replica has inf or NaN. Collective over the replica."""
        n_diverged = np.array([not all_finite(local_K)], np.int64)
        self.members.sum_over_shards(n_diverged)
        return not n_diverged[0]

    def _elect_leader(self, scores_M: np.ndarray, now: float) -> int:
        """Return the index of the replica with the lowest loss; a hash breaks ties. Local.

        All replicas pass the same scores and `now`, so all get the same result.
        """
        tied = np.flatnonzero(scores_M == scores_M.min())
        # argmin would favor the first replica. Unlike a generator, a hash has no state to save.
        draw = crc32(f"{self._context.seed} {now}".encode())
        return int(tied[draw % len(tied)])

    def _follow(self, leader: int, at: TrainingStepInfo, local_K: Tensor, *, finite: bool) -> None:
        """Receive the leader's shard, and pull the model towards it. Collective over the group."""
        leader_K = self._leader_K
        if leader_K is None:  # without `drip`, the copy takes memory only during the round
            leader_K = vector_ops.empty_vector(len(local_K), local_K.dtype, local_K.device)
        self.members.broadcast_shard(leader_K, leader)

        # All parameters share one pull strength, unless the pull follows the learning rate and the
        # parameters have different learning rates.
        rates = at.lr_by_parameter if self._config.pull_follows_lr else None
        for where, lr in self._payload.split_by_value(rates, at.lr):
            in_shard = self.shard.locate(where)
            pull = self._config.pull_at(lr, self._context.lr_base)
            if finite and pull < 1.0:
                # x <- x - lambda * (x - x_leader): one of the two pulls of equation 2.
                local_K[in_shard].lerp_(leader_K[in_shard], pull)
            else:
                # A full pull is a copy, and only a copy gets rid of inf and NaN.
                local_K[in_shard] = leader_K[in_shard]
        self.shard.write(local_K)

    def restart_parameters(self, vector_N: Tensor, where: slice) -> None:
        """Replace the last leader's outdated weights by `vector_N[where]`. Local."""
        assert self._leader_K is not None
        self._leader_K[where] = vector_N[where]

    def warning_to_log(self) -> str:
        """Return a warning if the same replica wins most leader elections, else "". Local."""
        if len(self._leaders) < _N_RECENT:
            return ""
        if self.members.size < 3:  # one of two replicas often dominates by chance
            return ""
        leader, wins = Counter(self._leaders).most_common(1)[0]
        if wins <= _MAX_WIN_SHARE * _N_RECENT:
            return ""
        return (
            f"replica {leader} led {wins} of the last {_N_RECENT} elections: a leader that never "
            'changes drags the others; use score = "probe" or reshuffled data, or a smaller pull'
        )

    def state(self) -> State:
        """Return the recent losses and the recently elected leaders, to checkpoint. Local.

        With `drip`, the last leader's parameters are included.
        """
        state = State.nested({"score": self._score.state()})
        state.counters |= self._trigger.checkpoint_counters()

        # Leaders are indices of replicas, so a resume with other replicas resets them.
        padding = [_NO_LEADER] * (_N_RECENT - len(self._leaders))
        recent = torch.tensor([*self._leaders, *padding], dtype=torch.int64, device="cpu")
        state.tensors["recent"] = Placed(recent, "per_rank", "reset")
        if self._leader_K is not None:
            state.tensors["leader"] = Placed(self._leader_K, "per_rank", "reset")
        return state

    def load_state(self, state: State) -> None:
        """Restore the recent losses and the recently elected leaders from a checkpoint. Local.

        If the replicas changed, the election history starts empty and the per-step pull resumes
        after the next election.
        """
        self._trigger.load_checkpoint_counters(state.counters)
        self._score.load_state(state.below("score"))

        self._leaders.clear()
        if "recent" in state.tensors:
            recent = state.tensors["recent"].tensor.tolist()
            self._leaders.extend(leader for leader in recent if leader != _NO_LEADER)

        if "leader" in state.tensors and self._leader_K is not None:
            self._leader_K.copy_(self.shard.from_checkpoint(state.tensors["leader"]))
            has_leader = bool(self._leaders)
            self._pull_every_step = has_leader and self._leaders[-1] != self.members.rank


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
        self._last_election_step: int | None = 0
        """The step of the last election; None between a resume and the next step."""
        self._pending_leader: int | None = None
        """The replica whose parameters were requested and have not arrived yet."""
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
        period = self._config.period(at.epoch)
        # After a resume, hold elections at the same steps as an uninterrupted run would.
        if self._last_election_step is None:
            self._last_election_step = int((at.step - 1) // period * period)
        if at.step - self._last_election_step >= period:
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
        self._last_election_step = None

    def _elect_leader(self, at: TrainingStepInfo) -> None:
        """Send this replica's loss to all peers, and request the lowest-loss peer's parameters."""
        vector_N = self._payload.pack()
        score = self._score.compute_score() if all_finite(vector_N) else math.inf
        for other in range(self.members.size):
            if other != self.members.rank:
                self._mailbox.post(other, np.array([score, at.step], np.float64))
        self._peer_scores[self.members.rank] = _PeerElectionScore(score, at.step)

        lifetime_steps = self._config.expires * self._config.period(at.epoch)
        candidates = []
        for replica, peer in enumerate(self._peer_scores):
            is_fresh = at.step - peer.received_step <= lifetime_steps
            if is_fresh and peer.score < math.inf:
                candidates.append((peer.score, replica))
        if not candidates:  # this replica has diverged, and knows of no healthy one yet
            return

        _, leader = min(candidates)
        # With one request at a time, requests cannot pile up at a slow leader.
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
        for source, message in messages:
            if message.nbytes == _SCORE_BYTES:
                # Replicas run at different speeds, so a score ages by the receiver's steps.
                score, _sender_step = message.view(np.float64).tolist()
                self._peer_scores[source] = _PeerElectionScore(score, at.step)
            elif message.nbytes == _REQUEST_BYTES:
                self._send_parameters_to_peer(source, at)
            elif source == self._pending_leader:
                self._pending_leader = None
                self._pull_towards_leader(message, at)

    def _send_parameters_to_peer(self, source: int, at: TrainingStepInfo) -> None:
        """Send this replica's step and packed parameters to the peer that requested them."""
        vector_bytes = self._payload.pack().numpy().view(np.uint8)
        reply = np.empty(_REPLY_HEADER_BYTES + vector_bytes.nbytes, np.uint8)
        reply[:_STEP_BYTES] = np.array([at.step], np.int64).view(np.uint8)
        reply[_REPLY_HEADER_BYTES:] = vector_bytes
        self._mailbox.post(source, reply)

    def _pull_towards_leader(self, reply: np.ndarray, at: TrainingStepInfo) -> None:
        """Move towards the received leader parameters; copy them if ours are not finite."""
        vector_N = self._payload.pack()
        leader_bytes = reply[_REPLY_HEADER_BYTES:]
        leader_N = torch.from_numpy(leader_bytes.view(vector_N.numpy().dtype))
        if not all_finite(leader_N):  # the leader has diverged since it sent its score
            return

        if all_finite(vector_N):
            pull = self._config.pull_at(at.lr, self._lr_base)
            vector_N.lerp_(leader_N, pull)
        else:
            vector_N.copy_(leader_N)
        self._payload.unpack()

        leader_step = int(reply[:_STEP_BYTES].view(np.int64)[0])
        self.pulls += 1
        self.staleness = at.step - leader_step
