"""Refuses a new run whose first step creates or uses state that no resume could load.

`track` restores a checkpoint into the objects that exist when it is called. Without these checks,
the second job would fail or repeat its data, after the first one has used its time.
"""

from __future__ import annotations

import ast
import dis
from collections.abc import Sequence
from types import FrameType, GeneratorType

from torch import nn

from hpctrain.custom_loop.checks.loop_source import is_library_frame, parse_frame_source
from hpctrain.custom_loop.core.guard import never_raises
from hpctrain.custom_loop.resume.script_state import ScriptCheckpointState
from hpctrain.custom_loop.resume.state_adapters import AttributesAsStateful, DictAsStateful
from hpctrain.custom_loop.variables.scopes import find_scopes
from hpctrain.errors import UsageError
from hpctrain.params.module_state import UNSAVED_KEY

_WAY_OUT = 'If the run is never resumed, pass ignore_warnings=["state"]'


def refuse_additions(state: ScriptCheckpointState, added: Sequence[str]) -> None:
    """Raise `UsageError` if a tracked object has grown, or parameters were `added`. Local."""
    plain = (DictAsStateful, AttributesAsStateful)
    for name, adapter in state.adapters.items():
        counters = adapter.state().counters if isinstance(adapter.obj, plain) else {}
        if reason := counters.get(UNSAVED_KEY):
            raise UsageError(f"{name} holds what a resume would lose: {reason}. {_WAY_OUT}")
    # A load method of the script's own may add the layers when it restores their count.
    own = [obj for name, obj in state.objects.items() if name not in state.loaders]
    if added and not any(map(_has_own_load_method, own)):
        raise UsageError(
            f"the parameter {added[0].partition('/')[2]} did not exist when track was called, "
            "so a resume would fail. Add, prune or parametrize all layers before track. "
            f"{_WAY_OUT}"
        )


def _has_own_load_method(value: object) -> bool:
    """Return True if a restore of this object runs code other than PyTorch's."""
    if isinstance(value, dict):
        return any(map(_has_own_load_method, value.values()))
    method = getattr(value, "load_state_dict", None)
    is_own = method is not None and not method.__module__.startswith("torch.")
    # The parameters of a model are compared before its own load method runs.
    return is_own and not isinstance(value, nn.Module)


@never_raises
def find_counting_generators() -> dict[str, FrameType]:
    """Return the frames of the script's unstarted generators that count from 0, by name."""
    found = {}
    for scope in find_scopes().values():
        for name, value in scope.values.items():
            frame = value.gi_frame if type(value) is GeneratorType else None
            if frame is None or is_library_frame(frame) or _has_started(frame):
                continue
            code = dis.get_instructions(scope.frame.f_code)
            # A second use may skip the batches that an earlier job has read.
            n_uses = sum(each.argval == name and "LOAD" in each.opname for each in code)
            if n_uses == 1 and scope.is_needed(name) and _counts_from_zero(frame):
                found[name] = frame
    return found


def refuse_started_generators(generators: dict[str, FrameType]) -> None:
    """Raise `UsageError` if the first step has read one of these generators. Local."""
    for name in (name for name, frame in generators.items() if _has_started(frame)):
        raise UsageError(
            f"the loop reads the generator {name}, whose position no checkpoint can hold, so every "
            "job would train on its first batches. Keep the position in an attribute of a class "
            f"with a method for the next batch, or give track a DataLoader. {_WAY_OUT}"
        )


def _has_started(frame: FrameType) -> bool:
    return frame.f_lineno != frame.f_code.co_firstlineno


def _counts_from_zero(frame: FrameType) -> bool:
    """Return True if a generator indexes its data by a position that always begins at 0."""
    functions = (n for n in ast.walk(parse_frame_source(frame)) if isinstance(n, ast.FunctionDef))
    function = next((each for each in functions if each.lineno == frame.f_lineno), None)
    if function is None:
        return False
    counters, zeroed, advanced, indices = set(), set(), set(), set()
    for node in ast.walk(function):
        match node:
            case ast.Nonlocal() | ast.Global() | ast.Continue():  # it may find its place itself
                return False
            case ast.If() if _yields(node):
                return False
            case ast.For(ast.Name(name), ast.Call(ast.Name("range"), [_] | [ast.Constant(0), *_])):
                if _yields(node):
                    counters.add(name)
            case ast.Assign([ast.Name(name)], ast.Constant(0)) if node in function.body:
                zeroed.add(name)
            case ast.AugAssign(ast.Name(name)):
                advanced.add(name)
            case ast.Assign([ast.Name(name)], value) if name in _list_names(value):
                advanced.add(name)
            case ast.Subscript(_, index):
                indices |= _list_names(index)
    return not indices.isdisjoint(counters | (zeroed & advanced))


def _yields(node: ast.AST) -> bool:
    return any(isinstance(part, ast.Yield) for part in ast.walk(node))


def _list_names(node: ast.AST) -> set[str]:
    return {part.id for part in ast.walk(node) if isinstance(part, ast.Name)}
