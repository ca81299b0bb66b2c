"""Evaluates the model on the validation set during a configured run, and keeps the best model."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial

import numpy as np
import torch

from hpctrain.clock import IntervalTrigger
from hpctrain.data.loading.eval_loader import iter_eval_batches
from hpctrain.data.loading.nested_batch import BatchData
from hpctrain.data.loading.sampler import eval_batch_indices
from hpctrain.data.sources.image_folder import ImageFileDataset
from hpctrain.data.text_table.samples import TextSamples
from hpctrain.errors import ConfigError, DataError
from hpctrain.models.custom_loss import LossTerms
from hpctrain.models.loss import OnErrors, count_loss_targets, regression_rmse, validation_loss
from hpctrain.models.module_snapshot import preserve_generators
from hpctrain.runs.saved_model import SavedModel
from hpctrain.state import Counter
from hpctrain.trainer.custom_metrics import CustomMetrics
from hpctrain.trainer.early_stopping import EarlyStopping
from hpctrain.trainer.loss_terms import ValidationTerms
from hpctrain.trainer.training_context import TrainingContext
from hpctrain.trainer.variable_errors import VariableErrors
from hpctrain.transport.communicator import Communicator

UNREADABLE = "unreadable_images"
"""The metric that counts the images which a validation has left out, if there are any."""


class Evaluator:
    """Decides when to validate, runs the validation, and tracks the best result."""

    def __init__(self, ctx: TrainingContext) -> None:
        self._ctx = ctx
        config = ctx.config.evaluate
        self._by_epochs = IntervalTrigger(config.every_epochs)
        self._by_steps = IntervalTrigger(config.every_steps)
        self.early_stopping = EarlyStopping(config)
        self._variable_errors = VariableErrors.create(ctx)
        self.results: dict[str, float] = {}
        """The metrics of the last evaluation."""
        self._has_reported_unreadable = False

    def is_validation_due(self) -> bool:
        """Return True if the configured number of steps or epochs calls for a validation now.

        It returns True only once per interval. Local, and identical on all ranks.
        """
        clock = self._ctx.clock
        # Both triggers must advance, even if the first one fires.
        due_by_epochs = self._by_epochs.should_fire(clock.epoch)
        due_by_steps = self._by_steps.should_fire(clock.step)
        due = due_by_epochs or due_by_steps
        if due and self._ctx.budget:
            self._ctx.budget.exclude_evaluation_time(clock.samples)
        return due

    @torch.no_grad()
    def run_validation(self) -> None:
        """Evaluate the model, each rank on its share of the validation set, and log it. Collective.

        The training state stays unchanged. With several replicas their average is evaluated, and
        also each replica if `evaluate.replicas` says so.
        """
        ctx = self._ctx
        stopping = self.early_stopping
        started_s = time.perf_counter()
        ctx.sync_rules.finish_pending()
        with ctx.eval_weights.use_averaged_weights(), ctx.ema.use_averaged_weights():
            results, details, custom = self.measure()
            is_best = stopping.update_best_metric(results | custom, ctx.clock.step)
            if is_best and ctx.comm.rank == 0:
                model = SavedModel.of(ctx.flat.module, ctx.spec, with_base=False)
                model.best = stopping.saved
                ctx.logger.save_best_model(model)
        is_last = ctx.clock.done or stopping.should_stop
        when = ctx.config.evaluate.replicas
        evaluates_replicas = when == "always" or (when == "end" and is_last)
        if ctx.replicas.n_replicas > 1 and evaluates_replicas:
            with ctx.eval_weights.use_local_weights(), self._use_validation_seed():
                replica_results = compute_validation_metrics(ctx, ctx.replicas.replica_comm)
            results |= ctx.eval_weights.metric_stats_over_replicas(
                replica_results, ctx.sync_rules.leader_replica
            )
        custom = details | custom
        self.results = results | custom
        eval_s = time.perf_counter() - started_s
        ctx.logger.log_evaluation(
            ctx.clock, results, eval_s, custom, stopping.best_metric_log_fields()
        )
        if UNREADABLE in details and not self._has_reported_unreadable:
            self._has_reported_unreadable = True
            ctx.logger.warn(
                ctx.clock,
                f"{details[UNREADABLE]:,} of {len(ctx.data.test):,} validation images cannot "
                "be read, and are left out. The logs of the ranks name them",
            )

    def measure(self) -> tuple[dict[str, float], dict[str, float], dict[str, float]]:
        """Return the built-in metrics, their details, and custom metrics. Collective.

        The details are the errors by variable, or the number of unreadable images.
        """
        ctx = self._ctx
        custom = CustomMetrics(ctx)
        errors = self._variable_errors
        on_errors = errors.add if errors else None
        terms = ValidationTerms()
        batch_sizes = []

        def on_batch(inputs: BatchData, targets: BatchData) -> None:
            batch_sizes.append(len(inputs))
            custom.store_batch_outputs(inputs, targets)

        with self._use_validation_seed():
            results = compute_validation_metrics(ctx, ctx.comm, on_batch, on_errors, terms)
            details = errors.finish() if errors else {}
            details |= self._count_unreadable_images(sum(batch_sizes))
            metrics = custom.gather_and_compute(ctx.comm)
        if not hasattr(ctx.flat.module, "per_sample_loss"):
            return results, details, metrics
        means = terms.reduce(ctx.comm)
        if both := sorted(means.keys() & metrics.keys()):
            raise ConfigError(
                f'per_sample_loss and evaluate.metrics both return "{both[0]}"; rename one of them'
            )
        return results, details, means | metrics

    def _count_unreadable_images(self, n_evaluated: int) -> dict[str, float]:
        """Return the metric of the images that the ranks have left out, or {}. Collective."""
        samples = self._ctx.data.test
        if not isinstance(samples, ImageFileDataset):
            return {}
        total = np.array([n_evaluated], np.float64)
        self._ctx.comm.allreduce(total)
        if not total[0]:
            raise DataError(
                "none of the validation images can be read; replace them. The logs of the ranks "
                "name the files"
            )
        n_unreadable = len(samples) - int(total[0])
        return {UNREADABLE: n_unreadable} if n_unreadable else {}

    @contextmanager
    def _use_validation_seed(self) -> Iterator[None]:
        """Give every validation the same random numbers, and keep them apart from training's."""
        with preserve_generators():
            self._ctx.rng.seed_for_validation()
            yield

    def schedule_state_dict(self) -> dict[str, Counter]:
        """Return the counters that decide when the next validation is due, for a checkpoint.

        The counters of early stopping are included. Local.
        """
        fired = {"by_epochs": self._by_epochs.fired, "by_steps": self._by_steps.fired}
        return {**fired, **self.early_stopping.state_dict()}

    def load_schedule_state(self, counters: Mapping[str, Counter]) -> None:
        """Restore from a checkpoint the counters that decide when the next validation is due.

        The training step and epoch must have been restored before. Local.
        """
        self._by_epochs.restore_from_checkpoint(
            int(counters["by_epochs"] or 0), self._ctx.clock.epoch
        )
        self._by_steps.restore_from_checkpoint(int(counters["by_steps"] or 0), self._ctx.clock.step)
        self.early_stopping.load_state_dict(counters)


