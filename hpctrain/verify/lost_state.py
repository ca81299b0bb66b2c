"""Identify script state that a stop and resume has lost, and suggest how to checkpoint it."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from hpctrain.verify.state_snapshot import Leaf, Snapshot, distance

_ORDER = ("object", "hook", "generator", "attribute", "variable", "data")
_SHOWN = 5


class Lost(NamedTuple):
    """A script variable or attribute whose value after a resume differs from the baseline's."""

    path: str
    straight: Leaf
    resumed: Leaf
    is_constant: bool = False
    """True if training does not change the value, so that each launch creates it differently."""
    is_index: bool = False
    """True for a counter that exists only inside the loop, such as that of `enumerate`."""

    @property
    def name(self) -> str:
        """The value's path as the script would write it, with `len(x)` for `x.__len__()`."""
        return f"len({self.path[:-10]})" if self.path.endswith(".__len__()") else self.path

    def __str__(self) -> str:
        return (
            f"{self.name} is {self.resumed.value.text} after the resume, and "
            f"{self.straight.value.text} without the stop"
        )


def differing(baseline: Snapshot, resumed: Snapshot, tolerance: float = 0.0) -> list[Lost]:
    """Return the values that differ between two snapshots of the script's state. Local."""
    return [
        Lost(path, leaf, resumed[path])
        for path, leaf in baseline.items()
        if path in resumed
        and distance(leaf.value, resumed[path].value) > tolerance
        and not path.endswith(".defaults.__len__()")  # an optimizer's load adds a default
    ] + [  # a variable that starts as None, and holds a container or an object later
        Lost(path, inner._replace(value=inner.value._replace(text="set")), leaf)
        for path, leaf in resumed.items()
        if leaf.value.exact is None and (inner := baseline.get(f"{path}.__len__()"))
    ]


def one_per_owner(lost: Iterable[Lost]) -> list[Lost]:
    """Keep one lost value per owning object, with the likeliest causes first. Local."""

    def priority(diff: Lost) -> tuple[int, bool, bool, bool]:
        leaf = diff.straight
        is_secondary = leaf.is_array == (leaf.kind == "object")
        return _ORDER.index(leaf.kind), diff.is_index, diff.name != diff.path, is_secondary

    by_owner: dict[str, Lost] = {}
    for diff in sorted(lost, key=priority):
        is_single = diff.straight.kind in ("attribute", "data") and "[" not in diff.path
        by_owner.setdefault(diff.path if is_single else diff.straight.owner, diff)
    return [*by_owner.values()]


def listed(lost: list[Lost]) -> str:
    """Describe the first few lost values, with the resumed and the baseline value. Local."""
    rest = ", ".join(diff.name for diff in lost[_SHOWN : 4 * _SHOWN])
    return "; ".join(map(str, lost[:_SHOWN])) + (f"; {rest} differ too" if rest else "")


def remedies(lost: list[Lost]) -> str:
    """Return advice on how to checkpoint the first few lost values. Local."""
    names: dict[str, list[str]] = {}
    for diff in lost[:_SHOWN]:
        name = diff.straight.owner if diff.straight.kind == "variable" else diff.name
        names.setdefault(_remedy(diff), []).append(name)
    return "; ".join(text.replace("{names}", ", ".join(group)) for text, group in names.items())


def _remedy(lost: Lost) -> str:
    """Return the advice for one lost value, with `{names}` standing for the variables."""
    owner, kind = lost.straight.owner, lost.straight.kind
    keyword = (re.findall(r"[A-Za-z_]\w*", owner) or ["state"])[-1]
    if lost.is_constant:
        return (
            "create {names} from a fixed seed and in a fixed order, since every start does so anew"
        )
    if kind == "hook":
        return f"give track the state of the communication hook of {owner}: track(..., hook=state)"
    if kind == "data":
        return (
            "derive {names} from the epoch, as set_epoch(epoch) does, or give its class "
            "state_dict() and load_state_dict() and pass the object to track"
        )
    if kind == "attribute":
        return (
            f"make {{names}} part of {owner}.state_dict() (in a module: a persistent buffer, or "
            "get_extra_state), or set it at the start of every epoch"
        )
    if lost.straight.given:
        return (
            f"{owner} is given to track: let its load_state_dict() restore all of its state, and "
            "do not replace or reset it after track"
        )
    if kind == "object":
        return f"add {keyword}={owner} to track(...), and create {owner} before that call"
    if kind == "generator":
        return f"add {keyword}={owner} to track(...), which saves a random generator"
    inside = lost.path.removeprefix(owner)
    if inside.startswith("['"):
        return f"add {keyword}={owner} to track(...), which saves a dictionary"
    if inside.startswith(".") and inside != ".__len__()":
        return (
            f"give the class of {owner} a state_dict() and a load_state_dict(), and add "
            f"{keyword}={owner} to track(...)"
        )
    if lost.is_index:
        return "if {names} counts an epoch's batches: enumerate(loader, loader.first_batch)"
    return (
        "keep {names} in a dictionary that the loop reads and writes, and add it: "
        "track(..., state=state)"
    )
