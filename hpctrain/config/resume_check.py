"""Merge and compare a requested configuration with the one that a run has saved. No MPI."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from shlex import quote
from typing import Any

from hpctrain.config.aliases import printed_spelling
from hpctrain.config.diff import ConfigChange, diff_configs, iter_dotted_items
from hpctrain.config.loader import EXCLUSIVE_KEYS, LoadedConfig, load_config, validate_config
from hpctrain.config.run_config import Run
from hpctrain.config.toml_read import parse_toml, read_config_text
from hpctrain.config_base import Train
from hpctrain.data.config import ArrayFiles, ImageFolder, Images, ItemSource, NamedColumns, Source
from hpctrain.errors import ConfigError, UsageError
from hpctrain.exchange import Topk
from hpctrain.exchange.topk.node_defaults import NodeDefaults
from hpctrain.migrations import stored_config
from hpctrain.optimizer import AdamW
from hpctrain.runs.file_formats import add_version_header
from hpctrain.runs.status import RunStatus, read_status

RESULT_AFFECTING_SECTIONS = {
    "seed", "data", "model", "lora", "optimiser", "lr", "batch", "exchange", "sync", "regulariser",
}  # fmt: skip
_TRAINING_LENGTH_KEYS = {f"train.{key}" for key in EXCLUSIVE_KEYS[("train",)]}
_READING_KEYS = (
    "every_folder", "codes_as_numbers", "exif_orientation", "split_in_memory", "decode", "align",
)  # fmt: skip
"""Keys of [data] that decide how the files become a model's inputs, classes and validation set."""
_FORECAST_KEYS = ("history", "predict_change")
"""Keys of [data] that define what the model takes and returns, so that a run cannot change them."""
_STATISTICS = ("mean", "std", "target_mean", "target_std")
_INFERRED_DATA_KEYS = tuple(f"data.{key}" for key in (*_STATISTICS, "classes", "words"))
"""Keys that a run infers from its data and saves, unless the configuration gives them."""


def find_run_config(run: Path) -> Path | None:
    """Return the path of a run directory's config.toml, or None if it has none."""
    config = run / "config.toml"
    return config if config.is_file() else None


def load_checkpoint_config(run: Path, config_toml: str) -> Run | None:
    """Return the configuration that a checkpoint was trained with; None if unknown.

    Args:
        run: The checkpoint's run directory.
        config_toml: The configuration stored in the checkpoint; if "", the run's file is read.
    """
    try:
        if config_toml:
            tree = parse_toml(config_toml, "the checkpoint")
            return validate_config(tree, "the checkpoint", {}, is_saved=True)
        return load_config(run / "config.toml").run
    except (FileNotFoundError, ConfigError):
        return None


def merge_with_saved_config(requested: LoadedConfig, folder: Path) -> LoadedConfig:
    """Return the configuration with which the run in a folder resumes. Local.

    The request wins, except that the run keeps the defaults with which it began. If the request
    names no configuration, its overrides apply to the saved one.

    Raises:
        ConfigError: The run cannot continue with the requested settings.
    """
    if requested.source.startswith("embedded"):
        requested = load_config(find_run_config(folder), requested.overrides)
    check_unintended_methods(requested, folder)
    resumed = _with_saved_defaults(requested.run, folder)
    _check_kept_forecast(requested.run, resumed, folder)
    _check_kept_adapters(resumed, folder)
    return replace(requested, run=resumed)


