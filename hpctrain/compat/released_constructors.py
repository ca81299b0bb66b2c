"""Lets `DataSets` and `SchedulerBashSnippets` (once `Parts`) accept their earlier signatures."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields, make_dataclass
from typing import Any, TypeVar

_Class = TypeVar("_Class", bound=type[Any])

RENAMED_FIELDS_OF_DATA_SETS = {"doubt": "class_error", "question": "hint"}
"""The current name of each field, by its name up to 0.7.0."""
# Each entry lists the fields that were inserted after some release, newest release first. Removing
# them from the current fields gives that release's order of positional arguments.
_FIELDS_INSERTED_INTO_DATA_SETS = (
    (),
    ("matched_by_value", "warnings"),  # since 0.4.0
    ("matched_by_value", "warnings", "input_columns"),  # since 0.2.0 and 0.3.0
    ("processes",),  # since 0.1.0, whose last field was `found`
)
_FIELDS_OF_PARTS = (
    # 0.3.0 and 0.4.0
    "submit_command directives array_index_var editable_settings signal_traps identify_attempt "
    "job_id node_count threads launch walltime queue_command detect_time_limit restart_in_place "
    "stop_file_condition requeue chain",
    # 0.2.0
    "submit directives index numbers start begin job_id nodes threads launch walltime look "
    "at_limit again unless_asked requeue chain",
    # The two commits of 0.1.0
    "submit directives index numbers start begin job_id threads launch walltime look at_limit "
    "again unless_asked requeue chain",
    "submit directives index numbers start begin threads launch walltime unless_asked requeue "
    "chain",
)


def accept_released_field_orders(cls: _Class) -> _Class:
    """Let `DataSets` take the order and the names that its fields had in any release.

    The order is inferred from the argument types: at the first position where two orders differ,
    only one of them expects a string or a dictionary.
    """
    init = cls.__init__
    annotations = {field.name: str(field.type) for field in fields(cls)}

    def fits(name: str, value: object) -> bool:
        if isinstance(value, str) or annotations[name] == "str":
            return isinstance(value, str) and annotations[name] == "str"
        # A dictionary at the position of `processes` is the argument `found` of release 0.1.0.
        return not (name == "processes" and isinstance(value, Mapping))

    @functools.wraps(init)
    def init_by_name(self: object, *args: Any, **kwargs: Any) -> None:
        # If both names are given, the old name wins, because `dataclasses.replace` also passes the
        # field's unchanged value under the new name.
        for old, new in RENAMED_FIELDS_OF_DATA_SETS.items():
            if old in kwargs:
                kwargs[new] = kwargs.pop(old)
        for inserted in _FIELDS_INSERTED_INTO_DATA_SETS:
            order = [name for name in annotations if name not in inserted]
            named = dict(zip(order, args, strict=False))
            is_bound = len(named) == len(args) and not named.keys() & kwargs.keys()
            # The first five fields have never moved, so their types do not matter.
            if is_bound and all(fits(name, named[name]) for name in order[5 : len(args)]):
                init(self, **named, **kwargs)
                return
        raise TypeError(
            f"DataSets got {len(args)} positional arguments, which do not match its fields. Name "
            'those after the third, as in DataSets(train, test, spec, columns="...")'
        )

    cls.__init__ = init_by_name
    for old, new in RENAMED_FIELDS_OF_DATA_SETS.items():
        setattr(cls, old, _alias_of_field(new))
    return cls


def _alias_of_field(name: str) -> property:
    return property(
        fget=lambda self: getattr(self, name),
        fset=lambda self, value: setattr(self, name, value),
    )


def accept_released_parts(cls: _Class) -> _Class:
    """Let a call of `Parts` with an earlier release's fields return a dataclass of those fields."""

    @functools.wraps(cls.__init__)  # so that `inspect.signature` shows today's fields
    def new(called: type, *args: Any, **kwargs: Any) -> object:
        # `copy` and `pickle` give no arguments, and a subclass may have its own.
        may_be_released_call = called is cls and bool(args or kwargs)
        if not may_be_released_call or _takes_parts(cls, args, kwargs):
            return object.__new__(called)
        for released in map(_make_released_parts, _FIELDS_OF_PARTS):
            if _takes_parts(released, args, kwargs):
                return released(*args, **kwargs)
        raise TypeError(
            f"{cls.__name__} got {len(args)} positional arguments and the keywords {[*kwargs]}, "
            f"which do not match its fields. Name each argument of {inspect.signature(cls)}"
        )

    cls.__new__ = staticmethod(new)  # type: ignore[assignment]
    return cls


@functools.cache
def _make_released_parts(names: str) -> type:
    optional = ("find_preemptible", Sequence[str], ())
    return make_dataclass("Parts", [*names.split(), optional], frozen=True)


def _takes_parts(cls: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    try:
        named = inspect.signature(cls).bind(*args, **kwargs).arguments
    except TypeError:
        return False
    # Twelve positional arguments fit both 0.1.0 and 0.5.0. The position of the string `threads`
    # distinguishes the two.
    if len(args) == 12 and not kwargs:
        return isinstance(named["threads"], str)
    return True
