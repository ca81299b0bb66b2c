"""Compare two run configurations, and list the settings that affect training and differ."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from hpctrain.config.aliases import printed_spelling
from hpctrain.config.run_config import Run
from hpctrain.config.secrets import redact_config
from hpctrain.config.toml_write import format_toml_value
from hpctrain.migrations.stored_config import is_saved_default
from hpctrain.redaction import MASK

_NON_TRAINING_SECTIONS = {"name", "checkpoint", "record", "watchdog"}
"""Sections and keys on which no training step depends."""
_PLACEMENT_KEYS = {
    "data.root", "data.stage", "data.workers", "data.prefetch", "data.every_folder",
    "data.codes_as_numbers", "data.split_in_memory", "data.changed_after_step",
    "exchange.dense_backend", "exchange.gpu_kernel",
    "train.device", "train.share_gpus", "train.threads", "train.chosen_precision",
}  # fmt: skip
"""Keys that only choose where data and computation are placed, and how they are moved."""


@dataclass(frozen=True)
class ConfigChange:
    """A configuration key with its old and new value; "unset" if one side lacks the key."""

    key: str
    before: str
    after: str

    def __str__(self) -> str:
        return f"{printed_spelling(self.key)} {self.before} -> {self.after}"


def diff_configs(before: Run, after: Run) -> list[ConfigChange]:
    """Return the training-relevant settings that differ between two configurations.

    They come in the order of the sections. Both sides have their defaults filled in, so spelling
    out a default is no change. If a section changed its `kind`, the keys that only one of the kinds
    has are left out.
    """
    old = {key: format_toml_value(value) for key, value in flatten_config(before).items()}
    new = {key: format_toml_value(value) for key, value in flatten_config(after).items()}
    differences = []
    for key in dict.fromkeys([*old, *new]):
        if {old.get(key), new.get(key)} == {None, format_toml_value(MASK)}:
            continue  # the secret has moved to or from the environment
        if key not in new and is_saved_default(key, old[key]):
            continue
        section, _, name = key.rpartition(".")
        kind = f"{section}.kind"
        kind_changed = name != "kind" and old.get(kind) != new.get(kind)
        ignored = key in _PLACEMENT_KEYS or not key_affects_training(key)
        is_kind_specific = kind_changed and not (key in old and key in new)
        if old.get(key) != new.get(key) and not ignored and not is_kind_specific:
            differences.append(ConfigChange(key, old.get(key, "unset"), new.get(key, "unset")))
    return differences


def key_affects_training(key: str) -> bool:
    """Return True if a config key can influence training.

    Keys for the run's name, logging, checkpoints and the hang watchdog cannot.
    """
    return key.partition(".")[0] not in _NON_TRAINING_SECTIONS


def flatten_config(run: Run) -> dict[str, Any]:
    """Return every setting by its dotted key, defaults included. Pure.

    The sections of a list are numbered from 0: `sync.0.period`. Secrets are masked, so a renewed
    one is no change.
    """
    return dict(iter_dotted_items(redact_config(run.model_dump(exclude_none=True))))


def iter_dotted_items(tree: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (dotted key, value) for each setting in nested sections. Pure."""
    for key, value in tree.items():
        if isinstance(value, list) and value and isinstance(value[0], dict):
            value = {str(index): section for index, section in enumerate(value)}
        if isinstance(value, dict):
            yield from iter_dotted_items(value, f"{prefix}{key}.")
        elif value != []:
            yield f"{prefix}{key}", value
