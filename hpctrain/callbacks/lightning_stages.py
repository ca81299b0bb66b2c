"""Saves the optimizers and schedulers that a hook installs for a later stage under Lightning.

A resumed job skips the hook of an earlier epoch, so it builds these objects itself. It uses only
classes that the script has imported.
"""

from __future__ import annotations

import inspect
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from hpctrain.callbacks.lightning_checkpoint import lightning
from hpctrain.errors import ConfigError
from hpctrain.params.state_serialization import serialize

_REMEDY = "Let on_train_epoch_start install it in any later epoch in which it is missing"


class LaterStages:
    """Saves and restores what has replaced the results of `configure_optimizers`. All local.

    Args:
        trainer: The trainer, when training starts.
        schedulers: Its schedulers, with those that `StochasticWeightAveraging` has removed.
    """

    def __init__(self, trainer: Any, schedulers: list[Any]) -> None:
        self._trainer = trainer
        self._initial = [*trainer.optimizers, *schedulers]
        self._lost = ""
        """The name of the class that a resume could not build."""
        self._before_hook: list[Any] = []

    def _list_objects(self) -> list[Any]:
        trainer = self._trainer
        return [*trainer.optimizers, *(config.scheduler for config in trainer.lr_scheduler_configs)]

    def _is_new(self, value: Any) -> bool:
        # StochasticWeightAveraging saves its scheduler itself.
        own = (getattr(callback, "_swa_scheduler", None) for callback in self._trainer.callbacks)
        return value not in self._initial and value not in own

    def state_dict(self) -> list[dict[str, Any]]:
        """Describe each optimizer and scheduler in use; nothing if none of them is new."""
        objects = self._list_objects()
        if not any(map(self._is_new, objects)):
            return []
        entries = list(map(self._describe, objects))
        configs = self._trainer.lr_scheduler_configs
        for entry, config in zip(entries[len(self._trainer.optimizers) :], configs, strict=True):
            entry["config"] = {k: value for k, value in vars(config).items() if k != "scheduler"}
        return entries

    def _describe(self, value: Any) -> dict[str, Any]:
        if value in self._initial:
            return {"initial": self._initial.index(value)}
        entry: dict[str, Any] = {"class": _name_class(type(value))}
        try:
            state = {"state": value.state_dict()}
            serialize(state, "")
            entry |= state
            if isinstance(value, Optimizer):
                names = {p: name for name, p in self._trainer.lightning_module.named_parameters()}
                groups = [[names[p] for p in group["params"]] for group in value.param_groups]
                recipe = {"groups": groups, "defaults": value.defaults}
            else:
                # Functions and inner schedulers are missing in the state, and make this fail.
                serialize({k: v for k, v in vars(value).items() if k != "optimizer"}, "")
                recipe = {"optimizer": self._trainer.optimizers.index(value.optimizer)}
            serialize(recipe, "")
        except Exception:  # the checkpoint must be written anyway
            return entry
        return entry | recipe

    def load_state_dict(self, entries: list[dict[str, Any]]) -> None:
        """Install the saved objects, or fill those that the epoch's repeated hook has created."""
        if not entries:
            return
        trainer = self._trainer
        present = dict(enumerate(self._list_objects()))
        optimizers: list[Any] = []
        configs = []
        for index, entry in enumerate(entries):
            try:
                value = self._restore(entry, present.get(index), optimizers)
            except Exception:  # the next hook may still replace it
                self._lost = entry["class"]
                self._before_hook = list(present.values())
                return
            if "config" in entry:
                configs.append(
                    lightning.utilities.types.LRSchedulerConfig(value, **entry["config"])
                )
            else:
                optimizers.append(value)
        trainer.optimizers = optimizers
        trainer.strategy.lr_scheduler_configs = configs

    def _restore(self, entry: dict[str, Any], present: Any, optimizers: list[Any]) -> Any:
        if "initial" in entry:
            return self._initial[entry["initial"]]
        value = present
        if value in self._initial or _name_class(type(value)) != entry["class"]:
            kind = _find_class(entry["class"])
            if "config" in entry:
                value = kind.__new__(kind)  # its constructor would change the learning rate
                value.optimizer = optimizers[entry["optimizer"]]
            else:
                named = dict(self._trainer.lightning_module.named_parameters())
                groups = [{"params": [named[name] for name in names]} for names in entry["groups"]]
                accepted = inspect.signature(kind).parameters.keys() & entry["defaults"].keys()
                value = kind(groups, **{name: entry["defaults"][name] for name in accepted})
        value.load_state_dict(entry["state"])
        return value

    def find_unbuildable(self) -> str:
        """Return a warning about a new object that a resume could not build, or ""."""
        for entry in self.state_dict():
            if entry.keys().isdisjoint({"initial", "groups", "optimizer"}):
                return (
                    f"a hook has installed a {entry['class']}, which a resumed job cannot build. "
                    f"{_REMEDY}, or the resume will be refused"
                )
        return ""

    def refuse_lost_stage(self) -> None:
        """Raise `ConfigError` if the first batch of a resume would train an earlier stage."""
        lost = self._lost
        self._lost = ""
        if lost and self._list_objects() == self._before_hook:
            raise ConfigError(
                f"a hook had installed a {lost} before the checkpoint, and the resumed job cannot "
                f"build it. {_REMEDY}. To train on with the earlier one, pass "
                'ignore_warnings=["optimizer"]'
            )


def _name_class(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _find_class(name: str) -> Any:
    kinds: list[type] = [Optimizer, LRScheduler]
    for kind in kinds:  # the list grows, so this also reaches the subclasses of subclasses
        kinds.extend(kind.__subclasses__())
    return {_name_class(kind): kind for kind in kinds}[name]
