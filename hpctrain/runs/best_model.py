"""Finds the model that `evaluate.keep_best` has kept, for the option --best."""

from __future__ import annotations

from pathlib import Path

from hpctrain.errors import DataError, UsageError
from hpctrain.runs.checkpoint.manifest import MANIFEST_FILE
from hpctrain.runs.model_export import BEST_MODEL_FILE
from hpctrain.runs.saved_model import read_best_entry


def find_best_model(run: Path) -> tuple[Path, int | None]:
    """Return the file of a run's best model, and its step if the file states it.

    Raises:
        UsageError: The folder is a checkpoint, or has no best model.
        DataError: The file is damaged.
    """
    if (run / MANIFEST_FILE).exists():
        raise UsageError(f"{run} is a checkpoint; for the best model, name the run folder")
    file = run / BEST_MODEL_FILE
    if not file.is_file():
        raise UsageError(f"{run} has no best model; only a run with evaluate.keep_best has one")
    entry = read_best_entry(file)
    if entry is None:
        raise DataError(f"{file}: cannot be read, because it is damaged")
    return file, entry.get("step")
