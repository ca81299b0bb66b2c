"""What a script had set up when it called `track`, and what its loop has changed about that."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from torch import Tensor

from hpctrain.custom_loop.resume import ddp_state
from hpctrain.custom_loop.resume.optimizer_state import KeptOptimizer
from hpctrain.custom_loop.resume.script_state import ScriptState
from hpctrain.runs.resume_warnings import ResumeWarnings
from hpctrain.state import Counter

_PROGRESS = frozenset({"last_epoch", "_step_count", "_last_lr", "params", "param_names"})
"""Entries that are no settings, also where a script has restored its objects itself."""
_MOST_SETTINGS, _MOST_SHOWN = 500, 3

Settings = dict[str, dict[str, Any]]
"""By object, its settings by path."""


class ScriptSetup:
    """The fingerprint of optimizers and schedulers as created, and the changes of `requires_grad`.

    Create it before anything is restored. Every method is local.

    Args:
        state: The script's objects.
        warnings: Takes what differs from the run's first job.
    """

    def __init__(self, state: ScriptState, warnings: ResumeWarnings) -> None:
        self._state, self._warnings = state, warnings
        self._settings = _settings(state)
        self._trainable = {name: p.requires_grad for name, p in state.named_parameters().items()}
        self.pruning_suffix = ""
        """What pruning appends to a name, where a library's callback restores the masks."""

    def counters(self) -> dict[str, Counter]:
        """Return what a checkpoint keeps, and warn of parameters that a resume would lack."""
        named = self._state.named_parameters()
        known = {name.removesuffix(self.pruning_suffix) for name in self._trainable}
        if added := [n for n in named if n.removesuffix(self.pruning_suffix) not in known]:
            self._warnings.warn(
                "state",
                f"the loop has added parameters such as {added[0]}. A resume fails unless the "
                "script creates them before it calls track",
            )
        changed = {
            name: parameter.requires_grad
            for name, parameter in named.items()
            if parameter.requires_grad != self._trainable.get(name, True)
        }
        return {
            "setup": json.dumps(self._settings),
            "requires_grad": json.dumps(changed),
            "bucket_orders": self._state.bucket_orders(),
        }

    def resume(self, counters: Mapping[str, Counter]) -> None:
        """Name the settings that differ from the checkpoint's, and prepare DDP. Collective."""
        first: Settings = json.loads(str(counters.get("setup", "{}")))
        for name, now in self._settings.items():
            before = first.get(name, {})
            differences = [
                f"{path} was {value} and is now {now[path]}"
                for path, value in before.items()
                if path in now and str(now[path]) != str(value)
            ]
            if differences:
                more = len(differences) - _MOST_SHOWN
                self._warnings.warn(
                    "changed",
                    f"{name} is set up differently than in the run's first job: "
                    f"{'; '.join(differences[:_MOST_SHOWN])}{f'; and {more} more' * (more > 0)}. "
                    "The checkpoint's settings replace the script's. To train with the new ones, "
                    "set them inside the loop or begin another run",
                )
        self._settings |= first
        unfrozen = self.restore_requires_grad(counters)
        for wrapper in self._state.wrappers:
            ddp_state.reduce_also(wrapper, unfrozen)
        self._state.restore_buckets(str(counters.get("bucket_orders", "[]")))

    def restore_requires_grad(self, counters: Mapping[str, Counter]) -> list[Tensor]:
        """Freeze and unfreeze what the loop had, and return the parameters that are unfrozen."""
        named, unfrozen = self._state.named_parameters(), []
        for name, flag in json.loads(str(counters.get("requires_grad", "{}"))).items():
            if name in named and named[name].requires_grad != flag:
                named[name].requires_grad_(flag)
                unfrozen += [named[name]] * flag
        return unfrozen


def _settings(state: ScriptState) -> Settings:
    found: Settings = {}
    for name, kept in state.kept.items():
        values: Any = None
        if isinstance(kept, KeptOptimizer):
            name = name if name in state.given else name.removesuffix(".0")
            kinds = ", ".join(type(member).__name__ for member in kept.members)
            groups = [_as_created(group) for group in kept.kept.param_groups]
            values = {"class": kinds, "param_groups": groups}
        elif any(hasattr(kept.kept, link) for link in ("optimizer", "optimizers")):
            name, values = f"{name} ({type(kept.kept).__name__})", kept.state_dict()
        if values is not None:
            found[name] = dict(list(_flattened(values, ""))[:_MOST_SETTINGS])
    return found


def _as_created(group: Mapping[str, Any]) -> dict[str, Any]:
    """A scheduler has already changed the learning rate by its first step."""
    return {key: value for key, value in group.items() if key != "lr" or "initial_lr" not in group}


def _flattened(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Yield the numbers and texts in nested containers with their paths."""
    if isinstance(value, Mapping):
        for key, entry in value.items():
            if key not in _PROGRESS:
                yield from _flattened(entry, f"{path}.{key}".removeprefix("."))
    elif isinstance(value, (list, tuple)):
        for index, entry in enumerate(value):
            yield from _flattened(entry, f"{path}[{index}]")
    elif isinstance(value, Tensor) and not value.dim():
        yield path, value.item()
    elif isinstance(value, (bool, int, float, str)):
        yield path, value
