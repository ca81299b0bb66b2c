"""Identify script state that a stop and resume has lost, and suggest how to checkpoint it."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from hpctrain.verify.state_snapshot import SnapshotEntry, StateSnapshot, relative_difference

_KIND_PRIORITY = ("object", "hook", "generator", "attribute", "variable", "data")
_MAX_SHOWN = 5
_MAX_NAMED = 20
"""A message names this many variables, and gives the values of the first `_MAX_SHOWN`."""


class UnrestoredValue(NamedTuple):
    """A script variable or attribute that a checkpoint did not restore.

    Its value after the resume differs from its value in uninterrupted training.
    """

    path: str
    baseline: SnapshotEntry
    resumed: SnapshotEntry
    is_constant: bool = False
    """True if training never changes the value, so the launches must initialize it differently."""
    is_index: bool = False
    """True for a counter that exists only inside the loop, such as that of `enumerate`."""

    @property
    def name(self) -> str:
        """The expression by which the script would read this value, such as `scheduler.last_epoch`.

        `x.__len__()` is shown as `len(x)`.
        """
        if self.path.endswith(".__len__()"):
            container = self.path.removesuffix(".__len__()")
            return f"len({container})"
        return self.path

    def __str__(self) -> str:
        resumed = self.resumed.value.text
        baseline = self.baseline.value.text
        return f"{self.name} is {resumed} after the resume, and {baseline} without the stop"


def diff_state_snapshots(
    baseline: StateSnapshot, resumed: StateSnapshot, tolerance: float = 0.0
) -> list[UnrestoredValue]:
    """Return the values that differ between two snapshots of the script's state."""
    differences = [
        UnrestoredValue(path, leaf, resumed[path])
        for path, leaf in baseline.items()
        if path in resumed
        and relative_difference(leaf.value, resumed[path].value) > tolerance
        and not path.endswith(".defaults.__len__()")  # an optimizer's load adds a default
    ]
    # A variable may start as None, and hold a container or an object later.
    for path, leaf in resumed.items():
        length = baseline.get(f"{path}.__len__()")
        if leaf.value.exact is None and length is not None:
            # The message then reads "x is None after the resume, and set without the stop".
            shown_as_set = length._replace(value=length.value._replace(text="set"))
            differences.append(UnrestoredValue(path, shown_as_set, leaf))
    return differences


def keep_one_value_per_object(lost: Iterable[UnrestoredValue]) -> list[UnrestoredValue]:
    """Shorten a list of values that a resume did not restore to one per object.

    The values most likely to change training come first.
    """

    def priority(diff: UnrestoredValue) -> tuple[int, bool, bool, bool]:
        leaf = diff.baseline
        # To represent an owner in the report, prefer a scalar if the owner has a `state_dict()`,
        # and an array otherwise.
        if leaf.kind == "object":
            is_secondary = leaf.is_array
        else:
            is_secondary = not leaf.is_array
        is_length = diff.name != diff.path
        return _KIND_PRIORITY.index(leaf.kind), diff.is_index, is_length, is_secondary

    by_owner: dict[str, UnrestoredValue] = {}
    for diff in sorted(lost, key=priority):
        is_listed_separately = diff.baseline.kind in ("attribute", "data") and "[" not in diff.path
        by_owner.setdefault(diff.path if is_listed_separately else diff.baseline.owner, diff)
    return [*by_owner.values()]


def format_unrestored_values(lost: list[UnrestoredValue]) -> str:
    """Describe the first few variables that a resume did not restore, for a message.

    Each is shown with its value after the resume and its value in uninterrupted training.
    """
    rest = ", ".join(diff.name for diff in lost[_MAX_SHOWN:_MAX_NAMED])
    return "; ".join(map(str, lost[:_MAX_SHOWN])) + (f"; {rest} differ too" if rest else "")


def suggest_checkpoint_fixes(lost: list[UnrestoredValue]) -> str:
    """Return advice on how to checkpoint the first few variables that a resume has lost."""
    names: dict[str, list[str]] = {}
    for diff in lost[:_MAX_SHOWN]:
        name = diff.baseline.owner if diff.baseline.kind == "variable" else diff.name
        names.setdefault(_checkpoint_advice_template(diff), []).append(name)
    return "; ".join(text.replace("{names}", ", ".join(group)) for text, group in names.items())


def _checkpoint_advice_template(lost: UnrestoredValue) -> str:
    """Return advice on how to checkpoint one variable that a resume did not restore.

    In the text, `{names}` stands for the variables that it applies to.
    """
    owner = lost.baseline.owner
    kind = lost.baseline.kind
    identifiers = re.findall(r"[A-Za-z_]\w*", owner)
    keyword = identifiers[-1] if identifiers else "state"
    if lost.is_constant:
        return "create {names} from a fixed seed and in a fixed order: every launch recreates it"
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
    if lost.baseline.is_tracked:
        return (
            f"{owner} is given to track: let its load_state_dict() restore all of its state, and "
            "do not replace or reset it after track"
        )
    if kind == "object":
        return f"add {keyword}={owner} to track(...), and create {owner} before that call"
    if kind == "generator":
        return f"add {keyword}={owner} to track(...), which saves a random generator"
    access_path = lost.path.removeprefix(owner)
    if access_path.startswith("['"):
        return f"add {keyword}={owner} to track(...), which saves a dictionary"
    if access_path.startswith(".") and access_path != ".__len__()":
        methods = "a state_dict() and a load_state_dict()"
        return f"give the class of {owner} {methods}, and add {keyword}={owner} to track(...)"
    if lost.is_index:
        return "if {names} counts an epoch's batches: enumerate(loader, loader.first_batch)"
    call = "track(..., state=state)"
    return f"keep {{names}} in a dictionary that the loop reads and writes, and add it: {call}"
