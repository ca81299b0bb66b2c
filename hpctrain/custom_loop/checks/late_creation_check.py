"""Refuses a new run whose loop creates an optimizer, a scheduler or an average in one fixed epoch.

    for epoch in track.epochs(10):
        if epoch == 5:
            scheduler = CosineAnnealingLR(optimizer, 5)

A job that resumes in a later epoch skips this line, so it has no object to restore the state into.
The check reads the loop's source, and accepts whatever it cannot judge with certainty. If it has
missed an optimizer, `ReplacedOptimizerCheck` refuses the resume.
"""

from __future__ import annotations

import argparse
import ast
import json
import re
import sys
import traceback
from collections.abc import Iterator
from contextlib import ExitStack
from types import FrameType

from torch.optim import Optimizer
from torch.optim.lr_scheduler import ConstantLR, LinearLR, LRScheduler
from torch.optim.swa_utils import AveragedModel

from hpctrain.custom_loop.checks.loop_source import (
    is_library_frame,
    look_up_variable,
    parse_frame_source,
    read_and_assigned_names,
)
from hpctrain.custom_loop.core.guard import never_raises
from hpctrain.custom_loop.resume.resume_manager import ResumeManager
from hpctrain.custom_loop.resume.variable_search import find_in_variables
from hpctrain.custom_loop.updates.hooks import Event, OptimizerStep, Stage, UpdateHooks
from hpctrain.errors import ConfigError, UsageError

_REMEDY = "Create it before the loop, and use it under a condition such as `if epoch >= N:`"


class ReplacedOptimizerCheck:
    """Refuses a resume that would fall back to the optimizer of an earlier stage.

    A checkpoint notes the variables of the untracked optimizers that have stepped. The resume is
    wrong if such a variable holds a tracked optimizer again when that one is about to step. All
    methods are local.
    """

    def __init__(self, manager: ResumeManager, hooks: list[UpdateHooks]) -> None:
        self._checkpoints = manager.checkpoints
        self._stepped = manager.state.found.untracked.optimizers
        self._saved: list[list[str]] = json.loads(self._checkpoints.further_optimizers or "[]")
        objects = [*manager.state.optimizers, *manager.state.objects.values()]
        self._tracked = [obj for obj in objects if isinstance(obj, Optimizer)]
        self._hooks = manager.exit_stack.enter_context(ExitStack())
        if self._saved and not manager.warnings.is_ignored("optimizer"):
            for of_model in hooks:
                unsubscribe = of_model.subscribe(Stage.CHECKS, {Event.STEP_CALLED: self._refuse})
                self._hooks.callback(unsubscribe)

    def end_resume(self) -> None:
        """Stop checking, since a tracked optimizer has stepped."""
        self._hooks.close()
        self._saved = []

    @never_raises
    def record(self) -> None:
        """Put the variables of the further optimizers into the next checkpoint."""
        if self._stepped or (self._checkpoints.further_optimizers and not self._saved):
            found = find_in_variables((Optimizer,))
            paths = [sorted(paths) for obj, paths in found if not self._is_tracked(obj)]
            self._checkpoints.further_optimizers = json.dumps(paths)

    def _is_tracked(self, optimizer: Optimizer) -> bool:
        # The groups are compared, because a wrapper shares them with its inner optimizer.
        return any(optimizer.param_groups is other.param_groups for other in self._tracked)

    @never_raises
    def _find_fallback(self) -> str | None:
        found = find_in_variables((Optimizer,))
        for saved in self._saved:
            held = [(obj, paths & set(saved)) for obj, paths in found if paths & set(saved)]
            if held and all(self._is_tracked(obj) for obj, _ in held):
                path = min((path for _, paths in held for path in paths), key=len)
                if not _may_be_switched_back(path):
                    return path
        return None

    def _refuse(self, step: OptimizerStep) -> None:
        if self._is_tracked(step.optimizer) and (name := self._find_fallback()):
            raise ConfigError(
                f"the loop had replaced the optimizer in {name} before the checkpoint, but the "
                "resumed script has skipped that line, and would train with the earlier one. "
                f"{_REMEDY}. In the same variable, it gets its saved state back. To train on "
                'with the earlier optimizer, pass ignore_warnings=["optimizer"]'
            )


