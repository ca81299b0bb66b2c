"""The held-out loss of a run's model, on its own held-out set or on another."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

import torch

from hpctrain.config.loader import Loaded
from hpctrain.config.resume_check import as_begun
from hpctrain.errors import ConfigError
from hpctrain.loop import measure
from hpctrain.runs.checkpoint import restore
from hpctrain.runs.lock.open_run import agree_on, run_of
from hpctrain.trainer.builder import Options, World, open_session
from hpctrain.trainer.custom_metrics import OwnMetrics


@dataclass(frozen=True)
class Evaluation:
    """Equal on all ranks."""

    checkpoint: str
    step: int
    samples: int
    """Of the held-out set."""
    results: dict[str, float]
    """loss, accuracy or rmse where the task has one, and numbers of `evaluate.metrics`."""


def evaluate_run(loaded: Loaded, world: World, checkpoint: Path) -> Evaluation:
    """Collective. Nothing is trained or written.

    Args:
        loaded: The run's configuration, whose [data] may be another.
        world: The ranks that share the work.
        checkpoint: A run, whose newest checkpoint is taken, or a checkpoint.

    Raises:
        UsageError: no such checkpoint.
        ConfigError: it is of another model.
        DataError: it is damaged, or data are missing.
    """
    found = agree_on(checkpoint, world.comm)
    if folder := run_of(found.path):
        loaded = replace(loaded, run=as_begun(loaded.run, folder))
    with open_session(loaded, world, Options(dry_run=True)) as session:
        try:
            session.flat.load_state(restore.load_model(found.path))
        except ConfigError as error:
            raise ConfigError(f"{found.path}: {error}") from None
        with torch.no_grad(), session.views.average():
            own = OwnMetrics(session)
            results = measure(session, session.comm, own.see) | own.found(session.comm)
        return Evaluation(str(found.path), found.step, len(session.data.test), results)
