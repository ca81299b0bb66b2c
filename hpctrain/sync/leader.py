"""Leader SGD: replicas are pulled to the best of them, not to their average.

    every `every` steps:  leader = the member with the smallest score
                          x_i <- x_i + pull * (x_leader - x_i)         (the leader stays)
    with a drip, after every step since:
                          x_i <- x_i + drip / every * (x_leader - x_i)   (the leader as it was)

One rule with scope "world" is LSGD; one with scope "node" before one with scope "world" is
multi-leader LSGD: local leaders often, the global one now and then. Only the leader's vector
travels, once over each node's link: half of what an all-reduce sends. Memory: one vector; the
election sends one number per member.

A score that is not finite counts as the worst, and a replica whose parameters are not finite takes
the leader's whole. Ties go to the member that a hash of (seed, time of the meeting) puts first.

Source: Teng, Gao, Chalus, Choromanska, Goldfarb, Weller 2019, "Leader Stochastic Gradient Descent
for Distributed Training of Deep Learning Models", arXiv 1905.10395, algorithms 1 and 2. As there,
the pull is not multiplied by the step size; `pull_follows_lr` scales it by lr / lr.base, as their
theorem on noisy elections asks. The drip is in the authors' code, not in the paper; there the
leader too is pulled to where it was, here it is not.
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
from hpctrain.state import Placed, State
from hpctrain.sync.config import Leader
from hpctrain.sync.leader_score import ProbeLoss, Score, TrainLoss
from hpctrain.sync.rule import PeriodicRule, PolledRule, RuleContext, StepInfo

_RECENT = 20
"""Elections that a leader's share is taken over."""
_STICKY = 0.6
_SCORE_BYTES, _ASK_BYTES = 16, 8


def make_rule(config: Leader, context: RuleContext) -> LeaderRule | PolledLeaderRule:
    """Collective. The running rule."""
    inside = context.members.inside
    score: Score = TrainLoss(inside, config.window)
    if config.score == "probe":
        assert context.probe is not None
        score = ProbeLoss(inside, context.probe)
    if config.asynchronous:
        return PolledLeaderRule(config, score, context)
    return LeaderRule(config, score, context)


class LeaderRule(PeriodicRule):
    """Runs `Leader`."""

    mends = True

    def __init__(self, config: Leader, score: Score, context: RuleContext) -> None:
        super().__init__(config, context)
        self._config = config
        self._context = context
        self._score = score
        self._leader_N = torch.zeros(
            context.payload.size, dtype=context.payload.dtype, device="cpu"
        )
        self._dripping = False
        self._recent: deque[int] = deque(maxlen=_RECENT)

    def observe(self, at: StepInfo) -> None:
        """Note the loss; pull a little to the last leader where the config says so. Local."""
        self._score.observe(at.loss_sum, at.samples)
        if self._dripping:
            share = self._config.drip / self._config.period(at.epoch)
            vector_N = self._context.payload.pack()
            vector_N.lerp_(self._leader_N, share)
            self._context.payload.unpack(met=False)

    def meet(self, at: StepInfo, vector_N: Tensor) -> None:
        """As `Rule.meet`."""
        members = self.members
        finite = bool(torch.isfinite(vector_N).all())
        scores_M = members.gather([self._score.value() if finite else math.inf])[:, 0]
        if not np.isfinite(scores_M).any():
            raise NonFinite(
                f"no replica has finite parameters and a finite score at step {at.step}"
            )
        leader = self._elect(scores_M, at.elapsed.of(self._config.unit))
        if members.rank == leader:
            self._leader_N.copy_(vector_N)
        members.broadcast(self._leader_N.numpy(), leader)
        if members.rank != leader:
            pull = self._config.pull_at(at.lr, self._context.lr_base)
            if finite and pull < 1.0:
                vector_N.lerp_(self._leader_N, pull)
            else:
                vector_N.copy_(self._leader_N)
        self._recent.append(leader)
        self._dripping = self._config.drip > 0.0 and members.rank != leader
        share = self._recent.count(leader) / len(self._recent)
        score = float(scores_M[leader])
        self.held(at, {"leader": leader, "leader_score": score, "leader_share": share})

    def remark(self) -> str:
        """A warning for people, "" without one. Local."""
        if len(self._recent) < _RECENT:
            return ""
        leader, times = Counter(self._recent).most_common(1)[0]
        if times <= _STICKY * _RECENT or self.members.size < 3:
            return ""
        return (
            f"replica {leader} led {times} of the last {_RECENT} elections: a leader that never "
            'changes drags the others; use score = "probe" or reshuffled data, or a smaller pull'
        )

    def state(self) -> State:
        """The last leader's vector where it drips, the score's memory. Local."""
        score = self._score.state()
        tensors = {f"score.{name}": placed for name, placed in score.tensors.items()}
        recent = torch.full((_RECENT,), -1, dtype=torch.int64, device="cpu")
        recent[: len(self._recent)] = torch.tensor(
            list(self._recent), dtype=torch.int64, device="cpu"
        )
        tensors["recent"] = Placed(recent, "per_rank", "reset")
        if self._config.drip:
            tensors["leader"] = Placed(self._leader_N, "per_rank", "reset")
        counters = {f"score.{name}": value for name, value in score.counters.items()}
        return State(tensors, counters | self._trigger.counters())

    def load_state(self, state: State) -> None:
        """Local. With other members elections count afresh; the next starts the drip."""
        self._trigger.load_counters(state.counters)
        self._score.load_state(
            State(
                {n.removeprefix("score."): p for n, p in state.tensors.items() if "." in n},
                {n.removeprefix("score."): c for n, c in state.counters.items() if "." in n},
            )
        )
        if "recent" in state.tensors:
            recent = state.tensors["recent"].tensor.tolist()
            self._recent.extend(leader for leader in recent if leader >= 0)
        if "leader" in state.tensors:
            self._leader_N.copy_(state.tensors["leader"].tensor)
            self._dripping = bool(self._recent) and self._recent[-1] != self.members.rank

    def _elect(self, scores_M: np.ndarray, now: float) -> int:
        """The member with the smallest score; equal on all members, as `now` is. Local."""
        best = np.flatnonzero(scores_M == scores_M.min())
        return int(best[crc32(f"{self._context.seed} {now}".encode()) % len(best)])


