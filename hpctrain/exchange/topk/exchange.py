"""Runs the top-k exchange of one model; `topk.Topk.build` makes it."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Literal

import numpy as np
import torch

from hpctrain.compress.error_feedback_gpu import to_device
from hpctrain.compress.topk_select import Selector
from hpctrain.errors import ConfigError
from hpctrain.exchange.base import Exchange
from hpctrain.exchange.bucket_hooks import ReadyBuckets
from hpctrain.exchange.buckets import buckets_with_small
from hpctrain.exchange.context import ExchangeContext
from hpctrain.exchange.topk.bucket_pipeline import THREADED_FROM, BucketPipeline
from hpctrain.exchange.topk.bucket_policy import BucketChoice
from hpctrain.exchange.topk.compression_groups import Parties, Shard, Shards
from hpctrain.exchange.topk.convergence_monitor import measured
from hpctrain.optimiser import AdamW
from hpctrain.state import Counter, State
from hpctrain.transport.communicator import DenseReducer, Handle
from hpctrain.transport.dense_reducer import reducer_tally

if TYPE_CHECKING:
    from hpctrain.exchange.config import TopkSettings

_AHEAD = 0.5
"""Which part of what waits AdamW's gradients are taken ahead of; see `TopkExchange.look_ahead`."""
_WATCH_EVERY = 10
"""Steps between two residual norms in the record."""


