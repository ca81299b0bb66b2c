"""Saves the variables that a script's loops change, and restores them where a resume needs them.

Each outermost loop marks the script's variables when it begins, and only what differs from these
marks is saved. Whatever a resumed job's set-up assigns therefore keeps its new value. A loop that
is skipped gets the changes that it had at its end, and the code between the loops runs again.

The interrupted loop gets its changes twice: when it begins, with the scalars as they were at the
start of the epoch, so that the epoch's first lines compute what they did before; and again at its
first batch, so that those lines take effect only once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import PurePath
from types import FrameType
from typing import Any, TypedDict

import torch
from torch import nn

from hpctrain import torch_compat
from hpctrain.custom_loop.core.guard import never_raises
from hpctrain.custom_loop.resume.untracked_objects import TrackedState, UntrackedObjects
from hpctrain.custom_loop.variables.changes import ChangeFinder, Changes, Path
from hpctrain.custom_loop.variables.marks import (
    MAX_MEMBERS,
    Mark,
    Marker,
    classify,
    is_scalar,
    list_members,
    refer_to,
)
from hpctrain.custom_loop.variables.restoring import MISSING, NotRebuiltError, Restorer
from hpctrain.custom_loop.variables.roles import Roles
from hpctrain.custom_loop.variables.scopes import Scope, find_scopes
from hpctrain.data.generators import is_rng
from hpctrain.params.dtensor import reshard_fsdp2_parameters
from hpctrain.params.state_serialization import deserialize, serialize
from hpctrain.state import CONTENT, Placed, State

VARIABLES = "script.variables"
"""The name of the component, which is optional in a checkpoint."""
_MAX_COMPLETE_LOOPS = 4
_MAX_SMALL_BYTES = 4096
"""Of older loops, only the small values are kept, because a script may run thousands of loops."""
_LATER = ("later",)
"""Stands for a large value of an old loop, which gets that of a later loop."""

_NUMBERS = (type(None), bool, int, float)


class _Interruption(TypedDict):
    """The loop that was running at a checkpoint. The field names are keys in checkpoints."""

    name: str
    changes: Changes
    epoch_start: dict[Path, Any]
    """The numbers among them before the epoch's first lines."""
    settled: list[Path]
    """The variables among them that have not been assigned since the epoch's first batch."""
    outer_scopes: list[str]
    """The scopes with changes that were running when the loop began."""
    at_loader: bool
    """True if a loader was about to yield a batch."""


@dataclass
class _Loop:
    """An outermost loop over `epochs` or `steps`, or all passes over loaders between two such."""

    name: str
    is_plain: bool
    marks: dict[str, dict[str, Mark]]
    offsets: dict[str, int]
    """The instruction at which each scope has begun the loop."""
    modules: dict[str, FrameType]
    """The frames of the modules, whose variables outlive them for a checkpoint at the exit."""
    has_trained: bool = False
    """True once this job has reached a batch or a step."""
    epoch_start: dict[Path, Any] = field(default_factory=dict)
    at_first_batch: dict[Path, Mark] = field(default_factory=dict)