def compute_validation_metrics(
    ctx: TrainingContext,
    comm: Communicator,
    on_batch: Callable[[BatchData, BatchData], None] = lambda *_: None,
    on_errors: OnErrors | None = None,
    terms: ValidationTerms | None = None,
) -> dict[str, float]:
    """Return the validation loss and accuracy of the current parameters. Collective over `comm`.

    `on_batch` receives each of this rank's batches, so that custom metrics need no second pass.
    """
    module = ctx.flat.module
    spec = ctx.spec
    sums = torch.zeros(2, dtype=torch.float64, device=ctx.device)  # losses, correct answers
    count = 0.0
    gaps: torch.Tensor | int = 0  # missing target values
    compute_losses = partial(
        validation_loss, module, spec, compiles=ctx.compiles_loss, on_errors=on_errors
    )
    for inputs, targets in validation_batches(ctx, comm, ctx.config.evaluate.batch):
        batch_terms: LossTerms = {}
        with ctx.autocast():
            losses = compute_losses(inputs, targets, on_terms=batch_terms.update)
        sums += torch.stack([values.sum() for values in losses]).double()
        batch_count = count_loss_targets(module, spec, inputs, targets)
        count += batch_count
        if terms:
            terms.add(batch_terms, batch_count)
        if spec.has_gaps and isinstance(targets, torch.Tensor):
            gaps += targets.isnan().sum()
        on_batch(inputs, targets)
    totals = torch.tensor([*sums.tolist(), float(gaps), count], dtype=torch.float64)
    comm.allreduce(totals.numpy())
    total_count = totals[-1]
    loss, accuracy, mean_gaps = (totals[:-1] / total_count).tolist()
    return build_eval_metrics(ctx, loss, accuracy, mean_gaps)


def validation_batches(
    ctx: TrainingContext, comm: Communicator, batch_size: int, part: slice = slice(None)
) -> Iterator[tuple[BatchData, BatchData]]:
    """Yield this rank's contiguous share of the validation set as (inputs, targets). Local.

    `part` selects some of the batches.
    """
    samples = ctx.data.test
    never_single = ctx.eval_needs_two_samples
    training_ranks = ctx.evaluated_ranks or ctx.comm.size
    batch_size = min(batch_size, ctx.config.eval_batch(training_ranks, ctx.spec))
    ranges = eval_batch_indices(
        len(samples), comm.rank, comm.size, batch_size, never_single=never_single
    )
    has_shrunk = batch_size < ctx.config.evaluate.batch
    # A custom loss may fail on a small rest, and a model that calls `squeeze` on a single sample.
    has_custom_loss = hasattr(ctx.flat.module, "per_sample_loss")
    if has_shrunk and ranges and (has_custom_loss or len(ranges[-1]) == 1):
        ranges = np.array_split(np.concatenate(ranges), len(ranges))
    # A metrics function gets the samples in their order.
    if isinstance(samples, TextSamples) and ranges and not ctx.config.evaluate.metrics:
        ranges = samples.sort_by_length(ranges)
    batches = iter_eval_batches(samples, ranges[part], ctx.device, ctx.data.processes)
    for indices, (inputs, targets) in zip(ranges[part], batches, strict=True):
        ctx.send_watchdog_heartbeat("evaluate")
        # Unreadable images can shrink a batch below the size that the model can evaluate.
        if len(inputs) >= min(len(indices), 2 if never_single else 1):
            yield inputs, targets


def build_eval_metrics(
    ctx: TrainingContext, loss: float, accuracy: float, gaps: float = 0.0
) -> dict[str, float]:
    """Return the metrics of an evaluation by name; `accuracy` is NaN if the task has none."""
    metrics = {"loss": loss} | regression_rmse(ctx.flat.module, ctx.spec, loss, gaps)
    if not math.isnan(accuracy):
        metrics["accuracy"] = accuracy
    return metrics


def cpu_state_dict(ctx: TrainingContext) -> SavedModel:
    """Return a host copy of the model, which is in eval mode, for a model file. Local."""
    return SavedModel.of(ctx.flat.module, ctx.spec)