def check_unintended_methods(requested: LoadedConfig, folder: Path) -> None:
    """Refuse a file that would change a run's methods, if an upgrade may have changed that file.

    Raises:
        ConfigError: The methods differ, --set has not asked for that, and the examples have changed
            since the run began.
    """
    saved = load_checkpoint_config(folder, config_toml="")
    is_from_file = bool(requested.origins)
    if saved is None or not is_from_file:
        return
    overridden = {key for key, origin in requested.origins.items() if origin == "--set"}
    before = _describe_methods(saved)
    changes = [
        str(ConfigChange(".".join(key), before[key], value))
        for key, value in _describe_methods(requested.run).items()
        if value != before[key] and not overridden & {key, (key[0], "kind")}
    ]
    if not changes:
        return
    # An attempt that changes config.toml keeps a copy, so the run's first file is among these.
    files = [folder / "config.toml", *folder.glob("config.attempt-*.toml")]
    if any(stored_config.predates_examples(read_config_text(file)) for file in files):
        raise ConfigError(
            f"{requested.source} would change the methods of {folder}: {', '.join(changes)}. "
            f"Resume the run with its own settings (hpctrain train --resume {quote(str(folder))}), "
            "change a method with --set, or give another folder (--out)"
        )


def _describe_methods(run: Run) -> dict[tuple[str, ...], str]:
    return {
        ("exchange", "kind"): run.exchange.kind,
        ("sync",): " and ".join(rule.kind for rule in run.sync) or "none",
        ("batch", "kind"): run.batch.kind,
        ("batch", "micro_batch"): str(run.batch.micro_batch or "unset"),
    }


def _with_saved_defaults(run: Run, folder: Path) -> Run:
    """Adjust a configuration so that a run keeps the defaults with which it began.

    Top-k's residuals with AdamW fit only the saved value of `gives`.
    """
    run = with_saved_class_labels(run, folder)
    saved = load_checkpoint_config(folder, config_toml="")
    if saved is None:
        return run
    sections: dict[str, Any] = {}
    if run.train.precision == "auto":
        precision = saved.train.model_dump(include={"precision", "chosen_precision"})
        sections["train"] = run.train.model_copy(update=precision)
    keeps_gives = isinstance(run.optimiser, AdamW)
    if keeps_gives and isinstance(run.exchange, Topk) and isinstance(saved.exchange, Topk):
        sections["exchange"] = run.exchange.with_default_gives(saved.exchange.gives)
    kept = run.model_copy(update=sections)
    # Validate again, because "update" and a reduced precision conflict with some other settings.
    is_reduced = kept.train.precision not in (run.train.precision, "float32")
    if kept.exchange.gives != run.exchange.gives or is_reduced:
        validate_config(kept.model_dump(exclude_none=True), str(folder), {}, is_saved=True)
    return kept


def with_saved_class_labels(run: Run, folder: Path) -> Run:
    """Adjust a configuration so that a resumed run labels, reads and splits data as before."""
    if not isinstance(run.data, Images | NamedColumns | ItemSource):
        return run
    try:
        saved = parse_toml(read_config_text(folder / "config.toml"), str(folder)).get("data")
    except (FileNotFoundError, ConfigError):
        return run
    if not isinstance(saved, dict):
        return run
    updates = _find_saved_reading(run.data, stored_config.complete_saved_data(saved))
    return run.model_copy(update={"data": run.data.model_copy(update=updates)})


def _find_saved_reading(data: Source, saved: dict[str, Any]) -> dict[str, Any]:
    """Return the keys of a run's saved [data] section that a resume takes over."""
    fields = type(data).model_fields
    kept = [key for key in _READING_KEYS if key in fields]
    fixed = {}
    if isinstance(data, Images) and saved.get("kind") == getattr(data, "kind", None):
        # These may come from a pretrained model, whose files may have changed since.
        kept += [key for key in _STATISTICS if saved.get(key)]
        if isinstance(data, ImageFolder) and "side" in saved.keys() - data.model_fields_set:
            kept.append("side")
    if isinstance(data, NamedColumns):
        kept += stored_config.list_verbatim_keys(saved)
    if isinstance(data, ArrayFiles) and saved.get("kind") == "arrays":
        fixed = {key: saved.get(key, fields[key].default) for key in _FORECAST_KEYS}
        if saved.get("standardize") == data.standardize:
            kept += [key for key in _STATISTICS if saved.get(key)]
    # Use a saved value only where the requested value equals the default. An explicit default is
    # not treated as the user's choice, because `hpctrain config` prints all defaults.
    return fixed | {key: saved[key] for key in kept if getattr(data, key) == fields[key].default}


