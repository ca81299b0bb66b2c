"""Detect changed hyperparameters on resume, and restore which parameters were frozen."""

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
"""State entries that are not hyperparameters, even if the script restored its objects itself."""
_MOST_SETTINGS, _MOST_SHOWN = 500, 3

Settings = dict[str, dict[str, Any]]
"""Maps an object's name to its hyperparameters, which are keyed by their dotted path."""


class ScriptSetup:
    """Records initial optimizer and scheduler hyperparameters and `requires_grad` flags.

    Create it before anything is restored. Every method is local.

    Args:
        state: The script's tracked objects.
        warnings: Receives the differences from the run's first job.
    """

    def __init__(self, state: ScriptState, warnings: ResumeWarnings) -> None:
        self._state, self._warnings = state, warnings
        self._settings = _settings(state)
        self._trainable = {name: p.requires_grad for name, p in state.named_parameters().items()}
        self.pruning_suffix = ""
        """The suffix that pruning adds to parameter names, if a framework callback restores masks.
        """

    def counters(self) -> dict[str, Counter]:
        """Return the setup as checkpoint entries, and warn of parameters added by the loop."""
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
        """Warn of changed hyperparameters; restore frozen layers and DDP buckets. Collective."""
        stored: Settings = json.loads(str(counters.get("setup", "{}")))
        for name, now in self._settings.items():
            before = stored.get(name, {})
            differences = [
                f"{path} was {value} and is now {now[path]}"
                for path, value in before.items()
                if path in now and str(now[path]) != str(value)
            ]
            if differences:
                rest = len(differences) - _MOST_SHOWN
                self._warnings.warn(
                    "changed",
                    f"{name} is set up differently than in the run's first job: "
                    f"{'; '.join(differences[:_MOST_SHOWN])}{f'; and {rest} more' * (rest > 0)}. "
                    "The checkpoint's settings replace the script's. To train with the new ones, "
                    "set them inside the loop or begin another run",
                )
        self._settings |= stored
        unfrozen = self.restore_requires_grad(counters)
        for wrapper in self._state.wrappers:
            ddp_state.reduce_also(wrapper, unfrozen)
        self._state.restore_buckets(str(counters.get("bucket_orders", "[]")))

    def restore_requires_grad(self, counters: Mapping[str, Counter]) -> list[Tensor]:
        """Restore the saved `requires_grad` flags, and return the newly unfrozen parameters."""
        named, unfrozen = self._state.named_parameters(), []
        for name, flag in json.loads(str(counters.get("requires_grad", "{}"))).items():
            if name in named and named[name].requires_grad != flag:
                named[name].requires_grad_(flag)
                unfrozen += [named[name]] * flag
        return unfrozen


def _settings(state: ScriptState) -> Settings:
    """Return the hyperparameters of the tracked optimizers and learning rate schedulers."""
    by_object: Settings = {}
    for name, adapter in state.kept.items():
        values: Any = None
        if isinstance(adapter, KeptOptimizer):
            name = name if name in state.given else name.removesuffix(".0")
            kinds = ", ".join(type(member).__name__ for member in adapter.members)
            groups = [_as_created(group) for group in adapter.kept.param_groups]
            values = {"class": kinds, "param_groups": groups}
        elif any(hasattr(adapter.kept, link) for link in ("optimizer", "optimizers")):
            name, values = f"{name} ({type(adapter.kept).__name__})", adapter.state_dict()
        if values is not None:
            by_object[name] = dict(list(_flattened(values, ""))[:_MOST_SETTINGS])
    return by_object


def _as_created(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return a parameter group without `lr` if a scheduler has already changed that."""
    return {key: value for key, value in group.items() if key != "lr" or "initial_lr" not in group}


def _flattened(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Yield (path, value) for each number and string in nested containers."""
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