class TopkExchange(Exchange):
    """The top-k exchange. Collective to make.

    On return the model's gradients lie in memory that the node's ranks share.

    Args:
        config: The [exchange] table.
        context: Model, ranks and update rule.

    Raises:
        ConfigError: the model is not float32.
    """

    def __init__(self, config: TopkSettings, context: ExchangeContext) -> None:
        self.gives = config.gives
        self._config, self._comm, self._flat = config, context.comm, context.flat
        flat = context.flat
        if flat.params_P.dtype != torch.float32:
            raise ConfigError(f"top-k sends float32 gradients; the model is {flat.params_P.dtype}")
        try:
            config.require_host(on_host=context.on_host)
        except ValueError as error:
            raise ConfigError(str(error)) from None
        self._buckets = buckets_with_small(
            flat.names,
            [where.stop - where.start for where in flat.slices],
            [config.comes_last(shape) for shape in flat.shapes],
            flat.grads_P.element_size(),
            int(config.bucket_mib * 2**20),
        )
        self.bucket_names = [bucket.name for bucket in self._buckets]
        self._parties = Parties(context.comm, by_node=config.hierarchy and context.on_host)
        self._reducer: DenseReducer | None = None
        """Sums over the ranks of the node; without it they read each other's gradients."""
        if config.dense_backend == "horovod":
            inside = self._parties.inside
            self._reducer = context.make_reducer(
                "horovod", "native", self.bucket_names, comm=inside
            )
        self._shards = Shards(config, context, self._buckets, self._parties)
        self._choice = BucketChoice(config, self._shards, self._parties, self._parties.everyone)
        # On a GPU only what waits at owners is selected here.
        selects = self._parties.count > 1 and (context.on_host or self._shards.kind == "owner")
        self._selector = Selector(
            max(self._shards.largest, 1), kernel=config.kernel if selects else "numpy"
        )
        self._pipeline = BucketPipeline(
            threaded=flat.n_params >= THREADED_FROM and context.comm.any_thread,
            device=flat.grads_P.device,
        )
        self._ready = ReadyBuckets(flat, self._buckets, self._begin)
        self._armed = False
        self._divisor = context.divisor
        optimiser = context.optimiser if self.gives == "update" else None
        self._weight_decay = optimiser.weight_decay if isinstance(optimiser, AdamW) else 0.0
        """Of AdamW; SGD's is a part of the gradient."""
        looks_ahead = isinstance(optimiser, AdamW) and config.feedback and self._parties.count > 1
        self._home_P = flat.params_P.clone() if looks_ahead else None
        """The parameters, while they are moved."""
        self._restored: tuple[int, Mapping[str, Counter]] | None = None
        """The step and the choices that `undo` goes back to."""
        # Weight decay comes before selection, and reads the parameters.
        self.starts_early = not (self._shards.clip or (context.moved and self.gives == "update"))
        self._identity: dict[str, Counter] = {
            "gives": self.gives,
            "layout": ",".join(flat.names),
        }
        """Of a state: whose it is."""
        if isinstance(optimiser, AdamW):
            self._identity["optimiser"] = optimiser.kind
        self._step = 0
        self._lr = math.nan
        self._exposed_s = 0.0
        self._clip = 1.0
        self._told: dict[str, float] = {}
        self.algorithm = self._shards.describe()
        if selects and context.on_host:
            self.algorithm += f", picked with {self._selector.kernel}"
        if self._reducer:
            self.algorithm += f"; inside a node {self._reducer.name}: {self._reducer.algorithm}"

    @property
    def current(self) -> int:
        """The bucket that is being waited for, -1 when none."""
        return max(self._pipeline.current, self._reducer.current if self._reducer else -1)

    def look_ahead(self) -> None:
        """Collective. With AdamW: as if half of what waits on this party were applied by all.

            w_m = w - M / 2 * residual_m

        A gradient taken at w would not know of the updates that its own party has made and not
        sent, and make them again. Source: step-ahead partial error feedback
        (openreview.net/forum?id=ejnVWfknCm), after Xu, Huo, Huang 2020, who apply all of it.
        """
        if self._home_P is None:
            return
        params_P = self._flat.params_P
        self._home_P.copy_(params_P)
        for where, residual_N in self._shards.held_back():
            params_P[where].sub_(residual_N, alpha=_AHEAD * self._parties.count)

    def look_back(self) -> None:
        """Local. Move the parameters back, bit by bit."""
        if self._home_P is not None:
            self._flat.params_P.copy_(self._home_P)

    def arm(self, lr: float = 1.0) -> None:
        """Say that the next backward pass is the step's last. Local."""
        self._lr = lr if self.gives == "update" else 1.0
        self._choice.begin(self._step)
        self._pipeline.in_turn = self._choice.measures
        self._armed = True
        if self.starts_early:
            self._ready.arm()

    def disarm(self) -> None:
        """Take `arm` back: the next backward pass only adds to the gradient. Local."""
        self._armed = False
        self._ready.disarm()

    def finish(self) -> bool:
        """Collective. Complete all buckets; whether everything was finite on all ranks."""
        if not self._armed:
            raise RuntimeError("finish() without arm(lr): this step's lr is unknown")
        self._armed = False
        began = time.perf_counter()
        self._ready.finish()
        if self._reducer:
            self._reducer.finish()
            for bucket in range(len(self._buckets)):
                self._begin_task(bucket)
        self._pipeline.finish()
        self._shards.memory.fence()
        self._exposed_s = time.perf_counter() - began
        self._parties.count_into(self._comm.ledger, self._exposed_s)
        self._board = self._shards.board()
        return self._board.finite

    def apply(self, *, keep: bool, unreached: Sequence[int] = ()) -> Sequence[int]:
        """Collective. Commit the residuals and apply the result, or undo the step.

        What no loss reached had its decay and its momentum in what was sent: of that all is undone.
        """
        flat, updates = self._flat, self.gives == "update"
        out = [flat.slices[position] for position in unreached]
        for bucket, shard in enumerate(self._shards.mine):
            if shard is None or shard.feedback is None:
                continue
            here = shard.plan.within(out)
            if keep:
                shard.feedback.commit(sent_all=self._choice.whole[bucket], kept=here)
            if shard.sparse is not None and (here or not keep):
                shard.sparse.refuse(here if keep else None)
        if keep:
            before = [flat.params_P[where].clone() for where in out]
            self._shards.count_update(unreached)
            self._decay()
            target = Target(flat.params_P if updates else flat.grads_P, self.gives)
            apply_s = apply_results(target, self._shards.by_bucket, self._choice.whole, self._step)
            for where, values in zip(out, before, strict=True):
                flat.params_P[where] = values
            self._told = self._shards.tally(self._choice.whole, self._board)
            self._told |= self._choice.tally() | reducer_tally(self._reducer)
            self._choice.learn(self._board.wanted, self._exposed_s, self._pipeline.seconds, apply_s)
        if self._choice.sums_in_gradients:
            # A neighbour may still read a sum here, which the next backward overwrites.
            self._shards.memory.fence()
        self._step += 1
        return unreached

    def remember(self) -> None:
        """As `Exchange.remember`, with nothing copied. Local."""
        if self._restored is None:
            self._restored = self._step, self._choice.counters()
            for part in self._shards.memories():
                part.remember()

    def undo(self) -> None:
        """As `Exchange.undo`. Local."""
        if self._restored is None:
            return
        self._step, counters = self._restored
        self._choice.undo(counters)
        for part in self._shards.memories():
            part.undo()
        self.forget()
        if self._armed:
            self.arm(self._lr)

    def forget(self) -> None:
        """As `Exchange.forget`. Local."""
        self._restored = None
        for part in self._shards.memories():
            part.forget()

    def tally(self) -> dict[str, float]:
        """Numbers of the last step, for metrics.jsonl, equal on all ranks. Local."""
        return self._told

    def close(self) -> None:
        """Collective. Remove the hooks, end the thread, free the shared memory."""
        self._ready.close()
        self._pipeline.close()
        if self._reducer:
            self._reducer.close()
        self._shards.close()

    def state(self) -> State:
        """Residuals (with what owners have pending) and velocities, as `undo` leaves them."""
        step, counters = self._restored or (self._step, self._choice.counters())
        return State(self._shards.state(), dict(counters) | {"step": step} | self._identity)

    def load_state(self, state: State) -> None:
        """Copy a state's values into the live memory. Local.

        Raises:
            ConfigError: the state is of another exchange or of another order of parameters.
        """
        for name in ("gives", "layout", "optimiser"):
            found, value = state.counters.get(name), self._identity.get(name)
            if found != value:
                raise ConfigError(
                    f"the checkpoint holds no residuals for this exchange: {name} is {found}, not "
                    f"{value}. Resume with the [exchange], [optimiser] and [model] tables the run "
                    "was started with"
                )
        self.forget()
        self._step = int(state.counters["step"] or 0)
        self._shards.load_state(state, watched=_is_watched(self._step - 1))
        self._choice.load_counters(state.counters)

    def _begin(self, bucket: int) -> None:
        """Start a bucket whose gradient is complete; after a reducer `finish` continues it."""
        if self._reducer:
            where = self._buckets[bucket]
            self._reducer.start(bucket, self._flat.grads_P[where.start : where.stop])
        else:
            self._begin_task(bucket)

    def _begin_task(self, bucket: int) -> None:
        if bucket == 0:
            self._clip = self._shards.clip_factor()
        self._pipeline.start(bucket, self._task(bucket))

    def _task(self, bucket: int) -> Iterator[Handle]:
        """Collective. The exchange of one bucket."""
        lr, where = self._lr, self._buckets[bucket]
        if self._divisor is not None:
            divisor = yield from self._divisor()
            if divisor & (divisor - 1):
                self._flat.grads_P[where.start : where.stop].div_(divisor)
            else:  # a power of two rounds nothing, wherever it is divided by
                lr /= divisor
        self._shards.memory.fence()
        shard = self._shards.mine[bucket]
        if shard is None or shard.feedback is None:
            return
        feedback, phases, every = shard.feedback, self._parties.phases, self._config.xi_every
        xi = [0.0, 0.0]
        feedback.begin(lr, self._clip, watch=_is_watched(self._step), step=self._step)
        if self._choice.whole[bucket] or shard.sparse is None:
            yield from feedback.ask_total()
            outcome = shard.sum_whole(feedback, phases[-1])
        else:
            step, selector = self._step, self._selector
            wanted = yield from self._choice.wanted(feedback)
            exchange = shard.sparse.exchange(step, bucket, feedback, selector, wanted, phases)
            if every and step % every == 0:
                outcome, *xi = yield from measured(
                    exchange, shard, feedback, selector, phases[-1], step=step, bucket=bucket
                )
            else:
                outcome = yield from exchange
        self._shards.post(bucket, outcome, xi)

    def _decay(self) -> None:
        """AdamW's decay, which is decoupled: nothing of it travels or waits. Local.

        It multiplies the parameters themselves, equally on all ranks, before the update.
        """
        if self._weight_decay:
            for part in self._flat.views(self._flat.params_P):
                if part.dim() >= 2:
                    part.mul_(1.0 - self._lr * self._weight_decay)


