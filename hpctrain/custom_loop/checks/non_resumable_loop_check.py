"""Reads the source of loader loops for a limit that begins again after a resume.

No hook can observe `range`, `islice` or `cycle`: they are written in C and hide their count. A
resumed epoch yields only the remaining batches, so such a count would be wrong.
"""

from __future__ import annotations

import ast
import inspect
import re
import sys
import traceback
import weakref
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FrameType

from hpctrain.custom_loop.checks.late_creation_check import look_up_setting
from hpctrain.custom_loop.checks.loop_source import (
    is_library_frame,
    look_up_variable,
    parse_frame_source,
)
from hpctrain.custom_loop.core.guard import never_raises
from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.errors import UsageError

_TRAINING_CALLS = re.compile(r"(?i)backward|step|train|update|optimi[sz]e|batch|iteration|fit")
"""Names of calls that show a training loop, unlike one that computes statistics of the data."""


class NonResumableLoopChecker:
    """Inspects the script's source for data loops that would behave differently after a resume.

    An example is `islice(loader, 100)`, which takes 100 more batches in the middle of an epoch.
    Each line is checked once. Every method is local.

    Args:
        loader: A tracked loader.
    """

    def __init__(self, loader: PositionTrackingLoader) -> None:
        self._loader = weakref.proxy(loader)  # a cycle would keep its workers alive
        self._checked_lines: set[tuple[str, CodeType, int]] = set()
        self._cycle = ""
        self._fixed_limits: list[tuple[CodeType, ast.For, str]] = []
        """The loops that certainly count wrongly, each with its function and its problem."""

    @never_raises
    def warn_on_itertools_cycle(self, frame: FrameType, loader: object) -> None:
        """Warn if the script wraps the data loader in `itertools.cycle`, which cannot resume."""
        if (tree := self._parse_source_once("iter", frame)) is None:
            return
        for node in ast.walk(tree):
            if (
                isinstance(node, ast.Call)
                and node.lineno == frame.f_lineno
                and _callee_name(node) == "cycle"
                and node.args
                and look_up_variable(node.args[0], frame, loader) is loader
            ):
                self._cycle = (
                    f"is read by itertools.cycle in {_format_location(frame)}, which repeats the "
                    "batches of its first pass; after a resume that is only the rest of an epoch. "
                    "Use a generator instead: `while True: yield from loader`"
                )
                self._loader.warn_by_name("data", self._cycle)

    @never_raises
    def warn_on_restarting_counter(self, frame: FrameType | None) -> None:
        """Warn if the loop that reads the data has a limit that begins again after a resume.

        The loop is also found if it reads the data loader through generators.
        """
        while frame is not None:
            tree = self._parse_source_once("next", frame)
            if tree is not None and (found := _find_restarting_counter(tree, frame)):
                loop, call, problem = found
                text = f"is read in {_format_location(frame)}, where {problem}"
                self._loader.warn_by_name("data", text)
                if _is_certain(loop, call, frame, self._loader.length):
                    self._fixed_limits.append((frame.f_code, loop, text))
            code = frame.f_code
            if not (code.co_flags & inspect.CO_GENERATOR or code.co_name == "__next__"):
                return
            frame = frame.f_back

    def refuse_certain_faults(self, name: str, n_steps: int) -> None:
        """Raise `UsageError` if the loop that has just made an update certainly resumes wrongly.

        Args:
            name: The loader's name.
            n_steps: The number of steps that this loop is known to make at least.
        """
        problems = []
        if self._cycle and self._loader.is_iterating and n_steps > (self._loader.length or n_steps):
            problems.append(self._cycle)
        for frame, line in traceback.walk_stack(sys._getframe()):
            for code, loop, text in self._fixed_limits:
                if frame.f_code is code and loop.lineno <= line <= (loop.end_lineno or 0):
                    problems.append(text)
        if problems:
            raise UsageError(
                f'{name} {problems[0]}. If the run is never resumed, pass ignore_warnings=["data"]'
            )

    def _parse_source_once(self, kind: str, frame: FrameType) -> ast.Module | None:
        """Return the AST of a stack frame's source file, the first time its line is checked.

        Returns None on later calls for that line, and for library code.
        """
        key = kind, frame.f_code, frame.f_lineno
        if key in self._checked_lines:
            return None
        self._checked_lines.add(key)
        return None if is_library_frame(frame) else parse_frame_source(frame)


def _find_restarting_counter(
    tree: ast.Module, frame: FrameType
) -> tuple[ast.For, ast.Call, str] | None:
    """Return the `for` loop at a frame's line, its limit and a warning, if that would restart.

    Only the innermost loop is checked. Returns None if there is no such problem.
    """
    line = frame.f_lineno
    blocks = (n for n in ast.walk(tree) if isinstance(n, (ast.For, ast.While, ast.FunctionDef)))
    enclosing = [node for node in blocks if node.lineno <= line <= (node.end_lineno or 0)]
    loop = enclosing[-1] if enclosing else None
    if not isinstance(loop, ast.For):
        return None
    scope = next((node for node in reversed(enclosing) if isinstance(node, ast.FunctionDef)), tree)
    calls = [node for stmt in loop.body for node in ast.walk(stmt) if isinstance(node, ast.Call)]
    header = list(_loop_iterator_calls(loop.target, loop.iter, scope, loop.lineno))
    if line > (loop.iter.end_lineno or 0):  # the body fetches the batch
        fetches = any(_callee_name(call) == "next" and call.lineno == line for call in calls)
        updates = any(_callee_name(call) == "step" for call in calls)
        if not fetches or not updates or len(header) != 1:
            return None
        _, iterable = header[0]
        if _is_range_with_constant_start(iterable):
            return (
                loop,
                iterable,
                (
                    f"the loop over {ast.unparse(iterable)} begins again after a resume while the "
                    "data continues. Loop over track.steps(n) instead"
                ),
            )
        return None
    if not any(_TRAINING_CALLS.search(_callee_name(call)) for call in calls):
        return None
    for target, call in header:
        if problem := _describe_restart(target, call, loop):
            return loop, call, problem
    return None


