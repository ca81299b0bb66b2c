"""In which settings two configurations of a run differ."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from hpctrain.config.run_config import Run
from hpctrain.config.toml_write import toml_value

_OF_NO_STEP = {"name", "checkpoint", "record", "watchdog"}
"""Tables and keys that no step of the training depends on."""
_PLACES = {
    "data.root", "data.stage", "data.workers", "data.prefetch", "data.every_folder",
    "exchange.dense_backend",
    "train.device", "train.share_gpus", "train.threads",
}  # fmt: skip
"""Where things are, and how they are carried."""


@dataclass(frozen=True)
class Change:
    """A setting that is another one now; "unset" where one side lacks it."""

    key: str
    before: str
    after: str

    def __str__(self) -> str:
        return f"{self.key} {self.before} -> {self.after}"


def changes(before: Run, after: Run) -> list[Change]:
    """What training depends on and is not the same, in the order of the tables. Local.

    Both have their defaults filled in, so a key that is merely written out is no change. Of a table
    that changed its `kind` the keys that only one of the kinds has are left out.
    """
    was, now = (
        {key: toml_value(value) for key, value in settings(run).items()} for run in (before, after)
    )
    found = []
    for key in dict.fromkeys([*was, *now]):
        table, _, name = key.rpartition(".")
        kind = f"{table}.kind"
        others = name != "kind" and was.get(kind) != now.get(kind)
        unseen = key in _PLACES or not of_a_step(key)
        if was.get(key) == now.get(key) or unseen or (others and not (key in was and key in now)):
            continue
        found.append(Change(key, was.get(key, "unset"), now.get(key, "unset")))
    return found


def of_a_step(key: str) -> bool:
    """Whether a step can depend on a setting; not so on names, records and checkpoints. Local."""
    return key.partition(".")[0] not in _OF_NO_STEP


def settings(run: Run) -> dict[str, Any]:
    """Every setting by its dotted key, defaults included. Local, pure.

    The tables of a list are numbered from 0: `sync.0.period`.
    """
    return dict(leaves(run.model_dump(exclude_none=True)))


def leaves(tree: Mapping[str, Any], above: str = "") -> Iterator[tuple[str, Any]]:
    """Dotted keys and values of nested tables, as `settings` has them. Local, pure."""
    for key, value in tree.items():
        if isinstance(value, list) and value and isinstance(value[0], dict):
            value = {str(number): table for number, table in enumerate(value)}
        if isinstance(value, dict):
            yield from leaves(value, f"{above}{key}.")
        elif value != []:
            yield f"{above}{key}", value
