"""A centre without a server: every member owns a piece of it and answers for that piece.

Messages are one piece each: a request (empty), the piece as it is now, or what is to reach it. A
member asks all owners at once, and goes on training; when all pieces are there it has a centre each
piece of which is some versions old at most. Nobody waits for anybody.

What reaches the centre of the parameters is added to it. A change of a buffer or of momentum may be
older than what it would be added to, and a variance below zero; of these the centre gets the values
themselves, and moves towards them.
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
    """One member's piece of the centre, and its view of the whole. Collective to make.

    Args:
        members: The replicas.
        start_N: (N,) where the centre starts, equal on all members.
        n_params: How many of them are parameters; they come first.
        share: How far the centre of the others moves to a member's values.

    Attributes:
        piece_K: The piece this member owns; live.
        arrived_N: (N,) the last centre that came whole.
        version: Additions that this member's piece has had.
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
        """Whether an answer is outstanding."""
        return bool(self._missing)

    def ask(self) -> None:
        """Ask every owner for its piece. Local, at most one question at a time."""
        assert not self._missing
        self._missing = set(range(self._members.size)) - {self._members.rank}
        for owner in self._missing:
            self._post(owner, _ASK, None)

    def add(self, told_N: Tensor) -> None:
        """Local; takes effect when the owners poll.

        Args:
            told_N: (N,) what to add to the parameters, and a member's values of the others.
        """
        for owner, where in enumerate(self._where):
            if owner == self._members.rank:
                self._apply(told_N[where])
            else:
                self._post(owner, _ADD, told_N[where])

    def poll(self) -> bool:
        """Collective over the replica. Answer and take what has arrived; waits for no other one.

        Returns:
            Whether an asked-for centre is now whole, in `arrived_N`.
        """
        return self._take(self._box.poll())

    def finish_pending(self) -> None:
        """Collective. Every message that was posted is done with; a question is given up."""
        self._take(self._box.drain())
        self._take(self._box.drain())
        self._missing = set()

    def gather(self) -> Tensor:
        """Collective, after `finish_pending`. (N,) the centre, equal on all members."""
        whole_N = torch.zeros_like(self.arrived_N)
        whole_N[self._mine] = self.piece_K
        self._members.sum(whole_N.numpy())
        return whole_N

    def load(self, whole_N: Tensor) -> None:
        """Take a stored centre. Local."""
        self.piece_K.copy_(whole_N[self._mine])
        self.arrived_N.copy_(whole_N)

    def _take(self, messages: list[tuple[int, np.ndarray]]) -> bool:
        whole = False
        for source, payload in messages:
            what, content = int(payload[0]), payload[8:].view(self._dtype())
            if what == _ASK:
                self._post(source, _PIECE, self.piece_K)
            elif what == _ADD:
                self._apply(torch.from_numpy(content))
            elif source in self._missing:
                self.arrived_N[self._where[source]] = torch.from_numpy(content)
                self._missing.remove(source)
                if not self._missing:
                    self.arrived_N[self._mine] = self.piece_K
                    whole = True
        return whole

    def _apply(self, told_K: Tensor) -> None:
        added = self._added
        self.piece_K[:added] += told_K[:added]
        self.piece_K[added:].lerp_(told_K[added:], self._share)
        self.version += 1

    def _post(self, dest: int, what: int, content: Tensor | None) -> None:
        body = b"" if content is None else content.contiguous().numpy().tobytes()
        message = np.empty(8 + len(body), np.uint8)
        message[:8] = what
        message[8:] = np.frombuffer(body, np.uint8)
        self._box.post(dest, message)

    def _dtype(self) -> np.dtype:
        return self.piece_K.numpy().dtype


class CentredRule(PolledRule, ABC):
    """What the rules around a centre share: ask for it, go on training, go by it when it has come.

    Args:
        period: Epoch -> this member's steps between two questions.
        share: As of `Centre`.
        context: What to work with.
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
        """The centre has come, in `centre.arrived_N`: change (N,) parameters in place. Local."""

    def push(self) -> None:
        """Collective over the replica. What is to reach the centre before it is asked for."""

    def observe(self, at: StepInfo) -> None:
        """As `Rule.observe`. Answer others; follow when the centre has come; ask in time."""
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
        """As `Rule.finish_pending`. A question under way is given up and asked again later."""
        if self.members.size > 1:
            self.centre.finish_pending()

    def tally(self) -> dict[str, float]:
        """As `Rule.tally`: this member's exchanges and what its piece of the centre was added."""
        return {"exchanges": self._exchanges, "centre_version": self.centre.version}

    def state(self) -> State:
        """This member's piece of the centre. Local, after `finish_pending`."""
        return State({"centre": Placed(self.centre.piece_K, "per_rank", "reset")})

    def load_state(self, state: State) -> None:
        """Collective over the group. With other members the centre starts at their average."""
        start_N = self._payload.pack().clone()
        if "centre" not in state.tensors:
            self.members.mean(start_N.numpy())
        self.centre.load(start_N)
        if "centre" in state.tensors:
            self.centre.piece_K.copy_(state.tensors["centre"].tensor)
