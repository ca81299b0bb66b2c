"""Keeps users' rules, exchanges and regularizers working under the method names of release 0.3.0.

Every class that defines a method under one of its two names gets the other as an alias. Both names
therefore resolve alike at each level of a class hierarchy, in overrides and in `super()` calls.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

RENAMED = {
    "held": "record_sync_round",
    "meet": "run_sync_round",
    "mends": "recovers_non_finite_params",
    "owed": "committed_state",
    "recall": "restore_round_metrics",
    "remark": "warning_to_log",
    "tally": "metrics_to_log",
}
"""The current name of each renamed method or attribute, by its released name."""

_Method = TypeVar("_Method")


class AcceptsReleasedNames:
    """Base class whose subclasses may define and call the methods of `RENAMED` by either name."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        _alias_in_hierarchy(cls)


def alias_renamed_methods(method: _Method) -> _Method:
    """Give both names to what a configuration's `build` has returned, and return it. Local.

    This covers a class that only implements a protocol, and attributes that are set on the object.
    """
    _alias_in_hierarchy(type(method))
    attributes = getattr(method, "__dict__", {})
    attributes.update(_missing_aliases(attributes))
    return method


def _alias_in_hierarchy(cls: type) -> None:
    for owner in cls.__mro__:
        for name, value in _missing_aliases(vars(owner)).items():
            setattr(owner, name, value)


def _missing_aliases(namespace: Mapping[str, Any]) -> dict[str, Any]:
    """Return what `namespace` defines under only one of its two names, by the other name."""
    return {
        alias: namespace[name]
        for old, new in RENAMED.items()
        for name, alias in ((old, new), (new, old))
        if name in namespace and alias not in namespace
    }
