"""Who compresses which part of the gradient, in which memory, and what waits there.

The parties are nodes, whose ranks add up in shared memory first, or single ranks. Each bucket is
cut into shards, one for each rank of the smallest party.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import torch

from hpctrain.compress.adam_second_moment import Scaling, SecondMoment
from hpctrain.compress.error_feedback import Feedback
from hpctrain.compress.error_feedback_gpu import AnyFeedback, DeviceFeedback
from hpctrain.exchange.buckets import Bucket
from hpctrain.exchange.context import ExchangeContext
from hpctrain.exchange.topk.density_schedule import Warmup
from hpctrain.exchange.topk.exclusive_partition import Exclusive
from hpctrain.exchange.topk.sparse_allgather import Agreed, Gather, Sparse
from hpctrain.exchange.topk.sparse_reduce_scatter import Owner
from hpctrain.optimiser import AdamW
from hpctrain.state import Pieces, Placed, Span, State, shard_bounds
from hpctrain.transport.communicator import Communicator, Ledger, SharedWindow

if TYPE_CHECKING:
    from hpctrain.exchange.config import TopkSettings

KINDS: dict[str, type[Sparse]] = {"gather": Gather, "exclusive": Exclusive, "owner": Owner}
PHASES = 4
"""Communicators of an exchange, one for each of at most three phases (`pipeline.py`), and the
last one for sums."""
_COLUMNS = 6
_FRESH_SQ = 5
"""The column that `_fresh_norm` writes; the others are `post`'s."""
_ALIGN = 64


class Parties:
    """The parties, and this rank's place in its own. Collective to make.

    The vector of a party is cut in as many shards as the smallest party has ranks. Place p of a
    party works on shard p, with the ranks at place p of the other parties; with uneven nodes some
    ranks have no place and only read.

    Args:
        comm: All ranks; splits of it are used, with a ledger of their own.
        by_node: Whether nodes are the parties; else every rank is one.
    """

    def __init__(self, comm: Communicator, *, by_node: bool) -> None:
        own = comm.duplicate()
        self.everyone = own.duplicate()
        """All ranks, for agreements outside the pipeline."""
        # The pipeline's thread counts by itself: a ledger is not made for two threads at a time.
        self.ledger = own.ledger = Ledger()
        topology = comm.topology
        if by_node:
            inside, across = own.node(), own.cross()
            sizes = [len(topology.ranks_on(node)) for node in range(topology.n_nodes)]
            self.count, self.places = topology.n_nodes, min(sizes)
            self.mine = topology.node_of[comm.rank]
        else:
            inside, across = own.split_by(range(comm.size)), own
            self.count, self.places = comm.size, 1
            self.mine = comm.rank
        self.inside = inside
        self.place = inside.rank if inside.rank < self.places else None
        self.across = across
        self.phases = [across.duplicate() for _ in range(PHASES)]

    def count_into(self, ledger: Ledger, seconds: float) -> None:
        """Add what was sent since the last call, and seconds of waiting, to `ledger`. Local."""
        sent = self.ledger
        ledger.add(
            intra=sent.bytes_sent_intra,
            inter=sent.bytes_sent_inter,
            seconds=seconds,
            source=sent.source,
        )
        sent.bytes_sent_intra = sent.bytes_sent_inter = 0

    def memory(self, nbytes: int) -> PartyMemory:
        """Collective. Memory of `nbytes` per rank that all ranks of the party see."""
        return PartyMemory(self.inside, nbytes)


class PartyMemory:
    """One slice of bytes per rank of a party; plain memory where the party is one rank."""

    def __init__(self, inside: Communicator, nbytes: int) -> None:
        self._window: SharedWindow | None = None
        if inside.size == 1:
            self.slices = [np.zeros(nbytes, np.uint8)]
        else:
            self._window = inside.window(nbytes)
            self.slices = list(self._window.slices)
            self.slices[inside.rank][:] = 0
            self.fence()

    def fence(self) -> None:
        """Collective over the party. Stores made before it are seen by all its ranks after it."""
        if self._window:
            self._window.fence()

    def close(self) -> None:
        """Collective over the party. The slices must not be used afterwards."""
        self.slices = []
        if self._window:
            self._window.close()