def _check_kept_forecast(requested: Run, resumed: Run, folder: Path) -> None:
    """Refuse other inputs or targets for a resumed forecast.

    Raises:
        ConfigError: The run was trained with another `history` or `predict_change`.
    """
    kept = [
        f"{change.key} = {change.after} instead of {change.before}"
        for change in diff_configs(requested, resumed)
        if change.key.removeprefix("data.") in _FORECAST_KEYS
    ]
    if kept:
        raise ConfigError(
            f"this run was trained with {' and '.join(kept)}. Resume it with its own settings "
            f"(hpctrain train --resume {quote(str(folder))}), or give another folder (--out) to "
            "train with the new ones"
        )


def _check_kept_adapters(requested: Run, folder: Path) -> None:
    """Refuse another [lora] for a resumed run, whose adapters would then mean something else.

    Raises:
        ConfigError: A key other than the dropout differs.
    """
    saved = load_checkpoint_config(folder, config_toml="")
    if saved is None or not (saved.lora or requested.lora):
        return
    changes = [
        str(change)
        for change in diff_configs(saved, requested)
        if change.key.startswith("lora.") and change.key != "lora.lora_dropout"
    ]
    if changes:
        raise ConfigError(
            f"a resumed run cannot change its adapters ({', '.join(changes)}). Resume it with its "
            f"own settings (hpctrain train --resume {quote(str(folder))}), or give another folder "
            "(--out) to train with the new ones"
        )


def is_run_complete(run: Path, requested: LoadedConfig) -> bool:
    """Return True if the run in this directory is complete with these settings.

    A run whose training length is increased is not complete: it resumes, whatever its settings.

    Raises:
        UsageError: The run is complete but was trained with other settings; names the keys.
    """
    status = read_status(run)
    if status is None or status.state != "complete":
        return False
    try:
        trained = load_config(run / "config.toml")
    except (FileNotFoundError, ConfigError):  # a custom training loop has no config.toml
        return True
    before = with_saved_class_labels(trained.run, run)
    resumed = _with_saved_defaults(requested.run, run)
    exchange = NodeDefaults.from_saved_config(before.exchange).apply_to(resumed.exchange)
    changed = diff_configs(before, resumed.model_copy(update={"exchange": exchange}))
    length_changed = any(change.key in _TRAINING_LENGTH_KEYS for change in changed)
    if length_changed and not _has_trained_long_enough(status, requested.run.length):
        return False
    check_completed_run_settings(run, changed, requested)
    return True


def check_completed_run_settings(
    run: Path, changed: Sequence[ConfigChange], requested: LoadedConfig
) -> None:
    """Raise if a complete run was trained with settings other than the requested ones.

    Defaults can differ between versions of hpctrain, so a run that another version has saved is
    compared only in the keys that the requested configuration gives.

    Raises:
        UsageError: Settings that affect the result differ; the message names the keys.
    """
    if changed and not read_config_text(run / "config.toml").startswith(add_version_header("")):
        chosen = dict(iter_dotted_items(requested.tree))
        changed = [c for c in changed if c.key in chosen and c.before != "unset"]
    conflicts = [
        f"{printed_spelling(change.key)} = {change.before}, not {change.after}"
        for change in changed
        if change.key.partition(".")[0] in RESULT_AFFECTING_SECTIONS
        and not (change.key.startswith(_INFERRED_DATA_KEYS) and change.after == "unset")
    ]
    if conflicts:
        raise UsageError(
            f"{run}: this run is complete, and was trained with {'; '.join(conflicts)}. Give "
            "another folder (--out) or name for a new run; with a greater length (train.epochs) "
            "this one resumes"
        )


def _has_trained_long_enough(status: RunStatus, length: Train) -> bool:
    """Return True if a run has made as many steps, samples or epochs as are requested."""
    if length.steps is not None:
        return status.step >= length.steps
    if length.samples is not None:
        return status.samples >= length.samples
    if length.budget is not None:
        return False  # Only the resumed run can tell how much of the budget is used.
    return status.epoch >= (length.epochs or 0.0)
