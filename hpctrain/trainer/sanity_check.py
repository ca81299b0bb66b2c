"""Evaluates a few samples before training, so that a mistake does not show only after an epoch."""

from __future__ import annotations

from itertools import islice

import torch

from hpctrain.config_base import import_user_function
from hpctrain.errors import ConfigError
from hpctrain.models.compile_and_recompute import force_eager_mode
from hpctrain.models.custom_loss import LossTerms
from hpctrain.models.loss import validation_loss
from hpctrain.trainer.custom_metrics import CustomMetrics, describe_metrics_memory
from hpctrain.trainer.early_stopping import EarlyStopping
from hpctrain.trainer.evaluator import build_eval_metrics, validation_batches
from hpctrain.trainer.training_context import TrainingContext


@torch.no_grad()
def run_validation_sanity_check(
    ctx: TrainingContext, early_stopping: EarlyStopping, max_samples: int
) -> None:
    """Run the model on one or two small validation batches, to find mistakes before training.

    The model's buffers and the RNG state stay unchanged.

    Raises:
        ConfigError: Batch normalization would get a single sample, or [evaluate] names a metric
            that does not exist, or whose direction is unknown.
    """
    _check_batchnorm_batch_size(ctx)
    module = ctx.flat.module
    metrics = ctx.config.evaluate.metrics
    # Layers that were compiled for a few samples on a GPU would get dynamic shapes from then on.
    with ctx.preserve_rng_and_buffers(), force_eager_mode(ctx.device.type == "cuda"):
        module.eval()
        if metrics:
            # The two Nones stand for outputs and targets in the check of the signature.
            import_user_function("evaluate.metrics", metrics, None, None)
        custom_metrics = CustomMetrics(ctx)
        batches = validation_batches(ctx, ctx.comm, min(max_samples, ctx.config.evaluate.batch))
        # A second batch shows whether the outputs for custom metrics can be concatenated.
        first_batches = list(islice(batches, 2 if metrics else 1))
        del batches  # ends the loader's background reading
        for inputs, targets in first_batches:
            terms: LossTerms = {}
            with ctx.autocast():
                _, correct_B = validation_loss(
                    module, ctx.spec, inputs, targets, on_terms=terms.update
                )
            custom_metrics.store_batch_outputs(inputs, targets)
            if not metrics:
                # Only the metrics' names matter here. A task without an accuracy gives NaN.
                built_in = build_eval_metrics(ctx, loss=0.0, accuracy=float(correct_B.sum()))
                early_stopping.check_metric_exists([*built_in, *terms])
        custom_metrics.concat_batches()  # the metric function itself may need more samples
    early_stopping.check_direction(is_new_run=ctx.clock.step == 0)


def list_startup_warnings(ctx: TrainingContext) -> list[str]:
    """Return the warnings about a tiny last batch and the memory of `evaluate.metrics`.

    All ranks make the same pass, because a model may be collective.
    """
    warnings = [describe_metrics_memory(ctx)]
    batch = ctx.config.batch
    clock = ctx.clock
    is_avoided = ctx.single_samples.tiny_batch and ctx.config.data.partition == "iid"
    # The last batch of an adaptive size is known only when it comes.
    if not (is_avoided or batch.adaptive) and clock.total_samples >= clock.samples_per_epoch:
        last = clock.samples_per_epoch % batch.batch_global
        if clock.samples_per_epoch > batch.batch_global:
            warnings.append(ctx.describe_tiny_batch(last, batch.batch_global))
    return list(filter(None, warnings))


def _check_batchnorm_batch_size(ctx: TrainingContext) -> None:
    """Raise ConfigError if batch normalization would get a batch of a single sample."""
    ctx.single_samples.check_unavoidable_samples()
    if ctx.eval_needs_two_samples and len(ctx.data.test) == 1:
        raise ConfigError(
            "batch normalization without running statistics cannot be evaluated on a validation "
            "set of one sample: give it more (data.limit_test, data.test_fraction)"
        )