@dataclass(frozen=True)
class ShardPlan:
    """What all ranks know of a shard."""

    start: int
    stop: int
    """Entries [start, stop) of the flat vector."""
    count: int
    """Most entries that a party sends per step; 0: the shard is always summed whole."""
    inbox: slice
    """Bytes in the memory of the rank at the shard's place: messages, or the sum of a shard that is
    always summed whole."""
    residual: slice
    """Bytes there for the residual; none where only its own rank reads it."""

    @property
    def n(self) -> int:
        """Number of entries."""
        return self.stop - self.start

    def within(self, slices: Sequence[slice]) -> list[slice]:
        """What the shard has of these parts of the flat vector, counted from its start. Local."""
        cuts = [(max(w.start, self.start), min(w.stop, self.stop)) for w in slices]
        return [slice(a - self.start, b - self.start) for a, b in cuts if a < b]


@dataclass
class Shard:
    """A shard on this rank."""

    plan: ShardPlan
    place: int
    """The ranks at this place of each party work on it."""
    sum_N: np.ndarray
    """Where a whole exchange leaves its sum: the inbox of a shard that is always summed whole, else
    the gradient of the rank at that place."""
    sparse: Sparse | None
    """None where the shard is always summed whole."""
    feedback: AnyFeedback | None = None
    """On the rank at that place."""
    count: int = 0
    """Entries that each party sends at this step, unless all are summed."""

    def set_count(self, count: int) -> None:
        """Send so many entries from now on; equal on all ranks. Local."""
        if self.sparse is not None and count != self.count:
            self.sparse.set_count(count)
            self.count = count

    def sum_whole(self, feedback: AnyFeedback, comm: Communicator) -> Agreed:
        """Collective over the parties. Sum all entries: of small parameters, in warm-up, alone.

            sent_m = acc_m;  residual_m = 0;  update = sum over parties m of acc_m

        with what the sparse exchanges of the steps before have left with a party. The sum replaces
        acc, and the ranks of the party read it there. Bytes sent per party: those of a ring in
        float32, 2 (M - 1) / M x 4 n. Blocks: background reductions of MPI libraries are slow.
        """
        total, finite = feedback.total()
        if self.sparse is not None:
            self.sparse.release(total)
        if comm.size > 1:
            comm.allreduce(total)
            finite = bool(np.isfinite(total).all())
        feedback.publish()
        return Agreed(finite)


