"""Analyzes the source of a script's loops, to warn about state that a resume would lose.

A variable is named by its source text, such as `step`, `self.step` or `sums['loss']`.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import re
import sys
import sysconfig
import traceback
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from types import FrameType
from typing import Any

from hpctrain.transport.failure_detection.thread_stacks import read_variables

Loop = ast.For | ast.While
_COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
_NESTED_BLOCKS = (ast.stmt, ast.excepthandler, ast.match_case, ast.Lambda)


def is_library_frame(frame: FrameType) -> bool:
    """Return True if a stack frame runs hpctrain, the standard library or an installed package."""
    file = Path(frame.f_code.co_filename)
    return (
        str(frame.f_globals.get("__name__")).startswith("hpctrain.")
        or not {"site-packages", "dist-packages"}.isdisjoint(file.parts)
        or file.is_relative_to(sysconfig.get_path("stdlib"))
    )


def parse_frame_source(frame: FrameType) -> ast.Module:
    """Parse the source file of a stack frame; return an empty module if there is none."""
    return _parse("".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals)))


@lru_cache(maxsize=8)
def _parse(source: str) -> ast.Module:
    try:
        return ast.parse(source)
    except SyntaxError:  # a notebook cell with magic commands
        return ast.Module([], [])


def look_up_variable(node: ast.expr, frame: FrameType, default: object) -> object:
    """Return a variable's value in a frame, or `default`. It runs none of the script's code."""
    if isinstance(node, ast.Name):
        return read_variables(frame).get(node.id, frame.f_globals.get(node.id, default))
    if isinstance(node, ast.Attribute):
        owner = look_up_variable(node.value, frame, None)
        return inspect.getattr_static(owner, node.attr, default)
    if isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Constant):
        owner = look_up_variable(node.value, frame, None)
        if isinstance(owner, dict):
            return dict.get(owner, node.slice.value, default)
    return default


def find_carried_variables(loop: Loop, methods: Sequence[ast.FunctionDef] = ()) -> list[str]:
    """Return the variables that a loop reads before it assigns them in the same iteration.

    The attributes of `self` are also followed through `methods`, which the loop calls.
    """
    read_by_header, loop_variables = read_and_assigned_names(loop)
    flow = _ReadBeforeWriteAnalysis()
    if isinstance(loop, ast.While):
        flow.read_before_assignment |= read_by_header - loop_variables
    defined = flow.analyze_statements(loop.body, loop_variables)
    # The items and attributes of an object that the loop creates are new in each iteration.
    new_prefixes: tuple[str, ...] = ()
    for name in flow.assigned | loop_variables:
        new_prefixes += (f"{name}.", f"{name}[")
    carried = flow.read_before_assignment & flow.assigned
    updated: set[str] = set()
    reset: set[str] = set()  # one method may clear the sum that another one adds to
    for method in methods:
        inner = _ReadBeforeWriteAnalysis()
        reset |= inner.analyze_statements(method.body, defined) - inner.read_before_assignment
        updated |= inner.read_before_assignment & inner.assigned
    carried.update(name for name in updated - reset if name.startswith("self."))
    return sorted(name for name in carried if not name.startswith(new_prefixes))


def find_carried_shuffles(loop: Loop) -> list[ast.expr]:
    """Return the variables that a loop passes to an in-place `shuffle`, and never assigns."""
    assigned: set[str] = set()
    shuffled = []
    for node in ast.walk(loop):
        match node:
            case ast.Expr(
                ast.Call(ast.Name("shuffle") | ast.Attribute(attr="shuffle"), [argument])
            ):
                shuffled.append(argument)
            case ast.stmt():
                _, targets = read_and_assigned_names(node)
                assigned |= targets
    carried = []
    for argument in shuffled:
        read, _ = read_and_assigned_names(argument)
        if read and read.isdisjoint(assigned):
            carried.append(argument)
    return carried


def is_assigned_on_demand(name: str) -> bool:
    """Return True if the running script has `if name is None: name = ...`, and never resets it.

    The object that a resumed job creates there stands for the one that the earlier job had.
    """
    variable = rf"(\w+\.)*{re.escape(name)}"
    creation = re.compile(rf"if .*\b{variable} is None\b.*:\n +{variable} = ")
    reset = re.compile(rf"\b{variable}(: .*)? = (\w+ = )*None$", re.MULTILINE)
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    for tree in {parse_frame_source(frame) for frame in frames if not is_library_frame(frame)}:
        source = ast.unparse(tree)
        if creation.search(source) and len(reset.findall(source)) <= 1:  # one is the initial value
            loops = (node for node in ast.walk(tree) if isinstance(node, Loop))
            return not any(reset.search(ast.unparse(loop)) for loop in loops)
    return False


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
            read, assigned = read_and_assigned_names(statement)
            self.read_before_assignment |= read - defined
            self.assigned |= assigned
            defined = defined | assigned
            if isinstance(statement, ast.If):
                in_body = self.analyze_statements(statement.body, defined)
                # A variable is certainly assigned only if both branches assign it.
                defined = in_body & self.analyze_statements(statement.orelse, defined)
                continue
            for inner in ("body", "handlers", "orelse", "finalbody", "cases"):
                defined = self.analyze_statements(getattr(statement, inner, []), defined)
        return defined


def read_and_assigned_names(node: ast.AST) -> tuple[set[str], set[str]]:
    """Return the variables that some code reads and assigns, ignoring nested statements."""
    read: set[str] = set()
    assigned: set[str] = set()
    if isinstance(node, (ast.Name, ast.Attribute, ast.Subscript)):
        if isinstance(node.ctx, ast.Store):
            assigned.add(ast.unparse(node))
        else:
            read.add(ast.unparse(node))
    if isinstance(node, ast.AugAssign):
        read.add(ast.unparse(node.target))
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, _NESTED_BLOCKS):
            inner_read, inner_assigned = read_and_assigned_names(child)
            read |= inner_read
            assigned |= inner_assigned
    if isinstance(node, _COMPREHENSIONS):
        # A comprehension's variables exist only inside it.
        return read - assigned, set()
    return read, assigned
