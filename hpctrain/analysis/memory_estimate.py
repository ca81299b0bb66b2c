"""Estimates the memory that each rank of a run needs, in one process without MPI or a GPU."""

from __future__ import annotations

from dataclasses import replace

from hpctrain.config.checkpoint_size import estimate_bytes_per_parameter
from hpctrain.config.loader import LoadedConfig
from hpctrain.config.run_config import Run
from hpctrain.config.topology_warnings import MAX_CHECKED_RANKS
from hpctrain.errors import warn_user
from hpctrain.models.loss import validation_loss
from hpctrain.models.loss_probe import describe_compared_samples
from hpctrain.trainer import memory_report, trainer_builder
from hpctrain.trainer.evaluator import validation_batches
from hpctrain.trainer.train_step import accumulate_gradients
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, build_or_resume_trainer
from hpctrain.trainer.training_context import TrainingContext
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import RankError, run_threads


def estimate_rank_memory(loaded: LoadedConfig, ranks: int, nodes: int | None = None) -> list[str]:
    """Run one rank's training pass and validation pass on the CPU, and return a memory report.

    Args:
        loaded: The configuration.
        ranks: The number of ranks that will share each batch.
        nodes: The number of nodes, for the size of a checkpoint; by default one for each rank.

    Raises:
        HpctrainError: The data or the model is invalid, as in a real run.
    """
    run = loaded.run
    share = max(1, run.batch.batch_global // ranks)
    sections = {
        "batch": run.batch.starting_with(share),
        "train": run.train.model_copy(update={"device": "cpu", "precision": "float32"}),
        "record": run.record.model_copy(update={"progress": "none"}),
    }
    local = replace(loaded, run=run.model_copy(update=sections))

    def measure(comm: Communicator) -> list[str]:
        options = trainer_builder.TrainCommandOptions(dry_run=True)
        with (
            memory_report.explain_out_of_memory(comm),
            build_or_resume_trainer(local, ProcessGroupInfo(comm), options) as trainer,
        ):
            ctx = trainer.ctx
            if run.data.kind == "table":  # `check` has not read it before
                for text in ctx.data.warnings:
                    warn_user(f"warning: {text}")
            accumulate_gradients(ctx, ctx.loader.next_batch(share, ctx.clock.samples_left))
            _run_validation_passes(ctx, ranks)
            lines = memory_report.format_memory_report(ctx, ranks)
            _warn_about_loss(ctx, run, share)
            return lines + _describe_checkpoint(run, ctx.flat.n_params, ranks, nodes or ranks)

    try:
        return run_threads(1, measure)[0]
    except RankError as error:
        raise error.__cause__ or error from None


def _run_validation_passes(ctx: TrainingContext, ranks: int) -> None:
    """Evaluate the last two batches, which for texts are the longest, as one of `ranks` ranks."""
    size = min(ctx.config.evaluate.batch, max(1, len(ctx.data.test) // ranks))
    with ctx.preserve_rng_and_buffers():
        ctx.flat.module.eval()
        for inputs, targets in validation_batches(ctx, ctx.comm, size, part=slice(-2, None)):
            validation_loss(ctx.flat.module, ctx.spec, inputs, targets)


def _warn_about_loss(ctx: TrainingContext, run: Run, share: int) -> None:
    """Print the mistakes of a model's own loss, which has just made a pass on `share` samples."""
    module = ctx.flat.module
    warnings = [ctx.loss_terms.warning]
    pass_size = min(run.batch.micro_batch or share, share)
    if hasattr(module, "per_sample_loss") and pass_size < run.batch.largest:
        warnings.append(describe_compared_samples(module, ctx.data.train, pass_size))
    for warning in filter(None, warnings):
        warn_user(f"warning: {warning}")


def _describe_checkpoint(run: Run, n_params: int, ranks: int, nodes: int) -> list[str]:
    """Return the lines on the size of a checkpoint, if the job's layout can be foreseen."""
    if ranks > MAX_CHECKED_RANKS:
        return []
    if (per_parameter := estimate_bytes_per_parameter(run, nodes, ranks // nodes)) is None:
        return []
    size = per_parameter.times(n_params)
    is_compact = run.checkpoint.compact
    lines = [f"saves     {size.describe(is_compact=is_compact)} on {nodes:,} node(s)"]
    if not is_compact and (advice := size.advice()):
        lines.append(f"caution   {advice}")
    return lines
