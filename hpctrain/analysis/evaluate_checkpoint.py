"""Evaluates a checkpoint on the run's validation set or on other data, for `hpctrain evaluate`."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

import torch

from hpctrain.analysis.predict.trained_model import load_saved_state
from hpctrain.config.loader import LoadedConfig
from hpctrain.config.resume_check import with_saved_class_labels
from hpctrain.errors import ConfigError
from hpctrain.runs.best_model import find_best_model
from hpctrain.runs.checkpoint import restore
from hpctrain.runs.lock.open_run import find_and_broadcast_checkpoint
from hpctrain.runs.run_folder import find_enclosing_run_folder
from hpctrain.runs.saved_model import SavedModel
from hpctrain.trainer import trainer_builder
from hpctrain.trainer.changed_data import check_evaluated_data
from hpctrain.trainer.evaluator import UNREADABLE
from hpctrain.trainer.trainer_builder import TrainCommandOptions, build_or_resume_trainer


@dataclass(frozen=True)
class EvaluationResult:
    """The validation metrics of one checkpoint; identical on all ranks."""

    checkpoint: str
    """The checkpoint's folder, or the file of the best model."""
    step: int | None
    """None if the file of the best model does not state it."""
    samples: int
    """The number of validation samples that were evaluated."""
    results: dict[str, float]
    """The loss, the accuracy or rmse if the task has one, and the `evaluate.metrics` values."""


def evaluate_checkpoint(
    loaded: LoadedConfig,
    world: trainer_builder.ProcessGroupInfo,
    checkpoint: Path,
    *,
    best: bool = False,
) -> EvaluationResult:
    """Compute a checkpoint's validation metrics without training or writing. Collective.

    Args:
        loaded: The run's configuration; its [data] section may be replaced.
        world: The ranks that share the work.
        checkpoint: A checkpoint, or a run folder, whose newest checkpoint is used.
        best: Evaluate the model that `evaluate.keep_best` has kept in that run folder instead.

    Raises:
        UsageError: There is no such checkpoint, or no best model.
        ConfigError: The checkpoint is of another model.
        DataError: The checkpoint is corrupt, or the data are missing or have changed.
    """
    best_model = find_best_model(checkpoint) if best else None
    ckpt = find_and_broadcast_checkpoint(checkpoint, world.comm)
    source, step = best_model or (ckpt.path, ckpt.step)
    if folder := find_enclosing_run_folder(ckpt.path):
        loaded = replace(loaded, run=with_saved_class_labels(loaded.run, folder))
    options = TrainCommandOptions(dry_run=True, checkpoint=ckpt.path)
    with build_or_resume_trainer(loaded, world, options) as trainer:
        try:
            trainer.ctx.flat.load_state(restore.load_model_from_checkpoint(ckpt.path))
        except ConfigError as error:
            raise ConfigError(f"{ckpt.path}: {error}") from None
        if best:  # The checkpoint has still told how the model is built, and on which data.
            load_saved_state(checkpoint, trainer.ctx.flat.module, SavedModel.read(source))
        check_evaluated_data(trainer.ctx, ckpt.path, ckpt.step)
        trainer.ctx.evaluated_ranks = ckpt.size
        with torch.no_grad(), trainer.ctx.eval_weights.use_averaged_weights():
            built_in, details, custom = trainer.evaluator.measure()
        results = built_in | details | custom
        n_samples = len(trainer.ctx.data.test) - int(details.get(UNREADABLE, 0))
        return EvaluationResult(str(source), step, n_samples, results)
