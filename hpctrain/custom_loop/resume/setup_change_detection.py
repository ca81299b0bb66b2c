"""Detect changed hyperparameters on resume, and restore which parameters were frozen."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from hpctrain.custom_loop.resume import ddp_state
from hpctrain.custom_loop.resume.declared_schedule import read_settings
from hpctrain.custom_loop.resume.loop_record import LoopRecord
from hpctrain.custom_loop.resume.optimizer_state import OptimizerCheckpointer
from hpctrain.custom_loop.resume.script_state import ScriptCheckpointState
from hpctrain.runs.resume_warnings import ResumeWarnings

_MAX_SHOWN = 3

Hyperparameters = dict[str, dict[str, Any]]
"""Maps an object's name to its hyperparameters, which are keyed by their dotted path."""


class InitialSettingsSnapshot:
    """Records initial optimizer and scheduler hyperparameters and `requires_grad` flags.

    Create it before anything is restored. Every method is local.

    Args:
        state: The script's tracked objects.
        warnings: Receives the differences from the run's first job.
    """

    def __init__(self, state: ScriptCheckpointState, warnings: ResumeWarnings) -> None:
        self._state = state
        self.warnings = warnings
        self._hyperparameters = _collect_hyperparameters(state)
        self._loaded_optimizers = {
            _display_name(state, name)
            for name, adapter in state.adapters.items()
            if isinstance(adapter, OptimizerCheckpointer)
            and any(getattr(member, "state", None) for member in adapter.optimizers)
        }
        """The optimizers that have state already, which the script's own resume code has loaded."""
        self._trainable = {name: p.requires_grad for name, p in state.named_parameters().items()}
        self.pruning_suffix = ""
        """The suffix that pruning adds to parameter names, if a framework callback restores masks.
        """

    def list_added_parameters(self) -> list[str]:
        """Return the names of the parameters that did not exist when `track` was called."""
        suffix = self.pruning_suffix
        known = {name.removesuffix(suffix) for name in self._trainable}
        return [
            name
            for name in self._state.named_parameters()
            if name.removesuffix(suffix) not in known
        ]

    def checkpoint_entries(self) -> LoopRecord:
        """Return the initial hyperparameters, frozen layers and DDP bucket order for a checkpoint.

        Warns if the training loop has added parameters, which a resume would not find.
        """
        if added := self.list_added_parameters():
            self.warnings.warn(
                "state",
                f"the loop has added parameters such as {added[0]}. A resume fails unless the "
                "script creates them before it calls track",
            )
        flags = {name: p.requires_grad for name, p in self._state.named_parameters().items()}
        changed = {n: flag for n, flag in flags.items() if flag != self._trainable.get(n, True)}
        return {
            "setup": json.dumps(self._hyperparameters),
            "requires_grad": json.dumps(changed),
            "bucket_orders": self._state.ddp_bucket_orders(),
        }

    def warn_of_changes(self, record: LoopRecord) -> None:
        """Warn if the script's hyperparameters differ from the first job's, after the restore."""
        restored = _collect_hyperparameters(self._state)
        stored: Hyperparameters = json.loads(record.get("setup", "{}"))
        for name, now in self._hyperparameters.items():
            before = stored.get(name, {})
            changed = [key for key in before if key in now and str(now[key]) != str(before[key])]
            changed = [
                key for key in changed if not self._is_progress(name, key, before, restored[name])
            ]
            # A changed default usually shows in the groups too.
            in_groups = {_default_key(key) for key in changed if key.startswith("param_groups")}
            changed = [key for key in changed if key not in in_groups]
            differences = [f"{key} was {before[key]} and is now {now[key]}" for key in changed]
            if differences:
                shown = "; ".join(differences[:_MAX_SHOWN])
                if len(differences) > _MAX_SHOWN:
                    shown += f"; and {len(differences) - _MAX_SHOWN} more"
                self.warnings.warn(
                    "changed",
                    f"{name} is set up differently than in the run's first job: {shown}. "
                    "The checkpoint's settings replace the script's. To train with the new ones, "
                    "set them inside the loop or begin another run",
                )
        self._hyperparameters |= stored

    def _is_progress(
        self, name: str, key: str, first: Mapping[str, Any], restored: Mapping[str, Any]
    ) -> bool:
        """Return True if a setting's difference may come from training, not from an edit.

        That happens if the loop changes the value, and the script loads its own checkpoint. A
        scheduler that has taken its new settings needs no warning either.

        Loading leaves an optimizer's `defaults` as they are, so these still show a real change.
        """
        if key.startswith("defaults.") or str(restored.get(key)) == str(first[key]):
            return False
        now = self._hyperparameters[name]
        if not key.startswith("param_groups") or name in self._loaded_optimizers:
            return True
        default = _default_key(key)
        if default in first and now.get(default) != first[default]:
            return True  # the warning names the default instead
        declares_first_value = now.get(default) == first[key]
        return bool(declares_first_value or now[key] == restored.get(key))

    def restore_from_checkpoint(self, record: LoopRecord) -> None:
        """Restore which layers were frozen, and the order of DDP's gradient buckets. Collective."""
        unfrozen = self.restore_requires_grad(record)
        for wrapper in self._state.ddp_wrappers:
            ddp_state.register_unfrozen_parameters(wrapper, unfrozen)
        self._state.restore_ddp_buckets(record.get("bucket_orders", "[]"))

    def restore_requires_grad(self, record: LoopRecord) -> list[Tensor]:
        """Restore the saved `requires_grad` flags, and return the newly unfrozen parameters."""
        named = self._state.named_parameters()
        unfrozen = []
        for name, flag in json.loads(record.get("requires_grad", "{}")).items():
            if name in named and named[name].requires_grad != flag:
                named[name].requires_grad_(flag)
                if flag:
                    unfrozen.append(named[name])
        return unfrozen


def _collect_hyperparameters(state: ScriptCheckpointState) -> Hyperparameters:
    """Return the hyperparameters of the tracked optimizers and learning rate schedulers."""
    by_object: Hyperparameters = {}
    for name, adapter in state.adapters.items():
        values: Any = None
        if isinstance(adapter, OptimizerCheckpointer):
            name = _display_name(state, name)
            kinds = ", ".join(type(member).__name__ for member in adapter.optimizers)
            groups = [_initial_param_group_settings(group) for group in adapter.obj.param_groups]
            values = {"class": kinds, "param_groups": groups}
            values["defaults"] = getattr(adapter.obj, "defaults", {})
        elif any(hasattr(adapter.obj, link) for link in ("optimizer", "optimizers")):
            name = f"{name} ({type(adapter.obj).__name__})"
            values = adapter.state_dict()
        if values is not None:
            by_object[name] = read_settings(values)
    return by_object


def _display_name(state: ScriptCheckpointState, optimizer_name: str) -> str:
    return optimizer_name if optimizer_name in state.objects else optimizer_name.removesuffix(".0")


def _default_key(key: str) -> str:
    """Return the path of a group's setting in `defaults`: "defaults.lr" for a group's "lr"."""
    _, _, setting = key.partition(".")
    return f"defaults.{setting.removeprefix('initial_')}"


def _initial_param_group_settings(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return the hyperparameters of an optimizer's parameter group as the script set them.

    `lr` is left out if a scheduler has already changed it.
    """
    return {key: value for key, value in group.items() if key != "lr" or "initial_lr" not in group}
