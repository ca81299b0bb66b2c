"""Refuses to resume or evaluate a configured run whose data have changed since its checkpoint."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np

from hpctrain.config.diff import diff_configs
from hpctrain.config.resume_check import load_checkpoint_config
from hpctrain.data import config
from hpctrain.data.file_hashes import find_rewritten_files, has_other_bytes
from hpctrain.data.fingerprint import Fingerprint, fingerprint_data
from hpctrain.data.sample_summaries import summarize_names
from hpctrain.errors import DataError, DataMismatchError
from hpctrain.runs.checkpoint.restore import load_checkpoint_scalars
from hpctrain.runs.data_description import read_data_description
from hpctrain.runs.environment_info import read_dataset_description
from hpctrain.trainer.trainer import Trainer
from hpctrain.trainer.training_context import TrainingContext
from hpctrain.transport.shared_errors import run_on_rank_zero

_ROUNDING_OF_MEANS = 0.005
"""By how many standard errors a column's mean may change when a table is written anew."""


def check_resumed_data(trainer: Trainer, folder: Path) -> list[str]:
    """Compare the data with those of the restored checkpoint, and return warnings. Collective.

    Raises:
        DataMismatchError: The data certainly differ, and `data.changed_after_step` is no consent.
    """
    warnings: list[str] = run_on_rank_zero(
        trainer.ctx.comm, lambda: {"warnings": _compare_data(trainer, folder)}
    )["warnings"]
    return warnings


def check_evaluated_data(ctx: TrainingContext, checkpoint: Path, step: int) -> None:
    """Check that a checkpoint is not evaluated on a new split of its training data. Collective.

    Other validation data are fine, and so are other settings of [data], which ask for other data.

    Raises:
        DataMismatchError: Both the training and the validation samples have changed.
    """
    counters = load_checkpoint_scalars(checkpoint)["evaluation"].counters
    before = Fingerprint.parse(str(counters.get("data", "")))
    if not before.summaries or _accepts_changes(ctx, step):
        return
    saved = load_checkpoint_config(checkpoint, str(counters["settings"]))
    if saved is None or any(c.key.startswith("data.") for c in diff_configs(saved, ctx.config)):
        return
    now = Fingerprint.parse(fingerprint_data(ctx.config.data, ctx.data, ctx.comm))
    parts = now.find_changed_parts(before)
    if {"training", "validation"} <= {part.split()[0] for part in parts}:
        raise DataMismatchError(
            f"{checkpoint}: the data have changed in their {', '.join(parts)}, so validation may "
            "have samples that were trained on. Restore the earlier data, or add "
            f"--set data.changed_after_step={step} to evaluate on these"
        )


def _accepts_changes(ctx: TrainingContext, step: int) -> bool:
    accepted_step = ctx.config.data.changed_after_step
    return accepted_step is not None and step <= accepted_step


def _compare_data(trainer: Trainer, folder: Path) -> list[str]:
    ctx = trainer.ctx
    step = ctx.clock.step
    before = Fingerprint.parse(trainer.checkpoint_data_fingerprint)
    now = Fingerprint.parse(ctx.data_fingerprint)
    rewritten = find_rewritten_files(ctx.config.data, before.files, now.files)
    if before.files and not before.summaries:
        parts = _find_changes_without_summaries(trainer, folder, before, now)
    else:
        parts = now.find_changed_parts(before)
    if not parts:
        return [
            f"data.{key}: {path} was written anew after the checkpoint of step {step:,}. The run "
            "continues, because it has found no other samples in it"
            for key, path in rewritten.items()
        ]
    files = ", ".join(dict.fromkeys(map(str, rewritten.values())))
    change = (
        f"the data{f' in {files}' if files else ''} have changed since the checkpoint of step "
        f"{step:,}: they differ in their {', '.join(parts)}"
    )
    if _accepts_changes(ctx, step):
        return [f"{change}. The run continues, as data.changed_after_step permits"]
    raise DataMismatchError(
        f"{folder}: {change}. Restore the earlier data, or start a new run. To continue on these "
        "data, even if validation then has samples that were trained on, add "
        f"--set data.changed_after_step={step}"
    )


def _find_changes_without_summaries(
    trainer: Trainer, folder: Path, before: Fingerprint, now: Fingerprint
) -> list[str]:
    """Return what has certainly changed, going by the files' hashes and the run's other records."""
    ctx = trainer.ctx
    rewritten = find_rewritten_files(ctx.config.data, before.files, now.files)
    saved = load_checkpoint_config(folder, trainer.checkpoint_config_toml)
    if not rewritten or saved is None:
        return []
    parts = now.find_changed_parts(_read_names(folder))
    if "train" in rewritten and _has_other_means(ctx, saved.data):
        parts.append("training rows")
    return parts + [
        f"values of data.{key}"
        for key in rewritten
        if _name_fixed_encoding(saved.data, key) == _name_fixed_encoding(ctx.config.data, key) != ""
        if key in before.files and has_other_bytes(before.files[key], now.files[key])
        if not _may_have_another_layout(ctx.config.data, key, rewritten[key], folder)
    ]


def _read_names(folder: Path) -> Fingerprint:
    try:
        described = read_data_description(folder)
    except DataError:
        return Fingerprint()  # the resume writes the damaged file again
    if described is None:
        return Fingerprint()
    return Fingerprint(summaries=summarize_names(described.classes, described.input_columns))


def _has_other_means(ctx: TrainingContext, saved: config.Source) -> bool:
    """Return True if a table's training rows lack the means by which the run standardized them."""
    current = ctx.config.data
    if not (isinstance(saved, config.NamedColumns) and isinstance(current, config.NamedColumns)):
        return False
    # Means that the configuration gives need not be those of the training rows.
    if current.mean or not saved.mean or len(saved.mean) != len(ctx.data.found.get("mean", ())):
        return False
    distances_D = np.abs(np.subtract(ctx.data.found["mean"], saved.mean))
    errors_D = np.array(saved.std) / math.sqrt(len(ctx.data.train))
    return bool((distances_D > _ROUNDING_OF_MEANS * errors_D).any())


def _may_have_another_layout(source: config.Source, key: str, file: Path, folder: Path) -> bool:
    """Return True if a .npy file may hold its earlier values in another dtype or memory order."""
    if not isinstance(source, config.ArrayFiles):
        return False
    before = (read_dataset_description(folder / "env.json") or {}).get(key, {})
    has_other_size = before.get("bytes") != file.stat().st_size
    return has_other_size or not np.load(file, mmap_mode="r").flags.c_contiguous


def _name_fixed_encoding(source: config.Source, key: str) -> str:
    """Name the format of a key's file if it has only one way to store samples, else return ""."""
    if isinstance(source, config.ArrayFiles):
        return "npy" if source.list_arrays().get(key, "").endswith(".npy") else ""
    if isinstance(source, config.Text):
        return source.tokens + (Path(getattr(source, key)).suffix if source.has_token_ids else "")
    return "idx" if isinstance(source, config.Idx) else ""
