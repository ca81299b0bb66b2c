"""Warns about numbers that a training loop carries along and that no checkpoint saves.

    for epoch in track.epochs(n):
        loss_sum = 0.0
        for batch in loader:
            loss_sum += train_step(batch)   # begins at 0 again after a resume inside the epoch

Such a variable is found in the source of the loops that are running at the first batch: it exists
before a loop, and the loop's body reads it before assigning it.
"""

from __future__ import annotations

import ast
import inspect
import re
import sys
from collections.abc import Callable, Collection, Iterator
from datetime import datetime, timedelta
from functools import lru_cache
from numbers import Real
from types import FrameType

from torch import Tensor

from hpctrain.custom_loop.checks.loop_source import (
    Loop,
    find_carried_shuffles,
    find_carried_variables,
    is_library_frame,
    look_up_variable,
    parse_frame_source,
    read_and_assigned_names,
)
from hpctrain.custom_loop.core.guard import never_raises

_CLOCK_CALL = re.compile(r"(time|timer|clock|perf_counter|monotonic|now)(_ns)?\(\)|elapsed_time\(")
_UNKNOWN = object()


class CarriedNumbersCheck:
    """Checks each training loop once, at its first batch. All methods are local.

    Args:
        held: The objects that checkpoints save.
        loaders: The tracked loaders.
        warn: Takes the category and the text of a warning.
    """

    def __init__(
        self,
        held: Collection[object],
        loaders: Collection[object],
        warn: Callable[[str, str], None],
    ) -> None:
        self._held = {id(obj) for obj in held}
        self._loaders = loaders
        self._warn = warn
        self._reported: set[str] = set()
        self._lines_at_start: dict[int, int] = {}
        """The line of each frame, by its id, when the outermost resumable loop began."""
        self.due: set[object] = set(loaders)
        """The loaders at whose next batch to call `check`; None stands for the next iteration."""

    @never_raises
    def begin_loop(self, *, counts_steps: bool) -> None:
        """Note that an outermost loop over `epochs` or `steps` begins."""
        self._lines_at_start = {id(frame): frame.f_lineno for frame in _calling_frames()}
        # Loops inside a step accumulate gradients, and a checkpoint waits for their end.
        self.due = {None} if counts_steps else {None, *self._loaders}

    @never_raises
    def check(self, loader: object, *, in_resumable_loop: bool) -> None:
        """Warn if the loops that are running now carry numbers that a resume would lose."""
        self.due.discard(loader)
        lost: set[str] = set()
        for frame in _calling_frames():
            if not is_library_frame(frame):
                scope, loops = _find_running_loops(frame)
                if in_resumable_loop:
                    # A resumed script repeats the loops around the resumable one, such as a loop
                    # over folds, so they are not checked.
                    start = self._lines_at_start.get(id(frame), 0)
                    loops = [loop for loop in loops if start < loop.body[0].lineno]
                else:
                    loops = loops[-1:]
                for loop in loops:
                    lost.update(self._find_lost_numbers(loop, scope, frame))
                    self._warn_of_carried_orders(loop, frame)
            if not in_resumable_loop:
                # Without `epochs` or `steps`, a resume shortens only the loop over the loader.
                break
        if names := sorted(lost - self._reported):
            self._reported |= lost
            self._warn("state", _format_warning(names))

    def _warn_of_carried_orders(self, loop: Loop, frame: FrameType) -> None:
        """Warn of a list that each iteration shuffles further, starting from the last order."""
        for variable in find_carried_shuffles(loop):
            name = ast.unparse(variable)
            if name in self._reported or self._reads_saved_state(variable, frame):
                continue
            self._reported.add(name)
            self._warn(
                "data",
                f"the loop shuffles {name} in place, but no checkpoint holds its earlier order. "
                "A resumed epoch therefore gets another order, and may repeat some samples and "
                "miss others. Shuffle a new list of indices in each epoch",
            )

    def _find_lost_numbers(self, loop: Loop, scope: ast.AST, frame: FrameType) -> Iterator[str]:
        """Yield the numbers that one loop carries, other than timers and those that are saved."""
        source = ast.unparse(loop)
        methods = [
            node
            for node in _list_loops_and_functions(parse_frame_source(frame))
            if isinstance(node, ast.FunctionDef) and f"self.{node.name}(" in source
        ]
        assignments = [
            node
            for function in (scope, *methods)
            for node in ast.walk(function)
            if isinstance(node, (ast.Assign, ast.AugAssign, ast.AnnAssign))
        ]
        # A variable that is copied from saved state is restored too: step = state["step"].
        restored: set[str] = set()
        for node in set(assignments).intersection(ast.walk(scope)):
            if node.lineno < loop.lineno and self._reads_saved_state(node, frame):
                _, assigned = read_and_assigned_names(node)
                restored |= assigned
        harmless = restored | _find_timers(assignments, frame)

        for name in find_carried_variables(loop, methods):
            variable = ast.parse(name, mode="eval").body
            parts = {ast.unparse(part) for part in ast.walk(variable)}
            if parts & harmless or self._reads_saved_state(variable, frame):
                continue
            if self._loaders and _is_only_epoch_counter(name, loop):
                continue  # a tracked loader corrects that number after a resume
            value = look_up_variable(variable, frame, _UNKNOWN)
            if _is_number(value) or (value is None and _is_used_as_number(name, loop)):
                yield name

    def _reads_saved_state(self, node: ast.AST, frame: FrameType) -> bool:
        """Return True if this code uses an item or an attribute that a resume restores."""
        for part in ast.walk(node):
            if not isinstance(part, (ast.Attribute, ast.Subscript)):
                continue
            attribute = getattr(part, "attr", "")
            is_held = id(look_up_variable(part.value, frame, _UNKNOWN)) in self._held
            # In torch.zeros(1, device=model.device), the value does not come from the model.
            if attribute == "first_batch" or (is_held and attribute not in ("device", "dtype")):
                return True
        return False


