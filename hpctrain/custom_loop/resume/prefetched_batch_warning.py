"""Warn about tensors that a training loop carries across steps and no checkpoint saves.

    batch = draw()                      # the first batch
    for step in sync.steps(n):
        loss = model(batch).mean()
        batch = draw()                  # prefetch the next one while the device computes

A resumed script draws its first batch again, so one batch is repeated and another is lost. Such a
variable is found in the source: the loop body reads it before assigning it.
"""

from __future__ import annotations

import ast
import linecache
from collections.abc import Callable, Iterator
from functools import lru_cache
from types import FrameType
from typing import Any

import numpy as np
from torch import Tensor

from hpctrain.data.nested_batch import iter_leaves

_COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
_NESTED_BLOCKS = (ast.stmt, ast.excepthandler, ast.match_case, ast.Lambda)


def warn_on_prefetched_batches(
    steps: Iterator[int], frame: FrameType, warn: Callable[[str, str], None]
) -> Iterator[int]:
    """Yield the step indices, and warn if the loop keeps tensors from one step for the next.

    Such a tensor, usually a prefetched batch, is in no checkpoint and is lost on resume. Local.

    Args:
        steps: The step indices that the loop iterates over.
        frame: The script's frame, currently at the line of the `for` statement.
        warn: Takes the category and the text of the warning.
    """
    names = _loop_carried_variables(frame)
    for done, step in enumerate(steps):
        carried = (name for name in names if _has_nonscalar_tensor(frame.f_locals.get(name)))
        if done == 1 and (data := list(carried)):
            warn(
                "data",
                f"the loop carries {', '.join(data)} over from one step to the next, and a resumed "
                "run starts without it. Fetch each batch in the step that trains on it, or keep "
                "the value in a dictionary that you give to track, as in track(..., held=held)",
            )
        yield step


def parse_frame_source(frame: FrameType) -> ast.Module:
    """Parse the source file of a stack frame; return an empty module if there is none. Local."""
    return _parse("".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals)))


@lru_cache(maxsize=8)
def _parse(source: str) -> ast.Module:
    try:
        return ast.parse(source)
    except SyntaxError:  # a notebook cell with magic commands
        return ast.Module([], [])


def _has_nonscalar_tensor(value: Any) -> bool:
    """Return True if the value holds a non-scalar tensor or array, such as a batch."""
    return any(isinstance(t, (Tensor, np.ndarray)) and t.ndim > 0 for t in iter_leaves(value))


def _loop_carried_variables(frame: FrameType) -> list[str]:
    """Return the variables whose values a `for` loop carries from one iteration to the next.

    The loop is the one at the frame's current line. Its body reads them before it assigns them.
    """
    line = frame.f_lineno
    for node in ast.walk(parse_frame_source(frame)):
        if isinstance(node, ast.For) and node.iter.lineno <= line <= (node.iter.end_lineno or 0):
            flow = _ReadBeforeWriteAnalysis()
            flow.analyze_statements(node.body, set())
            return sorted(flow.read_before_assignment & flow.assigned)
    return []


class _ReadBeforeWriteAnalysis:
    """Static analysis that finds the variables which a loop body reads before assigning them.

    It assumes that inner loops run at least once.
    """

    def __init__(self) -> None:
        self.read_before_assignment: set[str] = set()
        self.assigned: set[str] = set()

    def analyze_statements(self, body: list[Any], defined: set[str]) -> set[str]:
        """Record which variables a list of AST statements reads before assigning them.

        Returns the variables that are certainly assigned after these statements.

        Args:
            body: The statements of the block.
            defined: The variables that are certainly assigned in this step before the block.
        """
        for statement in body:
            if isinstance(statement, (ast.FunctionDef, ast.ClassDef)):
                continue
            read, assigned = _read_and_assigned_names(statement)
            self.read_before_assignment |= read - defined
            self.assigned |= assigned
            defined = defined | assigned
            if isinstance(statement, ast.If):
                in_body = self.analyze_statements(statement.body, defined)
                defined = in_body & self.analyze_statements(statement.orelse, defined)
                continue
            for inner in ("body", "handlers", "orelse", "finalbody", "cases"):
                defined = self.analyze_statements(getattr(statement, inner, []), defined)
        return defined


def _read_and_assigned_names(node: ast.AST) -> tuple[set[str], set[str]]:
    """Return the variables that a statement reads and assigns, ignoring nested statements."""
    read: set[str] = set()
    assigned: set[str] = set()
    if isinstance(node, ast.AugAssign) and isinstance(node.target, ast.Name):
        read.add(node.target.id)
    for child in ast.iter_child_nodes(node):
        if isinstance(child, _NESTED_BLOCKS):
            continue
        if isinstance(child, ast.Name):
            (assigned if isinstance(child.ctx, ast.Store) else read).add(child.id)
        inner_read, inner_assigned = _read_and_assigned_names(child)
        if isinstance(child, _COMPREHENSIONS):
            inner_read, inner_assigned = inner_read - inner_assigned, set()
        read |= inner_read
        assigned |= inner_assigned
    return read, assigned
