"""Keeps users' rules, exchanges and regularizers working under the method names of past releases.

Every class that defines a method under one of its two names gets the other as an alias. Both names
therefore resolve alike at each level of a class hierarchy, in overrides and in `super()` calls.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from types import SimpleNamespace
from typing import Any, ClassVar, TypeVar

RENAMED = {
    "held": "record_sync_round",
    "meet": "run_sync_round",
    "mends": "recovers_non_finite_params",
    "owed": "committed_state",
    "recall": "restore_round_metrics",
    "remark": "warning_to_log",
    "tally": "metrics_to_log",
}
"""The current name of each renamed method or attribute, by its name in release 0.3.0."""

# These names of release 0.7.0 are common words, so they apply only to the class that had them.
_RENAMED_ROLLBACK = {
    "forget": "drop_residual_snapshot",
    "remember": "take_residual_snapshot",
    "undo": "roll_back_residual",
}
RENAMED_IN_EXCHANGES = {
    **RENAMED,
    **_RENAMED_ROLLBACK,
    "current": "awaited_bucket_index",
    "look_ahead": "shift_parameters",
    "look_back": "restore_shifted_parameters",
    "spread": "all_gather_parameters",
}
RENAMED_IN_SPARSE_COLLECTIVES = {
    **_RENAMED_ROLLBACK,
    "load_pending": "load_unforwarded_sums",
    "pending": "unforwarded_sums",
    "refuse": "revert_step",
    "release": "flush_unforwarded_sums",
}

_ASSIGNED_DURING_TRAINING = ("current", "awaited_bucket_index")
"""The attributes that change during training, so their alias must be a property and not a copy."""

_Method = TypeVar("_Method")


class AcceptsReleasedNames:
    """Base class whose subclasses may define and call renamed methods by either name."""

    _renamed_methods: ClassVar[Mapping[str, str]] = RENAMED

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        _alias_in_hierarchy(cls, cls._renamed_methods)


def alias_renamed_methods(method: _Method, renamed: Mapping[str, str] = RENAMED) -> _Method:
    """Give a rule, exchange or regularizer both its old and new names, and return it.

    This covers a class that only implements a protocol, and attributes that are set on the object.
    """
    _alias_in_hierarchy(type(method), renamed)
    attributes = getattr(method, "__dict__", {})
    for alias, name in _missing_aliases(attributes, renamed).items():
        attributes[alias] = attributes[name]
    for old, new in renamed.items():
        if not hasattr(method, new) and hasattr(method, old):  # only `__getattr__` provides it
            attributes[new] = getattr(method, old)
    return method


def alias_exchange_names(exchange: _Method) -> _Method:
    """Apply `alias_renamed_methods` to an exchange of any base class."""
    cls: Any = type(exchange)
    # "current" is the released name of `awaited_bucket_index`, where -1 means no bucket.
    is_only_on_object = "current" in dir(exchange) and not hasattr(cls, "current")
    if is_only_on_object and cls is not SimpleNamespace:  # a built-in type cannot be changed
        cls.current = -1  # only an attribute of the class gets an alias that follows assignments
    return alias_renamed_methods(exchange, RENAMED_IN_EXCHANGES)


def _alias_in_hierarchy(cls: type, renamed: Mapping[str, str]) -> None:
    for owner in cls.__mro__:
        for alias, name in _missing_aliases(vars(owner), renamed).items():
            value = vars(owner)[name]
            if name in _ASSIGNED_DURING_TRAINING and isinstance(value, int):
                value = _forward_to_attribute(name, default=value)
            setattr(owner, alias, value)


def _forward_to_attribute(name: str, default: int) -> property:
    """Return a property that reads and writes an object's own attribute `name`."""

    def read(instance: object) -> Any:
        # Looking up `name` itself would recurse through a subclass's property that calls `super()`.
        return getattr(instance, "__dict__", {}).get(name, default)

    def write(instance: object, value: int) -> None:
        vars(instance)[name] = value

    return property(read, write)


def _missing_aliases(defined: Container[str], renamed: Mapping[str, str]) -> dict[str, str]:
    """Map each missing name to its defined counterpart, if only one name of a pair is defined."""
    aliases = {}
    for old, new in renamed.items():
        if old in defined and new not in defined:
            aliases[new] = old
        elif new in defined and old not in defined:
            aliases[old] = new
    return aliases