def plan_shards(
    config: TopkSettings,
    kind: str,
    density: float,
    buckets: Sequence[Bucket],
    small: Sequence[bool],
    parties: int,
    places: int,
    offset: int,
    *,
    shows_residuals: bool,
) -> list[list[ShardPlan]]:
    """Each bucket cut into one shard per place, with room for its messages. Local, pure.

    Args:
        config: The [exchange] table.
        kind: The sparse exchange.
        density: The largest of the sparse steps.
        buckets: In index order.
        small: Which of them are always summed whole.
        parties: How many compress.
        places: Shards per bucket.
        offset: Bytes before the first inbox.
        shows_residuals: Whether the ranks of a party read each other's residuals.

    Returns:
        By bucket, then by place.
    """
    plans = []
    for bucket, whole in zip(buckets, small, strict=True):
        shards = []
        end = offset
        for place in range(places):
            start, stop = shard_bounds(bucket.stop - bucket.start, place, places)
            n = stop - start
            all_of_it = whole or parties == 1 or config.sends_all
            count = 0 if all_of_it else config.count(n, density)
            nbytes = KINDS[kind].inbox_bytes(n, parties, config.coding, count) if count else 4 * n
            inbox = slice(offset, offset + nbytes)
            at = -(-inbox.stop // _ALIGN) * _ALIGN
            residual = slice(at, at + 4 * n * bool(shows_residuals and count))
            shards.append(
                ShardPlan(bucket.start + start, bucket.start + stop, count, inbox, residual)
            )
            end = max(end, -(-residual.stop // _ALIGN) * _ALIGN)
        plans.append(shards)
        offset = end
    return plans


def warmup_of(config: TopkSettings, kind: str, parties: int) -> Warmup:
    """The warm-up of these settings. Local."""

    def volume(density: float) -> float:
        sent = KINDS[kind].sent_bytes(parties, config.coding, 1_000_000)
        return density * sent / (8e6 * (parties - 1) / parties) if parties > 1 else 0.0

    return Warmup(config.density, config.warmup_steps, volume)


def largest_density(config: TopkSettings, kind: str, parties: int) -> float:
    """The largest density of a run's sparse steps, for which messages need room. Local."""
    stages = [density for density in warmup_of(config, kind, parties).stages if density < 1.0]
    highest = config.tune.highest if config.tune else 0.0
    return max(config.density, highest, *stages)


@dataclass(frozen=True)
class ShardReport:
    """What the exchanges of all shards agreed on."""

    finite: bool
    residual_sq: float
    """Sum over parties and entries."""
    wanted: np.ndarray
    """(buckets, places): mean over parties of the entries they want to send."""
    xi: float
    """See `xi`; NaN where it was not measured."""


class Shards:
    """The shards. Collective to make; moves the model's gradients into shared memory.

    Args:
        config: The [exchange] table.
        context: Model, ranks and update rule.
        buckets: In index order.
        parties: Who compresses.
    """

    def __init__(
        self,
        config: TopkSettings,
        context: ExchangeContext,
        buckets: Sequence[Bucket],
        parties: Parties,
    ) -> None:
        self._config, self._parties, self._flat = config, parties, context.flat
        self._coding = config.coding
        self.kind = config.algorithm
        if self.kind == "auto":
            self.kind = "gather" if parties.count == 2 or not config.feedback else "owner"
        self._rule = context.local_rule(
            config.gives, parties.count, feedback=config.feedback, masking=config.masking
        )
        before_selection = context.optimiser if config.gives == "update" else None
        self._clip_norm = before_selection.clip_norm if before_selection else None
        self._scaling: Scaling | None = None
        if isinstance(before_selection, AdamW):
            b1, b2 = before_selection.betas
            self._scaling = Scaling((b1, b2), before_selection.eps, parties.count)
        self._updates = np.zeros(len(context.flat.parameters))
        """By parameter: in how many updates a loss reached it."""
        self._on_host = context.on_host
        grad_bytes = 4 * context.flat.n_params if self._on_host else 0
        board_start = -(-grad_bytes // _ALIGN) * _ALIGN
        board_bytes = 8 * _COLUMNS * len(buckets)
        plans = plan_shards(
            config,
            self.kind,
            largest_density(config, self.kind, parties.count),
            buckets,
            [config.comes_last(context.flat.shapes[bucket.parameters[0]]) for bucket in buckets],
            parties.count,
            parties.places,
            -(-(board_start + board_bytes) // _ALIGN) * _ALIGN,
            shows_residuals=self._scaling is not None and self._on_host,
        )
        nbytes = max((plan.residual.stop for shards in plans for plan in shards), default=0)
        self.memory = parties.memory(max(nbytes, board_start + board_bytes))
        self._gradients = [part[:grad_bytes].view(np.float32) for part in self.memory.slices]
        self._boards = [
            part[board_start : board_start + board_bytes].view(np.float64).reshape(-1, _COLUMNS)
            for part in self.memory.slices[: parties.places]
        ]
        if self._on_host:
            context.flat.place_gradients(torch.from_numpy(self._gradients[parties.inside.rank]))
        self.by_bucket = [
            [self._make(plan, place) for place, plan in enumerate(shards)] for shards in plans
        ]
        self.mine = [
            None if parties.place is None else shards[parties.place] for shards in self.by_bucket
        ]
        """This rank's shard of each bucket."""
        self.largest = max((plan.n for shards in plans for plan in shards), default=0)

    def memories(self) -> Iterator[AnyFeedback | Sparse]:
        """What this rank holds back, shard by shard. Local."""
        for shard in self.mine:
            if shard is not None:
                yield from (part for part in (shard.feedback, shard.sparse) if part is not None)

    def state(self) -> dict[str, Placed]:
        """Residuals (with what owners have pending) and moments of this rank's shards. Local.

        At the same parties and shards they come back bit by bit. Otherwise each new party takes the
        sum of the old ones that come to it (`state.Pieces`), with what owners had pending added to
        the residuals: the sum of all that waits is conserved, to rounding. Of second moments it
        takes the mean over all, which `SecondMoment` is made for.
        """
        residuals: list[torch.Tensor] = []
        velocities: list[torch.Tensor] = []
        squares: list[torch.Tensor] = []
        pending: list[torch.Tensor] = []
        moving: list[Span] = []
        spare: list[Span] = []
        for shard in self.mine:
            if shard is None or shard.feedback is None:
                continue
            residual, velocity = shard.feedback.stored()
            moving.append(Span.whole(shard.plan.start, shard.plan.stop))
            residuals.append(residual)
            velocities.append(velocity)
            if shard.feedback.second:
                squares.append(shard.feedback.second.squares_N)
            if shard.sparse is not None:
                values, where = shard.sparse.pending(shard.plan.start)
                pending.append(torch.from_numpy(values).to(residual.device))
                spare.extend(where)
        party, parties = self._parties.mine, self._parties.count
        pieces = Pieces(party, parties, (*moving, *spare), len(spare))
        parts = [*residuals, *pending]
        joined = torch.cat(parts) if parts else torch.empty(0, device="cpu")
        placed = {"residual": Placed(joined, "pieces", "sum", pieces)}
        if any(len(velocity) for velocity in velocities):
            pieces = Pieces(party, parties, tuple(moving))
            placed["velocity"] = Placed(torch.cat(velocities), "pieces", "sum", pieces)
        if self._scaling:
            pieces = Pieces(party, parties, tuple(moving))
            joined = torch.cat(squares) if squares else torch.empty(0, device="cpu")
            placed["squares"] = Placed(joined, "pieces", "mean", pieces)
            placed["updates"] = Placed(torch.from_numpy(self._updates))
        return placed

    def load_state(self, state: State, *, watched: bool) -> None:
        """Copy a state's values into the live memory; `watched` as in `Feedback.load`. Local."""
        residual = state.tensors["residual"].tensor
        velocity = state.tensors["velocity"].tensor if "velocity" in state.tensors else None
        mine = [shard for shard in self.mine if shard is not None]
        if self._scaling:
            self._updates[:] = state.tensors["updates"].tensor.numpy()
            squares = state.tensors["squares"].tensor.split([shard.plan.n for shard in mine])
            for shard, squares_N in zip(mine, squares, strict=True):
                assert shard.feedback is not None
                assert shard.feedback.second
                shard.feedback.second.squares_N.copy_(squares_N)
        at = moved = 0
        for shard in mine:
            feedback = shard.feedback
            assert feedback is not None
            own_residual, own_velocity = feedback.stored()
            end, moving = at + len(own_residual), moved + len(own_velocity)
            moment = None if velocity is None else velocity[moved:moving]
            feedback.load(residual[at:end], moment, watched=watched)
            at, moved = end, moving
        for shard in mine:
            if shard.sparse is not None:
                values, _ = shard.sparse.pending(shard.plan.start)
                values[:] = residual[at : at + len(values)].cpu().numpy()
                at += len(values)

    def held_back(self) -> Iterator[tuple[slice, torch.Tensor]]:
        """Collective over the party. Its residuals, in live memory, and where they belong."""
        self.memory.fence()
        for shard in (shard for shards in self.by_bucket for shard in shards if shard.plan.count):
            plan = shard.plan
            if self._on_host:
                bytes_N = self.memory.slices[shard.place][plan.residual]
                yield slice(plan.start, plan.stop), torch.from_numpy(bytes_N.view(np.float32))
            elif isinstance(shard.feedback, DeviceFeedback):
                yield slice(plan.start, plan.stop), shard.feedback.residual_N

    def count_update(self, unreached: Sequence[int]) -> None:
        """All parameters were updated but these. Local."""
        self._updates += 1.0
        self._updates[list(unreached)] -= 1.0

    @property
    def clip(self) -> bool:
        """Whether an exchange waits for `clip_factor`, and so for the whole gradient."""
        return self._clip_norm is not None

    def clip_factor(self) -> float:
        """Collective over the party. What its fresh gradient is multiplied with in this step."""
        if self._clip_norm is None:
            return 1.0
        norm = self._fresh_norm() if self._on_host else self._flat.grad_norm()
        limit = self._clip_norm / math.sqrt(self._parties.count)
        return limit / norm if norm > limit else 1.0

    def _fresh_norm(self) -> float:
        """Collective over the party. Of the sum of its ranks' gradients."""
        self.memory.fence()
        place = self._parties.place
        if place is not None:
            for bucket, shard in enumerate(self.mine):
                if shard is not None and isinstance(shard.feedback, Feedback):
                    self._boards[place][bucket, _FRESH_SQ] = shard.feedback.fresh_sq()
        self.memory.fence()
        return math.sqrt(sum(float(board[:, _FRESH_SQ].sum()) for board in self._boards))

    def post(self, bucket: int, outcome: Agreed, xi: Sequence[float]) -> None:
        """Tell the party's ranks how this rank's shard of `bucket` went. Local.

        Args:
            bucket: Its number.
            outcome: What its messages said.
            xi: Squares of the numerator and the denominator.
        """
        place = self._parties.place
        assert place is not None
        row = (outcome.finite, outcome.residual_sq, outcome.wanted, *xi)
        self._boards[place][bucket, :_FRESH_SQ] = row

    def board(self) -> ShardReport:
        """All that was posted; after a fence equal on a party's ranks. Local."""
        posted = np.array(self._boards)
        finite, residual_sq, _, error_sq, fresh_sq, _ = posted.sum(axis=(0, 1))
        return ShardReport(
            bool(finite == posted.shape[0] * posted.shape[1]),
            float(residual_sq),
            posted[:, :, 2].T,
            math.sqrt(error_sq / fresh_sq) if fresh_sq else math.nan,
        )

    def tally(self, whole: Sequence[bool], board: ShardReport) -> dict[str, float]:
        """What the record tells of a step. Local.

        Args:
            whole: Which buckets were summed whole.
            board: What was posted.
        """
        entries, nbytes = 0, 0.0
        size, coding, kind = self._parties.count, self._coding, KINDS[self.kind]
        for shards, all_of_it in zip(self.by_bucket, whole, strict=True):
            for shard in shards:
                entries += shard.plan.n if all_of_it else shard.count
                if all_of_it:
                    nbytes += 8 * shard.plan.n * (size - 1) / size  # of a ring, in float32
                else:
                    nbytes += kind.sent_bytes(size, coding, shard.count)
        told = {"density": entries / self._flat.n_params, "bytes_formula": nbytes}
        if not math.isnan(board.residual_sq):
            told["residual_norm"] = math.sqrt(board.residual_sq)
        if not math.isnan(board.xi):
            told["xi"] = board.xi
        return told

    def describe(self) -> str:
        """What is done here, for people. Local."""
        config, by_node = self._config, self._config.hierarchy and self._on_host
        if self._parties.count == 1:
            shared = "in shared memory" if config.dense_backend != "horovod" else "whole"
            return f"one node: everything is summed {shared}"
        return (
            f"{self.kind} of {config.density:.3g} of the entries per "
            f"{'node' if by_node else 'rank'}, {config.index} and {config.values}"
            f"{', velocities masked' if self._rule.masking else ''}"
        )

    def close(self) -> None:
        """Collective over the party. Frees the shared memory."""
        if self._on_host:
            self._flat.place_gradients(torch.zeros_like(self._flat.params_P))
        self.by_bucket, self.mine, self._gradients, self._boards = [], [], [], []
        self.memory.close()

    def _make(self, plan: ShardPlan, place: int) -> Shard:
        parties, where = self._parties, slice(plan.start, plan.stop)
        mine = place == parties.place
        inbox = self.memory.slices[place][plan.inbox]
        if not plan.count:
            sum_N = inbox.view(np.float32)
        elif self._on_host:
            sum_N = self._gradients[place][where]
        else:
            sum_N = np.zeros(plan.n, np.float32)
        shard = Shard(plan, place, sum_N, None)
        if plan.count:
            me = parties.across.rank if mine else None
            kind = KINDS[self.kind]
            shard.sparse = kind(plan.n, parties.count, self._coding, inbox, me)
        if mine:
            shard.feedback = self._feedback(plan, place, sum_N)
        return shard

    def _feedback(self, plan: ShardPlan, place: int, sum_N: np.ndarray) -> AnyFeedback:
        flat, where, waits = self._flat, slice(plan.start, plan.stop), plan.count > 0
        params_N, grads = flat.params_P[where], self._gradients
        second = self._second_moment(plan)
        if not self._on_host:
            grad_N = flat.grads_P[where]
            return DeviceFeedback(self._rule, grad_N, params_N, sum_N, second, waits=waits)
        summed = self._config.dense_backend == "horovod"  # then every rank holds the node's sum
        others = [] if summed else [g[where] for rank, g in enumerate(grads) if rank != place]
        all_N = None if waits else sum_N
        residual_N = None
        if plan.residual.stop > plan.residual.start:
            residual_N = self.memory.slices[place][plan.residual].view(np.float32)
        own_N = grads[place][where]
        return Feedback(self._rule, own_N, others, params_N.numpy(), all_N, second, residual_N)

    def _second_moment(self, plan: ShardPlan) -> SecondMoment | None:
        """Of a shard of this rank, with AdamW."""
        if self._scaling is None:
            return None
        starts, stops = np.array([(where.start, where.stop) for where in self._flat.slices]).T
        lengths = np.clip(stops, plan.start, plan.stop) - np.clip(starts, plan.start, plan.stop)
        params_N = self._flat.params_P[plan.start : plan.stop]
        return SecondMoment(self._scaling, params_N, self._updates, lengths)