def _calling_frames() -> Iterator[FrameType]:
    """Yield the callers of hpctrain, innermost first, without iterators that pass batches on."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        code = frame.f_code
        is_iterator = code.co_flags & inspect.CO_GENERATOR or code.co_name == "__next__"
        is_own = str(frame.f_globals.get("__name__")).startswith("hpctrain.")
        if not is_iterator and not is_own:
            yield frame
        frame = frame.f_back


@lru_cache(maxsize=8)  # several frames of one stack usually share a file
def _list_loops_and_functions(module: ast.AST) -> list[Loop | ast.FunctionDef]:
    """Return all loops and functions of a parsed file, the outer ones before the inner ones."""
    kinds = (ast.For, ast.While, ast.FunctionDef)
    return [node for node in ast.walk(module) if isinstance(node, kinds)]


def _find_running_loops(frame: FrameType) -> tuple[ast.AST, list[Loop]]:
    """Return a frame's function or module, and its loops around the line, outermost first."""
    scope: ast.AST = parse_frame_source(frame)
    loops: list[Loop] = []
    for node in _list_loops_and_functions(scope):
        if not node.lineno <= frame.f_lineno <= (node.end_lineno or 0):
            continue
        if isinstance(node, ast.FunctionDef):
            scope = node
            loops = []
        else:
            loops.append(node)
    return scope, loops


def _find_timers(assignments: Collection[ast.stmt], frame: FrameType) -> set[str]:
    """Return the variables that are computed from a clock, directly or through other variables."""
    timers: set[str] = set()
    for node in sorted(assignments, key=lambda node: node.lineno):
        pairs: list[tuple[ast.AST, ast.AST]] = [(node, node)]
        match node:
            case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)):  # total, start = 0, time()
                pairs = list(zip(targets, values, strict=False))
        for target, value in pairs:
            _, names = read_and_assigned_names(target)
            inputs, _ = read_and_assigned_names(value)
            if inputs & timers or _CLOCK_CALL.search(ast.unparse(value)):
                timers.update(name for name in names if _may_be_time(name, frame))
    return timers


def _may_be_time(name: str, frame: FrameType) -> bool:
    """Return True if a variable's type can hold a time, unlike a dated folder name."""
    value = look_up_variable(ast.parse(name, mode="eval").body, frame, None)
    return isinstance(value, Real | Tensor | datetime | timedelta | None)


def _is_only_epoch_counter(name: str, loop: Loop) -> bool:
    """Return True if a loop restarts an iterator, and uses a variable only for `set_epoch`."""
    source = ast.unparse(loop)
    if "iter(" not in source or "set_epoch(" not in source:
        return False
    uses = re.findall(rf".*\b{re.escape(name)}(?!\w).*", source)
    others = [line.strip() for line in uses if "set_epoch(" not in line]
    # Apart from the calls of `set_epoch`, the only use must be the increment.
    return len(uses) > 1 and others == [f"{name} += 1"]


def _is_number(value: object) -> bool:
    if isinstance(value, Tensor):
        return value.numel() == 1 and not value.requires_grad
    return isinstance(value, Real) and not isinstance(value, bool)


def _is_used_as_number(name: str, loop: Loop) -> bool:
    """Return True if the loop compares or scales a variable, such as a best loss that is None."""
    variable = re.escape(name)
    # This matches the variable on either side of <, > or *, as in `loss < best`.
    return bool(re.search(rf"[<>*]=? {variable}(?!\w)|\b{variable} [<>*]", ast.unparse(loop)))


def _format_warning(names: list[str]) -> str:
    # The suggested key is the last word of the variable: "step" for `self.step`.
    keys = [re.findall(r"\w+", name)[-1] for name in names]
    entries = ", ".join(f'"{key}": ...' for key in keys)
    return (
        f"the loop carries {', '.join(names)} from one iteration to the next, but no checkpoint "
        "holds such numbers, so a resume resets them. Put the initial values into "
        f"`state = {{{entries}}}`, call `track(..., state=state)`, and write "
        f'state["{keys[0]}"] in place of {names[0]}'
    )
