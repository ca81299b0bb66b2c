"""`TopkExchange`: runs one step of top-k sparsification, from backward hooks to the update.

The elements are selected in `hpctrain/compress/topk_select.py`.
"""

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
"""Fraction of the residual by which `TopkExchange.look_ahead` shifts the parameters."""
_WATCH_EVERY = 10
"""Interval in steps between two residual norms in metrics.jsonl."""


class TopkExchange(Exchange):
    """Gradient exchange with top-k sparsification and error feedback.

    Construction is collective, and moves the model's gradients into the node's shared memory.

    Args:
        config: The [exchange] section.
        context: The model, the ranks and the optimizer settings.

    Raises:
        ConfigError: the model is not float32.
    """

    def __init__(self, config: TopkSettings, context: ExchangeContext) -> None:
        self.gives = config.gives
        flat = self._flat = context.flat
        self._config, self._comm = config, context.comm
        if flat.params_P.dtype != torch.float32:
            raise ConfigError(f"top-k sends float32 gradients; the model is {flat.params_P.dtype}")
        try:
            config.require_host(on_host=context.on_host)
        except ValueError as error:
            raise ConfigError(str(error)) from None
        sizes = [region.stop - region.start for region in flat.slices]
        small = [config.comes_last(shape) for shape in flat.shapes]
        itemsize, limit = flat.grads_P.element_size(), int(config.bucket_mib * 2**20)
        self._buckets = buckets_with_small(flat.names, sizes, small, itemsize, limit)
        self.bucket_names = [bucket.name for bucket in self._buckets]
        self._parties = Parties(context.comm, by_node=config.hierarchy and context.on_host)
        self._reducer: DenseReducer | None = None
        """All-reduces within the node; without it, the ranks read each other's shared memory."""
        if config.dense_backend == "horovod":
            node = self._parties.inside
            self._reducer = context.make_reducer("horovod", "native", self.bucket_names, comm=node)
        self._shards = Shards(config, context, self._buckets, self._parties)
        self._choice = BucketChoice(config, self._shards, self._parties, self._parties.everyone)
        # With GPU gradients, the CPU selector is only needed for the owners' residuals.
        selects = self._parties.count > 1 and (context.on_host or self._shards.kind == "owner")
        kernel = config.kernel if selects else "numpy"
        self._selector = Selector(max(self._shards.largest, 1), kernel=kernel)
        threaded = flat.n_params >= THREADED_FROM and context.comm.any_thread
        self._pipeline = BucketPipeline(threaded=threaded, device=flat.grads_P.device)
        self._ready = ReadyBuckets(flat, self._buckets, self._begin)
        self._armed = False
        self._divisor = context.divisor
        optimiser = context.optimiser if self.gives == "update" else None
        self._weight_decay = optimiser.weight_decay if isinstance(optimiser, AdamW) else 0.0
        """AdamW's decoupled weight decay; that of SGD is added to the gradient instead."""
        shifts_params = isinstance(optimiser, AdamW) and config.feedback and self._parties.count > 1
        self._home_P = flat.params_P.clone() if shifts_params else None
        """The true parameters, while `look_ahead` has shifted the model's."""
        self._restored: tuple[int, Mapping[str, Counter]] | None = None
        """The step number and the bucket policy's counters that `undo` restores."""
        # No overlap if clipping needs the full gradient, or if decay would read shifted weights.
        self.starts_early = not (self._shards.clip or (context.moved and self.gives == "update"))
        self._identity: dict[str, Counter] = {"gives": self.gives, "layout": ",".join(flat.names)}
        """Counters that identify the settings with which a checkpointed state was saved."""
        if isinstance(optimiser, AdamW):
            self._identity["optimiser"] = optimiser.kind
        self._step, self._exposed_s = 0, 0.0
        self._lr, self._clip = math.nan, 1.0
        self._told: dict[str, float] = {}
        self.algorithm = self._shards.describe()
        if selects and context.on_host:
            self.algorithm += f", picked with {self._selector.kernel}"
        if self._reducer:
            self.algorithm += f"; inside a node {self._reducer.name}: {self._reducer.algorithm}"

    @property
    def current(self) -> int:
        """Index of the bucket being waited for, or -1."""
        return max(self._pipeline.current, self._reducer.current if self._reducer else -1)

    def look_ahead(self) -> None:
        """With AdamW, shift the parameters by half of this group's residual, times M. Collective.

            w_m = w - M / 2 * residual_m

        A gradient evaluated at w would ignore the updates that its own group has computed but not
        sent, and repeat them. Source: step-ahead partial error feedback
        (openreview.net/forum?id=ejnVWfknCm), after Xu, Huo, Huang 2020, who apply the full
        residual.
        """
        if self._home_P is None:
            return
        params_P = self._flat.params_P
        self._home_P.copy_(params_P)
        for region, residual_N in self._shards.held_back():
            params_P[region].sub_(residual_N, alpha=_AHEAD * self._parties.count)

    def look_back(self) -> None:
        """Restore the parameters that `look_ahead` shifted, bit for bit. Local."""
        if self._home_P is not None:
            self._flat.params_P.copy_(self._home_P)

    def arm(self, lr: float = 1.0) -> None:
        """Choose this step's densities, and make the next backward start the buckets. Local."""
        self._lr = lr if self.gives == "update" else 1.0
        self._choice.begin(self._step)
        self._pipeline.in_turn = self._choice.measures
        self._armed = True
        if self.starts_early:
            self._ready.arm()

    def disarm(self) -> None:
        """Cancel `arm`, so that the next backward pass only accumulates gradients. Local."""
        self._armed = False
        self._ready.disarm()

    def finish(self) -> bool:
        """Wait for all buckets; return True if all ranks' gradients were finite. Collective."""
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
        """Commit the residuals and apply the summed top-k result, or discard the step. Collective.

        The sent values of unused parameters still contained weight decay and momentum, so these
        parameters and their residuals are restored.
        """
        flat, updates = self._flat, self.gives == "update"
        unused = [flat.slices[position] for position in unreached]
        for bucket, shard in enumerate(self._shards.mine):
            if shard is None or shard.feedback is None:
                continue
            frozen = shard.plan.within(unused)
            if keep:
                shard.feedback.commit(sent_all=self._choice.whole[bucket], kept=frozen)
            if shard.sparse is not None and (frozen or not keep):
                shard.sparse.refuse(frozen if keep else None)
        if keep:
            before = [flat.params_P[region].clone() for region in unused]
            self._shards.count_update(unreached)
            self._decay()
            target = Target(flat.params_P if updates else flat.grads_P, self.gives)
            apply_s = apply_results(target, self._shards.by_bucket, self._choice.whole, self._step)
            for region, values in zip(unused, before, strict=True):
                flat.params_P[region] = values
            self._told = self._shards.tally(self._choice.whole, self._board)
            self._told |= self._choice.tally() | reducer_tally(self._reducer)
            self._choice.learn(self._board.wanted, self._exposed_s, self._pipeline.seconds, apply_s)
        if self._choice.sums_in_gradients:
            # Another rank may still be reading a sum from memory that the next backward overwrites.
            self._shards.memory.fence()
        self._step += 1
        return unreached

    def remember(self) -> None:
        """Snapshot the residuals, the step and the tuned k for `undo`, without copies. Local."""
        if self._restored is None:
            self._restored = self._step, self._choice.counters()
            for part in self._shards.memories():
                part.remember()

    def undo(self) -> None:
        """Roll the residuals, the step and the tuned k back to the last `remember()`. Local."""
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
        """Drop the snapshot taken by `remember`. Local."""
        self._restored = None
        for part in self._shards.memories():
            part.forget()

    def tally(self) -> dict[str, float]:
        """Return the last step's metrics for metrics.jsonl, identical on all ranks. Local."""
        return self._told

    def close(self) -> None:
        """Remove the hooks, stop the background thread, and free shared memory. Collective."""
        self._ready.close()
        self._pipeline.close()
        if self._reducer:
            self._reducer.close()
        self._shards.close()

    def state(self) -> State:
        """Return the residuals and moments for a checkpoint, as `undo` would leave them."""
        step, counters = self._restored or (self._step, self._choice.counters())
        return State(self._shards.state(), dict(counters) | {"step": step} | self._identity)

    def load_state(self, state: State) -> None:
        """Restore the residuals, the moments and the bucket policy from a checkpoint. Local.

        Raises:
            ConfigError: the state was saved by another exchange or with another parameter order.
        """
        for name in ("gives", "layout", "optimiser"):
            saved, value = state.counters.get(name), self._identity.get(name)
            if saved != value:
                raise ConfigError(
                    f"the checkpoint holds no residuals for this exchange: {name} is {saved}, not "
                    f"{value}. Resume with the [exchange], [optimiser] and [model] tables the run "
                    "was started with"
                )
        self.forget()
        self._step = int(state.counters["step"] or 0)
        self._shards.load_state(state, watched=_is_watched(self._step - 1))
        self._choice.load_counters(state.counters)

    def _begin(self, bucket: int) -> None:
        """Start a bucket's exchange, or its Horovod all-reduce, which `finish` then continues."""
        if self._reducer:
            region = self._buckets[bucket]
            self._reducer.start(bucket, self._flat.grads_P[region.start : region.stop])
        else:
            self._begin_task(bucket)

    def _begin_task(self, bucket: int) -> None:
        if bucket == 0:
            self._clip = self._shards.clip_factor()
        self._pipeline.start(bucket, self._task(bucket))

    def _task(self, bucket: int) -> Iterator[Handle]:
        """Accumulate, select and communicate one bucket, yielding handles. Collective."""
        lr, region = self._lr, self._buckets[bucket]
        if self._divisor is not None:
            divisor = yield from self._divisor()
            if divisor & (divisor - 1):
                self._flat.grads_P[region.start : region.stop].div_(divisor)
            else:  # dividing by a power of two is exact, so fold it into the learning rate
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
            proposed_k = yield from self._choice.wanted(feedback)
            exchange = shard.sparse.exchange(step, bucket, feedback, selector, proposed_k, phases)
            if every and step % every == 0:
                outcome, *xi = yield from measured(
                    exchange, shard, feedback, selector, phases[-1], step, bucket
                )
            else:
                outcome = yield from exchange
        self._shards.post(bucket, outcome, xi)

    def _decay(self) -> None:
        """Apply AdamW's decoupled weight decay to the parameters before the update. Local.

        It is identical on all ranks, so it is neither communicated nor kept in a residual.
        """
        if self._weight_decay:
            for part in self._flat.views(self._flat.params_P):
                if part.dim() >= 2:
                    part.mul_(1.0 - self._lr * self._weight_decay)