def _is_watched(step: int) -> bool:
    """Whether the residual is measured at the end of a step; the next one's messages tell it."""
    return (step + 2) % _WATCH_EVERY == 0


class Target:
    """What the results change: parameters that they are subtracted from, or a gradient. Local.

    Args:
        vector_P: A flat vector on any device.
        gives: "update": subtract; "gradient": overwrite, with zeros where nothing was sent.
    """

    def __init__(self, vector_P: torch.Tensor, gives: Literal["update", "gradient"]) -> None:
        self._vector_P, self._subtracts = vector_P, gives == "update"
        self._taken: list[tuple[np.ndarray, np.ndarray]] = []
        """What is to go to a GPU."""
        self._host_P = vector_P.numpy() if vector_P.device.type == "cpu" else None

    def take_sum(self, start: int, stop: int, sum_N: np.ndarray) -> None:
        """Entries [start, stop) take their whole sum."""
        values = to_device(sum_N, self._vector_P.device)
        part = self._vector_P[start:stop]
        if self._subtracts:
            part.sub_(values)
        else:
            part.copy_(values)

    def clear(self, start: int, stop: int) -> None:
        """Entries [start, stop) are about to take picked entries."""
        if not self._subtracts:
            self._vector_P[start:stop] = 0.0

    def take(self, start: int, indices_K: np.ndarray, values_K: np.ndarray) -> None:
        """Take values at positions that count from `start` and are all different."""
        if self._host_P is None:
            self._taken.append((indices_K + start, values_K))
        elif self._subtracts:
            self._host_P[start:][indices_K] -= values_K
        else:
            self._host_P[start:][indices_K] += values_K

    def finish(self) -> None:
        """Everything was given. A GPU takes it in one message, and adds it party by party.

        All at once it would add in an order of its own, and parameters would differ between ranks.
        """
        if not self._taken:
            return
        device = self._vector_P.device
        on_host = (np.concatenate(parts) for parts in zip(*self._taken, strict=True))
        where_N, values_N = (to_device(part, device) for part in on_host)
        lengths = [len(indices) for indices, _ in self._taken]
        sign = -1 if self._subtracts else 1
        for where, values in zip(where_N.split(lengths), values_N.split(lengths), strict=True):
            self._vector_P.index_add_(0, where, values, alpha=sign)
        self._taken.clear()


def apply_results(
    target: Target, by_bucket: Sequence[Sequence[Shard]], whole: Sequence[bool], step: int
) -> list[float]:
    """Bring the sums over parties into the target, in place. Local.

    Costs one addition per sent entry where updates are subtracted, not per parameter.

    Args:
        target: Parameters or gradient.
        by_bucket: All shards.
        whole: Which buckets were summed whole.
        step: Of the exchange.

    Returns:
        Seconds per bucket.
    """
    seconds = []
    for bucket, shards in enumerate(by_bucket):
        began = time.perf_counter()
        for shard in shards:
            start, stop = shard.plan.start, shard.plan.stop
            if whole[bucket] or shard.sparse is None:
                target.take_sum(start, stop, shard.sum_N)
                continue
            target.clear(start, stop)
            for indices, values in shard.sparse.results(step, bucket):
                target.take(start, indices, values)
        seconds.append(time.perf_counter() - began)
    target.finish()
    return seconds