def _may_be_switched_back(path: str) -> bool:
    """Return True if a loop assigns an existing object to a variable, as in `optimizer = main`."""
    variable = ast.Name(path)
    for frame, _ in traceback.walk_stack(sys._getframe()):
        nodes = () if is_library_frame(frame) else ast.walk(parse_frame_source(frame))
        for loop in (node for node in nodes if isinstance(node, ast.For | ast.While)):
            values = _list_assigned_values(variable, loop)
            if any(isinstance(value, ast.Name | ast.Attribute) for value in values):
                return True
    return False


def refuse_late_creation(indices: range) -> None:
    """Raise `UsageError` if the loop that begins now has such a line. Local.

    Args:
        indices: The epochs or steps of the loop.
    """
    if description := _describe_late_creation(indices):
        raise UsageError(
            f"{description}. A job that resumes later would skip that line, and lose the object. "
            f'{_REMEDY}. If the run is never resumed, pass ignore_warnings=["state"]'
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
        if look_up_setting(index, script, frame) not in indices[:-1]:
            continue
        for line in (line for line in branch.body if isinstance(line, ast.Assign)):
            for target in getattr(line.targets[0], "elts", line.targets[:1]):
                if _is_lost(target, line, loop, script, frame):
                    place = f"line {line.lineno} of {frame.f_code.co_filename}"
                    name = ast.unparse(target)
                    return f"{place} sets {name} only if {ast.unparse(branch.test)}"
    return None


def _is_lost(
    target: ast.expr, line: ast.Assign, loop: ast.For, script: ast.Module, frame: FrameType
) -> bool:
    """Return True if later epochs need an object that only this line creates."""
    if len(_list_assigned_values(target, loop)) > 1:  # the loop may discard the object
        return False
    name = ast.unparse(target)
    is_used = _is_used_later(name, loop.body, epoch=ast.unparse(loop.target))
    kind = _look_up_class(line.value, frame)
    if kind is not None and not issubclass(kind, Optimizer):
        return is_used and _is_only_source(line, script, frame)
    # Only the variable shows that another value is an optimizer. A function that is given the
    # optimizer may return the same one, with another learning rate.
    is_other = name not in read_and_assigned_names(line)[0]
    present = look_up_variable(target, frame, None)
    assigned = look_up_variable(line.value, frame, line)
    replaces = (
        isinstance(present, Optimizer)
        and assigned is not present
        and not isinstance(line.value, ast.Constant)
    )
    is_optimizer = replaces or f"{name}.zero_grad(" in ast.unparse(loop)
    if not (kind or (is_other and is_optimizer)) or not (is_used or replaces):
        return False
    # A line after `track` may create the optimizer of the stage that the checkpoint is in.
    calls = (node for node in ast.walk(script) if isinstance(node, ast.Call))
    track_lines = [call.lineno for call in calls if ast.unparse(call.func).endswith("track")]
    return all(
        value in (line, line.value) or isinstance(value, ast.arg | ast.Constant)
        for value in _list_assigned_values(target, script)
        if getattr(value, "lineno", 0) > min(track_lines, default=0)
    )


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


def look_up_setting(node: ast.expr, script: ast.Module, frame: FrameType) -> int | None:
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
    """Return the class of the optimizer, scheduler or average that an expression creates."""
    kind = look_up_variable(value.func, frame, None) if isinstance(value, ast.Call) else None
    if isinstance(kind, type) and issubclass(kind, (Optimizer, LRScheduler, AveragedModel)):
        return kind
    return None


def _is_only_source(line: ast.Assign, script: ast.Module, frame: FrameType) -> bool:
    """Return True if a line creates a lasting object, and no other line can do that on a resume."""
    kind = _look_up_class(line.value, frame)
    if kind in (LinearLR, ConstantLR):  # a warm-up may be over by the end of its epoch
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
            case ast.Expr() | ast.Assign() if name in read_and_assigned_names(statement)[0]:
                return True
        if _is_used_later(name, inner, epoch):
            return True
    return False
