"""Refuses a new run whose loop creates a scheduler or an averaged model in one fixed epoch.

    for epoch in track.epochs(10):
        if epoch == 5:
            scheduler = CosineAnnealingLR(optimizer, 5)

A job that resumes in a later epoch skips this line, so it has no object to restore the state into.
The check reads the loop's source, and accepts whatever it cannot judge with certainty.
"""

from __future__ import annotations

import argparse
import ast
import re
import sys
import traceback
from collections.abc import Iterator
from types import FrameType

from torch.optim.lr_scheduler import ConstantLR, LinearLR, LRScheduler
from torch.optim.swa_utils import AveragedModel

from hpctrain.custom_loop.checks.loop_source import (
    is_library_frame,
    look_up_variable,
    parse_frame_source,
    read_and_assigned_names,
)
from hpctrain.custom_loop.core.guard import never_raises
from hpctrain.errors import UsageError


def refuse_late_creation(indices: range) -> None:
    """Raise `UsageError` if the loop that begins now has such a line. Local.

    Args:
        indices: The epochs or steps of the loop.
    """
    if description := _describe_late_creation(indices):
        raise UsageError(
            f"{description}. A job that resumes later would skip that line, and lose the object. "
            "Create it before the loop, or at the start of the loop's body under "
            "`if epoch >= N and variable is None:`. If the run is never resumed, pass "
            'ignore_warnings=["state"]'
        )


@never_raises
def _describe_late_creation(indices: range) -> str | None:
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    frame = next((frame for frame in frames if not is_library_frame(frame)), None)
    if frame is None:
        return None
    script = parse_frame_source(frame)
    for loop, branch, index in _find_single_iterations(script, frame):
        # No resume begins after the last iteration.
        if _look_up_setting(index, script, frame) not in indices[:-1]:
            continue
        for line in branch.body:
            if isinstance(line, ast.Assign) and _is_only_source(line, loop, script, frame):
                name = ast.unparse(line.targets[0])
                if _is_used_later(name, loop.body, epoch=ast.unparse(loop.target)):
                    place = f"line {line.lineno} of {frame.f_code.co_filename}"
                    return f"{place} creates {name} only if {ast.unparse(branch.test)}"
    return None


def _find_single_iterations(
    script: ast.Module, frame: FrameType
) -> Iterator[tuple[ast.For, ast.If, ast.expr]]:
    """Yield the frame's loop, each `if epoch == index:` directly in its body, and that index."""
    for node in ast.walk(script):
        match node:
            case ast.For(ast.Name(variable), ast.Call(ast.Attribute(attr="epochs" | "steps"))):
                if not node.lineno <= frame.f_lineno < node.body[0].lineno:
                    continue
                for branch in node.body:
                    match branch:
                        case ast.If(ast.Compare(ast.Name(left), [ast.Eq()], [index])):
                            if left == variable:
                                yield node, branch, index


def _look_up_setting(node: ast.expr, script: ast.Module, frame: FrameType) -> int | None:
    """Return an integer that is the same in all jobs, or None if a resume may change it."""
    match node:
        case ast.Constant(int(value)):
            return value
        case ast.Name():
            values = _list_assigned_values(node, script)
            is_fixed = len(values) == 1 and isinstance(values[0], ast.Constant)
        case ast.Attribute(owner):
            is_option = type(look_up_variable(owner, frame, None)) is argparse.Namespace
            is_fixed = is_option and not _list_assigned_values(node, script)
        case _:
            return None
    setting = look_up_variable(node, frame, None)
    return setting if is_fixed and isinstance(setting, int) else None


def _look_up_class(value: ast.AST, frame: FrameType) -> type | None:
    """Return the class of the scheduler or averaged model that an expression creates, if any."""
    kind = look_up_variable(value.func, frame, None) if isinstance(value, ast.Call) else None
    if isinstance(kind, type) and issubclass(kind, (LRScheduler, AveragedModel)):
        return kind
    return None


def _is_only_source(line: ast.Assign, loop: ast.For, script: ast.Module, frame: FrameType) -> bool:
    """Return True if a line creates a lasting object, and no other line can do that on a resume."""
    kind = _look_up_class(line.value, frame)
    if kind in (None, LinearLR, ConstantLR):  # a warm-up may be over by the end of its epoch
        return False
    if len(_list_assigned_values(line.targets[0], loop)) > 1:  # the loop may discard the object
        return False
    for value in _list_assigned_values(line.targets[0], script):
        is_other_class = _look_up_class(value, frame) not in (None, kind)
        if not (value is line.value or is_other_class or ast.unparse(value) == "None"):
            return False
    return True


def _list_assigned_values(variable: ast.expr, code: ast.AST) -> list[ast.AST]:
    """Return what each line assigns to a variable; the whole line if it is no plain assignment."""
    name = ast.unparse(variable).rpartition(".")[2]  # `self.swa` may be `trainer.swa` elsewhere
    values: list[ast.AST] = []
    for node in ast.walk(code):
        if isinstance(node, ast.arg) and node.arg == name:
            values.append(node)
        elif isinstance(node, ast.stmt):
            _, assigned = read_and_assigned_names(node)
            if any(target.rpartition(".")[2] == name for target in assigned):
                value = node.value if isinstance(node, (ast.Assign, ast.AnnAssign)) else None
                values.append(value or node)
    return values


def _is_used_later(name: str, block: list[ast.stmt], epoch: str) -> bool:
    """Return True if a block reads a variable under no condition that a later epoch may fail."""
    variable = re.escape(name)
    lasting = rf"{variable}( is not None)?|{epoch} >=? [\w.]+"
    for statement in block:
        inner: list[ast.stmt] = []
        match statement:
            case ast.If(test):
                conditions = ast.unparse(test).split(" and ")
                if all(re.fullmatch(lasting, condition) for condition in conditions):
                    inner = statement.body
                elif re.fullmatch(rf"{epoch} <=? [\w.]+", ast.unparse(test)):
                    inner = statement.orelse
            case ast.For() | ast.With():
                inner = statement.body
            case ast.Expr() if name in read_and_assigned_names(statement)[0]:
                return True
        if _is_used_later(name, inner, epoch):
            return True
    return False