def _is_watched(step: int) -> bool:
    """Return True if this step measures the residual norm, which the next step's messages carry."""
    return (step + 2) % _WATCH_EVERY == 0


class Target:
    """Writes exchanged values into a flat vector: the parameters or the gradient. Local.

    Args:
        vector_P: A flat vector on any device.
        gives: "update" subtracts the values; "gradient" overwrites the vector, with zeros where
            nothing was sent.
    """

    def __init__(self, vector_P: torch.Tensor, gives: Literal["update", "gradient"]) -> None:
        self._vector_P, self._subtracts = vector_P, gives == "update"
        self._taken: list[tuple[np.ndarray, np.ndarray]] = []
        """Sparse (indices, values) pairs that `flush` will copy to the GPU."""
        self._host_P = vector_P.numpy() if vector_P.device.type == "cpu" else None

    def take_sum(self, start: int, stop: int, sum_N: np.ndarray) -> None:
        """Apply a densely all-reduced sum to the elements [start, stop)."""
        values = to_device(sum_N, self._vector_P.device)
        part = self._vector_P[start:stop]
        if self._subtracts:
            part.sub_(values)
        else:
            part.copy_(values)

    def clear(self, start: int, stop: int) -> None:
        """Zero the gradient's range before sparse values are added; parameters are unchanged."""
        if not self._subtracts:
            self._vector_P[start:stop] = 0.0

    def take(self, start: int, indices_K: np.ndarray, values_K: np.ndarray) -> None:
        """Apply values at distinct indices that count from `start`; on a GPU, queue them."""
        if self._host_P is None:
            self._taken.append((indices_K + start, values_K))
        elif self._subtracts:
            self._host_P[start:][indices_K] -= values_K
        else:
            self._host_P[start:][indices_K] += values_K

    def finish(self) -> None:
        """Copy the queued sparse values to the GPU at once, and add them group by group.

        A single `index_add_` would add in a nondeterministic order, and the ranks would diverge.
        """
        if not self._taken:
            return
        device = self._vector_P.device
        on_host = (np.concatenate(parts) for parts in zip(*self._taken, strict=True))
        indices_N, values_N = (to_device(part, device) for part in on_host)
        lengths = [len(indices) for indices, _ in self._taken]
        sign = -1 if self._subtracts else 1
        for region, values in zip(indices_N.split(lengths), values_N.split(lengths), strict=True):
            self._vector_P.index_add_(0, region, values, alpha=sign)
        self._taken.clear()


def apply_results(
    target: Target, by_bucket: Sequence[Sequence[Shard]], is_dense: Sequence[bool], step: int
) -> list[float]:
    """Apply every shard's dense or sparse sum to the parameters or the gradient. Local.

    Subtracting an update costs one addition per sent element, not per parameter.

    Args:
        target: The parameters or the gradient.
        by_bucket: All shards, by bucket.
        is_dense: For each bucket, True if it was all-reduced densely.
        step: The step number of the exchange.

    Returns:
        The seconds spent on each bucket.
    """
    seconds = []
    for bucket, shards in enumerate(by_bucket):
        began = time.perf_counter()
        for shard in shards:
            start, stop = shard.plan.start, shard.plan.stop
            if is_dense[bucket] or shard.sparse is None:
                target.take_sum(start, stop, shard.sum_N)
                continue
            target.clear(start, stop)
            for indices, values in shard.sparse.results(step, bucket):
                target.take(start, indices, values)
        seconds.append(time.perf_counter() - began)
    target.finish()
    return seconds