@dataclass
class _Known:
    """What a member last said of itself."""

    score: float = math.inf
    arrived: int = 0
    """This member's step at which it came."""


class PolledLeaderRule(PolledRule):
    """Runs `Leader` with `asynchronous = true`: scores are posted, nobody waits.

        every `every` steps of its own a member posts (score, step) to the others, and asks the best
        one it knows of, if that is another; when the answer has come, some steps later:
            x_i <- x_i + pull * (x_leader - x_i)

    A score counts for `expires` periods of the member that reads it: what a straggler scored long
    ago leads nobody. An answer carries the leader's step, and how far it is behind is counted. One
    question at a time. Per exchange a member receives the vector once and sends 16 bytes to each
    other member.

    Source: as the module; the paper's asynchronous algorithm counts everybody's steps together and
    meets for the election, this one never meets.

    Args:
        config: The rule.
        score: This member's own.
        context: What to work with.
    """

    mends = True

    def __init__(self, config: Leader, score: Score, context: RuleContext) -> None:
        self._config = config
        self._lr_base = context.lr_base
        self._score = score
        self._payload = context.payload
        self.members = context.members
        self._box = context.members.mailbox()
        self._known = [_Known() for _ in range(context.members.size)]
        self._elected = 0
        self._asked: int | None = None
        self.pulls = 0
        self.staleness = 0
        """Steps by which the last leader's parameters were behind this member's own."""

    def observe(self, at: StepInfo) -> None:
        """Note the loss, answer others, be pulled, hold an election when it is time.

        Collective over the replica.
        """
        self._score.observe(at.loss_sum, at.samples)
        if self.members.size == 1:
            return
        self._take(self._box.poll(), at)
        if at.step - self._elected >= self._config.period(at.epoch):
            self._elected = at.step
            self._elect(at)

    def finish_pending(self) -> None:
        """As `Rule.finish_pending`. A question under way is given up."""
        if self.members.size > 1:
            self._box.drain()
            self._box.drain()
            self._asked = None

    def tally(self) -> dict[str, float]:
        """As `Rule.tally`: this member's pulls and the staleness of the last one."""
        return {"pulls": self.pulls, "staleness": self.staleness}

    def state(self) -> State:
        """The score's memory. Local, after `finish_pending`; what others said is asked again."""
        return self._score.state()

    def load_state(self, state: State) -> None:
        """Local."""
        self._score.load_state(state)

    def _elect(self, at: StepInfo) -> None:
        vector_N = self._payload.pack()
        score = self._score.value() if bool(torch.isfinite(vector_N).all()) else math.inf
        others = [rank for rank in range(self.members.size) if rank != self.members.rank]
        for other in others:
            self._box.post(other, np.array([score, at.step], np.float64))
        self._known[self.members.rank] = _Known(score, at.step)
        oldest = at.step - self._config.expires * self._config.period(at.epoch)
        fresh = [
            (known.score, rank)
            for rank, known in enumerate(self._known)
            if known.arrived >= oldest and known.score < math.inf
        ]
        leader = min(fresh, default=(math.inf, self.members.rank))[1]
        if leader != self.members.rank and self._asked is None:
            self._asked = leader
            self._box.post(leader, np.zeros(_ASK_BYTES, np.uint8))

    def _take(self, messages: list[tuple[int, np.ndarray]], at: StepInfo) -> None:
        for source, payload in messages:
            if payload.nbytes == _SCORE_BYTES:
                score, _ = payload.view(np.float64).tolist()
                self._known[source] = _Known(score, at.step)
            elif payload.nbytes == _ASK_BYTES:
                self._answer(source, at)
            elif source == self._asked:
                self._asked = None
                self._follow(payload, at)

    def _answer(self, source: int, at: StepInfo) -> None:
        vector = self._payload.pack().numpy().view(np.uint8)
        message = np.empty(_SCORE_BYTES + vector.nbytes, np.uint8)
        message[:8] = np.array([at.step], np.int64).view(np.uint8)
        message[_SCORE_BYTES:] = vector
        self._box.post(source, message)

    def _follow(self, payload: np.ndarray, at: StepInfo) -> None:
        vector_N = self._payload.pack()
        leader = payload[_SCORE_BYTES:].view(vector_N.numpy().dtype)
        leader_N = torch.from_numpy(leader)
        if not bool(torch.isfinite(leader_N).all()):
            return
        if bool(torch.isfinite(vector_N).all()):
            vector_N.lerp_(leader_N, self._config.pull_at(at.lr, self._lr_base))
        else:
            vector_N.copy_(leader_N)
        self._payload.unpack()
        self.pulls += 1
        self.staleness = at.step - int(payload[:8].view(np.int64)[0])
