"""What a run was trained with; a complete one answers for nothing else. No MPI."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unicodedata import is_normalized

from hpctrain.config.diff import Change, changes
from hpctrain.config.loader import Loaded, load, validate
from hpctrain.config.run_config import Run
from hpctrain.config.toml_read import parse, text_of
from hpctrain.config_base import Train
from hpctrain.errors import ConfigError, UsageError
from hpctrain.runs.file_formats import signed
from hpctrain.runs.status import Status, read_status

_SHAPE_THE_MODEL = {
    "seed", "data", "model", "optimiser", "lr", "batch", "exchange", "sync", "regulariser",
}  # fmt: skip
_LENGTH = {"train.epochs", "train.samples", "train.steps", "train.budget"}
_FOUND = (
    "data.mean",
    "data.std",
    "data.target_mean",
    "data.target_std",
    "data.classes",
    "data.words",
)
"""What a run finds in its data, and writes down, where it is not given."""


def config_of(run: Path) -> Path | None:
    """The configuration that a run was started with; None where there is none. Local."""
    config = run / "config.toml"
    return config if config.is_file() else None


def trained_with(run: Path, told: str) -> Run | None:
    """The settings behind a checkpoint; None where they are not known. Local.

    Args:
        run: The folder of its run.
        told: The configuration that the checkpoint names, as TOML; "": the run's own counts.
    """
    try:
        if told:
            return validate(parse(told, "the checkpoint"), "the checkpoint", {}, of_a_run=True)
        return load(run / "config.toml").run
    except (FileNotFoundError, ConfigError):
        return None


def as_begun(run: Run, folder: Path) -> Run:
    """The run with the same classes and categories as when it began in this folder. Local.

    hpctrain 0.1.0 took every folder of images for one, and had no key that says so. Up to 0.2.0, a
    text with a decomposed accent was a category of its own in a table, and was sorted as written.
    """
    if run.data.kind not in ("images", "table"):
        return run
    try:
        begun = parse(text_of(folder / "config.toml"), str(folder)).get("data")
    except (FileNotFoundError, ConfigError):
        return run
    if not isinstance(begun, dict):
        return run
    kept: dict[str, Any] = {}
    if run.data.kind == "images":
        if begun.get("every_folder", begun.get("kind") == "images"):
            kept["every_folder"] = True
    else:
        for key in ("words", "classes"):
            if not getattr(run.data, key) and _has_decomposed_text(begun.get(key)):
                kept[key] = begun[key]
    return run.model_copy(update={"data": run.data.model_copy(update=kept)}) if kept else run


def _has_decomposed_text(value: object) -> bool:
    if isinstance(value, dict | list):
        return any(map(_has_decomposed_text, value.values() if isinstance(value, dict) else value))
    return isinstance(value, str) and not is_normalized("NFC", value)


def require_same_settings(run: Path, wanted: Loaded) -> bool:
    """Whether the run in this folder is complete, so that nothing is left to train. Local.

    A run that is given a greater length than it has goes on, with whatever settings.

    Raises:
        UsageError: the run in this folder is complete and was trained otherwise; names the keys.
    """
    status = read_status(run)
    if status is None or status.state != "complete":
        return False
    try:
        trained = load(run / "config.toml")
    except (FileNotFoundError, ConfigError):  # a loop of one's own has none
        return True
    changed = changes(trained.run, wanted.run)
    if _LENGTH.intersection(one.key for one in changed) and not _reached(status, wanted.run.train):
        return False
    refuse_other_settings(run, changed)
    return True


def refuse_other_settings(run: Path, changed: Sequence[Change]) -> None:
    """Return where a run that has its whole length was trained with the wanted settings. Local.

    One of another release is not compared: its defaults may have been others.

    Raises:
        UsageError: it was trained otherwise; names the keys.
    """
    other = [
        f"{one.key} = {one.before}, not {one.after}"
        for one in changed
        if one.key.partition(".")[0] in _SHAPE_THE_MODEL
        and not (one.key.startswith(_FOUND) and one.after == "unset")
    ]
    if other and text_of(run / "config.toml").startswith(signed("")):
        raise UsageError(
            f"{run}: this run has its whole length, and was trained with {'; '.join(other)}. Give "
            "another folder (--out) or name for a new run; with a greater length (train.epochs) "
            "this one goes on"
        )


def _reached(status: Status, length: Train) -> bool:
    """Whether a run has as many steps, samples or epochs as it is asked for."""
    if length.steps is not None:
        return status.step >= length.steps
    if length.samples is not None:
        return status.samples >= length.samples
    if length.budget is not None:
        return False  # the run itself knows what it has used
    return status.epoch >= (length.epochs or 0.0)
