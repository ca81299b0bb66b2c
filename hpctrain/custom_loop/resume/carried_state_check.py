"""What a loop takes over from one step to the next, which no checkpoint holds.

    batch = draw()                      # the first one
    for step in sync.steps(n):
        loss = model(batch).mean()
        batch = draw()                  # the next one, while the device computes

A continued script draws its first batch anew: one comes twice, and another never. The source tells:
such a name is read in the loop's body before it gets a value there.
"""

from __future__ import annotations

import ast
import linecache
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

import numpy as np
from torch import Tensor

from hpctrain.data.nested_batch import tensors_of

_COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
_LATER = (ast.stmt, ast.excepthandler, ast.match_case, ast.Lambda)


def noting_held_over(
    numbers: Iterator[int], script: FrameType, warn: Callable[[str, str], None]
) -> Iterator[int]:
    """Yield the numbers, and warn if their loop holds tensors over from one to the next. Local.

    Args:
        numbers: Of the steps.
        script: Where the loop's line runs at present.
        warn: Takes the category and the text of the warning.
    """
    names = _taken_over(script)
    for done, number in enumerate(numbers):
        if done == 1 and (held := [name for name in names if _is_data(script.f_locals.get(name))]):
            warn(
                "data",
                f"the loop holds {', '.join(held)} over from one step to the next, and a continued "
                "run begins without. Fetch each batch in the step that trains on it; what must "
                "stay belongs into a dictionary that track knows: sync.track(held=held)",
            )
        yield number


def source_of(frame: FrameType) -> ast.Module:
    """Parse the file that a frame runs; the module is empty where there is no source. Local."""
    try:
        return ast.parse("".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals)))
    except SyntaxError:  # a cell with commands of its notebook
        return ast.Module([], [])


def _is_data(value: Any) -> bool:
    """A batch or a state, not a number of the script's own statistics."""
    ends = tensors_of(value)
    return any(isinstance(one, (Tensor, np.ndarray)) and one.ndim > 0 for one in ends)


def _taken_over(script: FrameType) -> list[str]:
    """Names that the loop at this line reads before it gives them a value, and gives one later."""
    line = script.f_lineno
    for node in ast.walk(source_of(script)):
        if isinstance(node, ast.For) and node.iter.lineno <= line <= (node.iter.end_lineno or 0):
            flow = _Flow()
            flow.follow(node.body, set())
            return sorted(flow.read_first & flow.given)
    return []


class _Flow:
    """Follows the names through a loop's body; loops inside run at least once."""

    def __init__(self) -> None:
        self.read_first: set[str] = set()
        self.given: set[str] = set()

    def follow(self, body: list[Any], has: set[str]) -> set[str]:
        """Names that surely have a value of this step behind these statements; `has`: before."""
        for statement in body:
            if isinstance(statement, (ast.FunctionDef, ast.ClassDef)):
                continue
            read, given = _names(statement)
            self.read_first |= read - has
            self.given |= given
            has = has | given
            if isinstance(statement, ast.If):
                has = self.follow(statement.body, has) & self.follow(statement.orelse, has)
                continue
            for inner in ("body", "handlers", "orelse", "finalbody", "cases"):
                has = self.follow(getattr(statement, inner, []), has)
        return has


def _names(node: ast.AST) -> tuple[set[str], set[str]]:
    """Those that a statement reads and those that it gives a value, without statements inside."""
    read: set[str] = set()
    given: set[str] = set()
    if isinstance(node, ast.AugAssign) and isinstance(node.target, ast.Name):
        read.add(node.target.id)
    for part in ast.iter_child_nodes(node):
        if isinstance(part, _LATER):
            continue
        if isinstance(part, ast.Name):
            (given if isinstance(part.ctx, ast.Store) else read).add(part.id)
        inner_read, inner_given = _names(part)
        if isinstance(part, _COMPREHENSIONS):
            inner_read, inner_given = inner_read - inner_given, set()
        read |= inner_read
        given |= inner_given
    return read, given
