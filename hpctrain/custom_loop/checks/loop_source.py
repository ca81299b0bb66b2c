"""Analyzes the source of a script's loops, to warn about state that a resume would lose.

A variable is named by its source text, such as `step`, `self.step` or `sums['loss']`.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import re
import sys
import traceback
from functools import lru_cache
from types import FrameType

from hpctrain.custom_loop.variables.scopes import is_library
from hpctrain.transport.failure_detection.thread_stacks import read_variables

Loop = ast.For | ast.While
_COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
_NESTED_BLOCKS = (ast.stmt, ast.excepthandler, ast.match_case, ast.Lambda)


def is_library_frame(frame: FrameType) -> bool:
    """Return True if a stack frame runs hpctrain, the standard library or an installed package."""
    return is_library(str(frame.f_globals.get("__name__")), frame.f_code.co_filename)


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