class ScriptVariables:
    """Checkpoints the variables of the script's running functions. Every method is local.

    A value that cannot be saved or restored is reported, and never ends the job.

    Args:
        state: The objects that the script tracks.
        found: The further objects that checkpoints hold.
        warn: Takes the category and the text of a warning.
    """

    def __init__(
        self, state: TrackedState, found: UntrackedObjects, warn: Callable[[str, str], None]
    ) -> None:
        self._state = state
        self._found = found
        self._warn = warn
        self._roles = Roles()
        self._is_closed = False
        self._loop: _Loop | None = None
        self._finished: dict[str, Changes] = {}
        """The changes of each loop that has ended, by the loop's name."""
        self._interruption: _Interruption | None = None
        """That of the restored checkpoint, until the script has reached its place again."""
        self.has_other_ranks = False
        """True if another number of ranks has written the restored checkpoint."""
        self.awaits_batch = False
        """True if `on_batch` must be called before the next batch or step."""
        self.is_at_loader = False
        """True while a loader is about to yield a batch."""

    @property
    def is_resuming(self) -> bool:
        """True until the script has reached the place of the restored checkpoint."""
        return self._interruption is not None

    def begin_loop(self, number: int) -> None:
        """Note that an outermost loop over `epochs` or `steps` begins."""
        if (loop := self._begin(str(number), is_plain=False)) is None:
            return
        if saved := self._find_interruption(loop):
            self._restore(loop, saved["changes"], saved["epoch_start"])
            for name in sorted(saved["outer_scopes"] - loop.marks.keys()):
                self._warn(
                    "changed", f"the loop no longer runs in {name}, whose variables are lost"
                )
        else:
            self._restore(loop, self._look_up_finished(loop.name))

    @never_raises
    def begin_epoch(self) -> None:
        """Note that an iteration begins, inside of which a checkpoint may be written."""
        if (loop := self._loop) is not None:
            self.awaits_batch = True
            scopes = self._find_scopes(loop).items()
            numbers = (_list_numbers(scope.values, (name,)) for name, scope in scopes)
            loop.epoch_start = {path: number for each in numbers for path, number in each}

    def end_loop(self, *, has_run: bool) -> None:
        """Note that the outermost loop has ended, or that the script has left it."""
        if (loop := self._loop) is None:
            return
        if saved := self._find_interruption(loop):  # the loop has been shortened
            self._restore(loop, saved["changes"])
            self._interruption = None
        if has_run or saved:
            self._finish(loop)
        self._loop = None

    def begin_pass(self, next_loop: int, *, follows_peek: bool) -> None:
        """Note that the script reads a tracked loader, outside of `epochs` and `steps`."""
        if self._loop is None or follows_peek:  # the set-up may have gone on after a peek
            self._begin(f"before {next_loop}", is_plain=True)
        self.awaits_batch = self._loop is not None

    def end_pass(self) -> None:
        """Note the end of such a pass, or of the last one that a resume skips."""
        loop = self._loop
        if loop is None or not loop.is_plain:
            return
        if loop.has_trained:
            self._finish(loop)
        elif loop.name in self._finished:
            self._restore(loop, self._undo_replay(loop, self._look_up_finished(loop.name)))

    def on_batch(self) -> None:
        """Restore the interrupted loop at its first batch, and look at each epoch's first one."""
        self.awaits_batch = False
        if (loop := self._loop) is None:
            return
        is_first = not loop.has_trained
        loop.has_trained = True
        unsettled: set[Path] = set()
        saved = self._find_interruption(loop)
        if saved and (is_first or self.is_at_loader):
            self._restore(loop, self._undo_replay(loop, self._drop_computed(loop, saved)))
            unsettled = saved["changes"].keys() - saved["settled"]
            # A step may have counted something before it asked its loader for the batch.
            self.awaits_batch = saved["at_loader"] and not self.is_at_loader
        # A batch that is fetched before the interrupted loop does not end the resume.
        if not self.awaits_batch and (saved or not loop.is_plain):
            self._interruption = None
        loop.at_first_batch = {
            (scope_name, name): refer_to(value, "scalar" if is_scalar(value) else "")
            for scope_name, scope in self._find_scopes(loop).items()
            for name, value in scope.values.items()
            if (scope_name, name) not in unsettled
        }

    def close(self) -> None:
        """Release the script's values, and watch no further loop."""
        self._is_closed = True
        self._loop = self._interruption = None
        self._finished = {}

    def state(self) -> State:
        """Return the changes of the finished loops, and those of the running one so far."""
        running = self._interruption
        loop = self._loop
        if loop is not None and loop.has_trained and running is None:
            running = self._describe_interruption(loop)
        if not running and not self._finished:
            return State()
        text, tensors = serialize({"finished": self._finished, "running": running}, "variables")
        # The text is a tensor, because all ranks read and compare a checkpoint's counters.
        named = {CONTENT: torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)}
        named |= {str(index): tensor for index, tensor in enumerate(tensors)}
        return State({name: Placed(tensor) for name, tensor in named.items()})

    def load_state(self, state: State) -> None:
        """Take the result of `state` from a checkpoint; it is empty if that has none."""
        if CONTENT in state.tensors:
            text = state.tensors[CONTENT].tensor.numpy().tobytes().decode()
            tensors = [state.tensors[str(index)].tensor for index in range(len(state.tensors) - 1)]
            saved = deserialize(text, tensors)
            self._finished = saved["finished"]
            self._interruption = saved["running"]

    @property
    def _is_resized(self) -> bool:
        return self.has_other_ranks or self._state.rescaler.is_resized

    def _find_interruption(self, loop: _Loop) -> _Interruption | None:
        saved = self._interruption
        return saved if saved and saved["name"] == loop.name else None

    def _find_scopes(self, loop: _Loop) -> dict[str, Scope]:
        """Return the scopes, without the iterators that only pass batches on to the loop."""
        scopes = {name: Scope(frame, is_global=True) for name, frame in loop.modules.items()}
        scopes |= {n: s for n, s in find_scopes().items() if n in loop.marks or not s.is_iterator}
        for name in scopes.keys() & loop.offsets.keys():
            scopes[name].offsets.append(loop.offsets[name])
        return scopes

    def _begin(self, name: str, *, is_plain: bool) -> _Loop | None:
        if self._is_closed:
            return None
        marker = Marker(self._list_tracked())
        scopes = {n: s for n, s in find_scopes().items() if not (is_plain and s.is_iterator)}
        marks = {
            scope_name: {name: marker.mark_variable(value) for name, value in scope.values.items()}
            for scope_name, scope in scopes.items()
        }
        offsets = {scope_name: scope.frame.f_lasti for scope_name, scope in scopes.items()}
        modules = {n: s.frame for n, s in scopes.items() if s.frame.f_code.co_name == "<module>"}
        self._loop = _Loop(name, is_plain, marks, offsets, modules)
        self.awaits_batch = True
        return self._loop

    def _list_tracked(self) -> set[int]:
        """Return the ids of what checkpoints hold anyway, unlike the attributes of modules."""
        state = self._state
        objects = [*state.modules.values(), *state.optimizers, *state.objects.values()]
        objects += [found.obj for found in self._found.held]
        ids = self._found.list_tracked_objects() | set(map(id, objects))
        for value in objects:
            ids.update(map(id, getattr(value, "param_groups", ())))
            if isinstance(value, nn.Module):
                reshard_fsdp2_parameters(value)
                ids.update(map(id, value.parameters()))
                for part in value.modules():
                    ids.discard(id(part))
                    buffers = torch_compat.buffer_dict(part).items()
                    transient = torch_compat.non_persistent_buffers(part)
                    ids.update(id(buffer) for name, buffer in buffers if name not in transient)
        for loader in state.loaders.values():  # a resume replays what a loader draws
            parts = list(vars(loader.data_loader).values())
            parts += [member for part in parts for member in getattr(part, "__dict__", {}).values()]
            ids.update(id(part) for part in parts if is_rng(part))
        return ids

    def _find_changes(self, loop: _Loop, *, copies: bool = False) -> Changes:
        scopes = self._find_scopes(loop)
        weights = self._state.named_parameters()
        finder = ChangeFinder(scopes, self._list_tracked(), weights, self._roles, copies=copies)
        changes = finder.find(loop.marks)
        for name, error in finder.errors.items():
            self._warn("state", f"the variable {name} could not be saved: {error}")
        return changes

    def _describe_interruption(self, loop: _Loop) -> _Interruption:
        changes = self._find_changes(loop)
        scopes = self._find_scopes(loop)
        settled: list[Path] = []
        for path in changes.keys() & loop.at_first_batch.keys():
            scope_name, name = path
            value = scopes[scope_name].values[name]
            if not loop.at_first_batch[path].is_of(value):
                continue
            if scopes[scope_name].has_argument(name) and scope_name not in loop.marks:
                if is_scalar(value):
                    del changes[path]  # the resumed job passes it again
            elif _tag(changes[path]) not in ("members", "content"):
                settled.append(path)
        return _Interruption(
            name=loop.name,
            changes=changes,
            epoch_start={path: n for path, n in loop.epoch_start.items() if path[:2] in changes},
            settled=sorted(settled),
            outer_scopes=sorted(loop.marks.keys() & {path[0] for path in changes}),
            at_loader=self.is_at_loader,
        )

    def _finish(self, loop: _Loop) -> None:
        changes = self._find_changes(loop, copies=True)
        self._finished.pop(loop.name, None)
        self._finished[loop.name] = changes
        for old in list(self._finished.values())[-_MAX_COMPLETE_LOOPS - 1 : -_MAX_COMPLETE_LOOPS]:
            for path in old.keys() & changes.keys():
                text, tensors = serialize(old[path], "variables")
                if len(text) + sum(tensor.nbytes for tensor in tensors) > _MAX_SMALL_BYTES:
                    old[path] = _LATER

    def _look_up_finished(self, name: str) -> Changes:
        changes = dict(self._finished.get(name, {}))
        for path, change in changes.items():
            if _tag(change) == _tag(_LATER):
                changes[path] = next(
                    c[path] for c in reversed(self._finished.values()) if path in c
                )
        return changes

    def _drop_computed(self, loop: _Loop, saved: _Interruption) -> Changes:
        """Return the changes without what an epoch's first lines compute for this very job.

        These are paths, and at another world size all values, such as a rank's share of the data.
        """
        changes = dict(saved["changes"])
        scopes = self._find_scopes(loop)
        for path in saved["settled"]:
            scope_name, name = path
            value = scopes[scope_name].values.get(name) if scope_name in scopes else None
            is_path = isinstance(value, PurePath) or (isinstance(value, str) and "/" in value)
            is_computed = not loop.is_plain or scope_name not in loop.marks
            is_empty = value is None or (isinstance(value, (list, dict)) and not value)
            if is_computed and not is_empty and (is_path or self._is_resized):
                del changes[path]
        return changes

    def _undo_replay(self, loop: _Loop, changes: Changes) -> Changes:
        """Add the numbers that only repeated code has changed, such as a patience that was 0."""
        if self._is_resized:
            return changes
        changes = dict(changes)
        for path, replayed in self._find_changes(loop).items():
            scope_name, name = path
            mark = loop.marks.get(scope_name, {}).get(name)
            if (
                change := _reset_numbers(changes.get(path, MISSING), replayed, mark)
            ) is not MISSING:
                changes[path] = change
        return changes

    def _restore(
        self, loop: _Loop, changes: Changes, epoch_start: Mapping[Path, Any] | None = None
    ) -> None:
        state = self._state
        scopes = self._find_scopes(loop)
        modules = [*state.modules.values(), *(m.ddp for m in state.models if m.ddp is not None)]
        weights = state.named_parameters()
        is_resized = self.has_other_ranks
        restorer = Restorer(scopes, modules, weights, state.gpu, epoch_start, is_resized=is_resized)
        for path, change in changes.items():
            scope_name, name = path
            if scope_name not in scopes:  # the function has yet to be called
                continue
            current = scopes[scope_name].values.get(name, MISSING)
            try:
                value = restorer.apply(change, current, loop.marks.get(scope_name, {}), path)
            except NotRebuiltError:
                continue
            except Exception as error:  # the script may have been edited
                self._warn("state", f"the variable {name} could not be restored: {error}")
                continue
            if value is not current:
                scopes[scope_name].assign(name, value)


