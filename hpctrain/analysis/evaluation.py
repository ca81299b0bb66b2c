"""Evaluates a checkpoint on the run's validation set or on other data, for `hpctrain evaluate`."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

import torch

from hpctrain.config.loader import Loaded
from hpctrain.config.resume_check import as_begun
from hpctrain.errors import ConfigError
from hpctrain.runs.checkpoint import restore
from hpctrain.runs.lock.open_run import agree_on, run_of
from hpctrain.trainer.builder import Options, World, open_trainer
from hpctrain.trainer.custom_metrics import OwnMetrics
from hpctrain.trainer.evaluator import validate


@dataclass(frozen=True)
class Evaluation:
    """The validation metrics of one checkpoint; identical on all ranks."""

    checkpoint: str
    step: int
    samples: int
    """Size of the validation set."""
    results: dict[str, float]
    """The loss, the accuracy or rmse if the task has one, and the `evaluate.metrics` values."""


def evaluate_run(loaded: Loaded, world: World, checkpoint: Path) -> Evaluation:
    """Compute a checkpoint's validation metrics without training or writing. Collective.

    Args:
        loaded: The run's configuration; its [data] section may be replaced.
        world: The ranks that share the work.
        checkpoint: A checkpoint, or a run folder, whose newest checkpoint is used.

    Raises:
        UsageError: There is no such checkpoint.
        ConfigError: The checkpoint is of another model.
        DataError: The checkpoint is corrupt, or data is missing.
    """
    ckpt = agree_on(checkpoint, world.comm)
    if folder := run_of(ckpt.path):
        loaded = replace(loaded, run=as_begun(loaded.run, folder))
    with open_trainer(loaded, world, Options(dry_run=True)) as trainer:
        try:
            trainer.ctx.flat.load_state(restore.load_model(ckpt.path))
        except ConfigError as error:
            raise ConfigError(f"{ckpt.path}: {error}") from None
        with torch.no_grad(), trainer.ctx.eval_weights.average():
            custom = OwnMetrics(trainer.ctx)
            results = validate(trainer.ctx, trainer.ctx.comm, custom.see) | custom.found(
                trainer.ctx.comm
            )
        return Evaluation(str(ckpt.path), ckpt.step, len(trainer.ctx.data.test), results)
