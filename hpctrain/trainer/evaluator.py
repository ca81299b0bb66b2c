"""Evaluates the model on the validation set during a configured run, and keeps the best model."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping

import torch
from torch import Tensor

from hpctrain.clock import Every
from hpctrain.data.eval_loader import held_out
from hpctrain.data.nested_batch import Part
from hpctrain.data.sampler import held_out_parts
from hpctrain.models.loss import counts, error_in_unit, held_out_loss
from hpctrain.models.module_state import plain_state
from hpctrain.state import Counter
from hpctrain.trainer.context import TrainingContext
from hpctrain.trainer.custom_metrics import OwnMetrics
from hpctrain.trainer.early_stopping import Best
from hpctrain.transport.communicator import Communicator


class Evaluator:
    """Decides when to validate, runs the validation, and tracks the best result."""

    def __init__(self, ctx: TrainingContext) -> None:
        self._ctx, config = ctx, ctx.config.evaluate
        self._by_epochs, self._by_steps = Every(config.every_epochs), Every(config.every_steps)
        self.early_stopping = Best(config)
        self.results: dict[str, float] = {}
        """The metrics of the last evaluation."""

    def is_due(self) -> bool:
        """Return True once in each evaluation interval. Local, and identical on all ranks."""
        clock = self._ctx.clock
        due = self._by_epochs.due(clock.epoch) | self._by_steps.due(clock.step)  # advances both
        if due and self._ctx.budget:
            self._ctx.budget.evaluates(clock.samples)
        return due

    @torch.no_grad()
    def run(self) -> None:
        """Evaluate the model, each rank on its share of the validation set, and log it. Collective.

        The training state stays unchanged. With several replicas their average is evaluated, and
        also each replica if `evaluate.replicas` says so.
        """
        ctx, stopping, started_s = self._ctx, self.early_stopping, time.perf_counter()
        ctx.sync_rules.finish_pending()
        with ctx.eval_weights.average(), ctx.ema.in_place():
            custom_metrics = OwnMetrics(ctx)
            results = validate(ctx, ctx.comm, custom_metrics.see)
            custom = custom_metrics.found(ctx.comm)
            if stopping.take(results | custom, ctx.clock.step) and ctx.comm.rank == 0:
                ctx.logger.keep_best(cpu_state_dict(ctx))
        is_last, when = ctx.clock.done or stopping.exhausted, ctx.config.evaluate.replicas
        if ctx.replicas.count > 1 and (when == "always" or (when == "end" and is_last)):
            with ctx.eval_weights.own():
                replica_results = validate(ctx, ctx.replicas.inside)
            results |= ctx.eval_weights.spread(replica_results, ctx.sync_rules.leader)
        self.results = results | custom
        eval_s = time.perf_counter() - started_s
        ctx.logger.evaluation(ctx.clock, results, eval_s, custom, stopping.fields())

    def state_counters(self) -> dict[str, Counter]:
        """Return the evaluation schedule's state for a checkpoint. Local."""
        fired = {"by_epochs": self._by_epochs.fired, "by_steps": self._by_steps.fired}
        return {**fired, "keep_best": self.early_stopping.measure}

    def load_counters(self, counters: Mapping[str, Counter]) -> None:
        """Restore the evaluation schedule from a checkpoint, after the clock. Local."""
        self._by_epochs.resume(int(counters["by_epochs"] or 0), self._ctx.clock.epoch)
        self._by_steps.resume(int(counters["by_steps"] or 0), self._ctx.clock.step)
        self.early_stopping.measure = str(counters.get("keep_best", self.early_stopping.measure))


def validate(
    ctx: TrainingContext,
    comm: Communicator,
    on_batch: Callable[[Part, Part], None] = lambda *_: None,
) -> dict[str, float]:
    """Return the validation loss and accuracy of the current parameters. Collective over `comm`.

    `on_batch` receives each of this rank's batches, so that custom metrics need no second pass.
    """
    module, spec = ctx.flat.module, ctx.spec
    sums, count = torch.zeros(2, dtype=torch.float64, device=ctx.device), 0.0
    for inputs, targets in validation_batches(ctx, comm, ctx.config.evaluate.batch):
        with ctx.autocast():
            losses = held_out_loss(module, spec, inputs, targets, compiles=ctx.compiles_loss)
        sums += torch.stack([values.sum() for values in losses]).double()
        count += counts(module, spec, inputs, targets)
        on_batch(inputs, targets)
    totals = torch.tensor([*sums.tolist(), count], dtype=torch.float64)
    comm.allreduce(totals.numpy())
    return build_eval_metrics(ctx, *(totals[:2] / totals[2]).tolist())


def validation_batches(
    ctx: TrainingContext, comm: Communicator, batch_size: int
) -> Iterator[tuple[Part, Part]]:
    """Yield this rank's contiguous share of the validation set as (inputs, targets). Local."""
    samples, never_single = ctx.data.test, ctx.eval_needs_two_samples
    ranges = held_out_parts(
        len(samples), comm.rank, comm.size, batch_size, never_single=never_single
    )
    for batch in held_out(samples, ranges, ctx.device, ctx.data.processes):
        ctx.heartbeat("evaluate")
        yield batch


def build_eval_metrics(ctx: TrainingContext, loss: float, accuracy: float) -> dict[str, float]:
    """Return the metrics of an evaluation by name; `accuracy` is NaN if the task has none."""
    metrics = {"loss": loss} | error_in_unit(ctx.flat.module, ctx.spec, loss)
    return metrics | ({} if math.isnan(accuracy) else {"accuracy": accuracy})


def cpu_state_dict(ctx: TrainingContext) -> dict[str, Tensor]:
    """Return a host copy of the parameters and buffers, under the module's own names. Local."""
    state = plain_state(ctx.flat.module)
    return {n: t.detach().cpu().clone() for n, t in state.items() if isinstance(t, Tensor)}