def _is_certain(loop: ast.For, call: ast.Call, frame: FrameType, length: int | None) -> bool:
    """Return True if a limit is the same in every job, and alone decides when the loop ends."""
    limit = look_up_setting(call.args[-1], parse_frame_source(frame), frame)
    if limit is None or any(isinstance(node, (ast.Break, ast.Return)) for node in ast.walk(loop)):
        return False
    match loop.body[0]:
        case ast.If(ast.Compare(ast.Name(index)), [ast.Continue()]):
            if index == ast.unparse(loop.target):  # the script skips its earlier steps by itself
                return False
    if frame.f_lineno > (loop.iter.end_lineno or 0):  # the body fetches the batch
        # A loop over micro-batches steps only under a condition, and is never interrupted.
        calls = (line.value for line in loop.body if isinstance(line, ast.Expr))
        return any(isinstance(each, ast.Call) and _callee_name(each) == "step" for each in calls)
    variables = (node for node in ast.walk(loop.iter) if isinstance(node, ast.Name | ast.Attribute))
    is_shared = any(isinstance(look_up_variable(node, frame, None), Iterator) for node in variables)
    return not is_shared and (length is None or limit < length)


def _describe_restart(target: ast.expr | None, call: ast.Call, loop: ast.For) -> str | None:
    """Return a warning if this `islice` or `range` call would break a resume."""
    name = _callee_name(call)
    text = ast.unparse(call)
    if name == "islice" and len(call.args) == 2 and "first_batch" not in text:
        return (
            f"{text} takes its full number of batches again after a resume inside an epoch. "
            "Subtract loader.first_batch from that number"
        )
    # A range over all batches ends with the loader, so only the use of its index matters.
    per_batch = text.startswith("range(len(")
    names = (node for line in loop.body for node in ast.walk(line) if isinstance(node, ast.Name))
    is_harmless = per_batch and all(node.id != getattr(target, "id", "") for node in names)
    if _is_range_with_constant_start(call) and not is_harmless:
        return (
            f"{text} begins again after a resume while the data continues. Use track.steps(n) "
            "for the steps of the run, or range(loader.first_batch, n) for those of an epoch"
        )
    return None


def _loop_iterator_calls(
    target: ast.expr | None, source: ast.expr, scope: ast.AST, line: int
) -> Iterator[tuple[ast.expr | None, ast.Call]]:
    """Yield the AST calls, such as `islice` or `range`, that build a `for` loop's iterator.

    Each comes with the loop variable that is bound to its items.
    """
    if isinstance(source, ast.Name):
        if earlier := [v for v in _values_assigned_to(scope, source.id) if v.lineno < line]:
            last = max(earlier, key=lambda value: value.lineno)
            yield from _loop_iterator_calls(target, last, scope, last.lineno)
    elif isinstance(source, ast.Call) and source.args:
        name = _callee_name(source)
        targets = target.elts if isinstance(target, ast.Tuple) else []
        if name in ("islice", "range", "trange"):
            yield target, source
        if name == "zip":
            for index, arg in enumerate(source.args):
                inner_target = targets[index] if index < len(targets) else None
                yield from _loop_iterator_calls(inner_target, arg, scope, line)
        elif name == "enumerate":
            item = targets[-1] if targets else None
            yield from _loop_iterator_calls(item, source.args[0], scope, line)
        elif name not in ("range", "trange", "steps", "epochs"):  # a wrapper such as tqdm
            yield from _loop_iterator_calls(target, source.args[0], scope, line)


def _values_assigned_to(scope: ast.AST, name: str) -> Iterator[ast.expr]:
    """Yield the expressions that `=` and `with` statements assign to a variable."""
    for node in ast.walk(scope):
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == name:
            yield node.value
        elif isinstance(node, ast.withitem) and getattr(node.optional_vars, "id", None) == name:
            yield node.context_expr


def _is_range_with_constant_start(call: ast.Call) -> bool:
    """Return True if an AST call is a `range` with a constant start, which a resume repeats."""
    if _callee_name(call) not in ("range", "trange") or "first_batch" in ast.unparse(call):
        return False
    return len(call.args) == 1 or isinstance(call.args[0], ast.Constant)


def _callee_name(call: ast.Call) -> str:
    """Return the name of the function that an AST call node calls: "step" for `opt.step()`."""
    return str(getattr(call.func, "attr", getattr(call.func, "id", "")))


def _format_location(frame: FrameType) -> str:
    return f"{Path(frame.f_code.co_filename).name}, line {frame.f_lineno}"