def _tag(change: Any) -> str | None:
    return change[0] if type(change) is tuple else None


def _list_numbers(values: Mapping[Any, Any], path: Path) -> Iterator[tuple[Path, Any]]:
    """Yield the numbers and flags among a scope's variables, and among their members."""
    for key, value in values.items():
        if type(value) in _NUMBERS:
            yield (*path, key), value
            continue
        kind = classify(value) if len(path) == 1 else ""
        if kind == "object" or (kind == "dict" and dict.__len__(value) <= MAX_MEMBERS):
            members = list_members(value, kind).items()
            named = {name: member for name, member in members if type(name) is str}
            yield from _list_numbers(named, (*path, key))


def _reset_numbers(saved: Any, replayed: Any, mark: Mark | None) -> Any:
    """Return a saved change, or else the marked number; also for the members of an object."""
    if mark is None:
        return saved
    if _tag(replayed) == "members" and (saved is MISSING or _tag(saved) == "members"):
        members = {} if saved is MISSING else dict(saved[1])
        for key, change in replayed[1].items():
            member = _reset_numbers(
                members.get(key, MISSING), change, (mark.members or {}).get(key)
            )
            if member is not MISSING:
                members[key] = member
        return "members", members
    is_number = (
        type(replayed) in _NUMBERS and mark.kind == "scalar" and type(mark.get()) in _NUMBERS
    )
    return mark.get() if saved is MISSING and is_number else saved
