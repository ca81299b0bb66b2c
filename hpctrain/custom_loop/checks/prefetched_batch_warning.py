"""Warn about tensors that a training loop carries across steps and no checkpoint saves.

    batch = draw()                      # the first batch
    for step in sync.steps(n):
        loss = model(batch).mean()
        batch = draw()                  # prefetch the next one while the device computes

A resumed script draws its first batch again, so one batch is repeated and another is lost. Such a
variable is found in the source: the loop body reads it before assigning it.

An iterator such as `iter(torch.randperm(n))` is in no checkpoint either. A resumed script draws the
same order again, and reads it from its start.
"""

from __future__ import annotations

import ast
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

import numpy as np
from torch import Tensor

from hpctrain.custom_loop.checks.loop_source import (
    find_carried_variables,
    look_up_variable,
    parse_frame_source,
)
from hpctrain.custom_loop.core.guard import never_raises
from hpctrain.data.loading.nested_batch import iter_leaves
from hpctrain.transport.failure_detection.thread_stacks import read_variables

_SEQUENCE_ITERATORS: tuple[type, ...] = (type(iter([])), type(iter(())), type(iter(np.empty(0))))
"""The iterators over lists, tuples and arrays. A tensor's iterator is that of a tuple."""


def warn_on_prefetched_batches(
    steps: Iterator[int], frame: FrameType, warn: Callable[[str, str], None]
) -> Iterator[int]:
    """Yield the step indices, and warn if the loop keeps tensors from one step for the next.

    Such a tensor, usually a prefetched batch, is in no checkpoint and is lost on resume.

    Args:
        steps: The step indices that the loop iterates over.
        frame: The script's frame, currently at the line of the `for` statement.
        warn: Takes the category and the text of the warning.
    """
    loop = _find_loop(frame)
    names = _loop_carried_variables(loop) if loop else None
    iterators = _find_sequence_iterators(loop, frame) if loop else None
    for done, step in enumerate(steps):
        # The values that one step leaves for the next exist only after the first step.
        is_after_first_step = done == 1
        if is_after_first_step and iterators:
            _warn_of_kept_iterators(iterators, frame, warn)
            iterators.clear()  # they would keep their data alive
        if is_after_first_step and names and (data := _select_batches(names, frame)):
            warn(
                "data",
                f"the loop carries {', '.join(data)} over from one step to the next, and a resumed "
                "run starts without it. Fetch each batch in the step that trains on it, or keep "
                "the value in a dictionary that you give to track, as in track(..., held=held)",
            )
        yield step


@never_raises
def _select_batches(names: list[str], frame: FrameType) -> list[str]:
    return [name for name in names if _has_nonscalar_tensor(read_variables(frame).get(name))]


def _has_nonscalar_tensor(value: Any) -> bool:
    """Return True if the value holds a non-scalar tensor or array, such as a batch."""
    return any(isinstance(t, (Tensor, np.ndarray)) and t.ndim > 0 for t in iter_leaves(value))


@never_raises
def _loop_carried_variables(loop: ast.For) -> list[str]:
    return find_carried_variables(loop)


@never_raises
def _find_loop(frame: FrameType) -> ast.For | None:
    """Return the `for` loop whose header is at the frame's current line."""
    line = frame.f_lineno
    for node in ast.walk(parse_frame_source(frame)):
        if isinstance(node, ast.For) and node.iter.lineno <= line <= (node.iter.end_lineno or 0):
            return node
    return None


@never_raises
def _find_sequence_iterators(loop: ast.For, frame: FrameType) -> dict[ast.expr, object]:
    """Return the iterators over sequences that a loop passes to `next`, by their variable."""
    iterators: dict[ast.expr, object] = {}
    for node in ast.walk(loop):
        match node:
            case ast.Call(ast.Name("next"), [variable, *_]):
                value = look_up_variable(variable, frame, None)
                if type(value) in _SEQUENCE_ITERATORS:
                    iterators[variable] = value
    return iterators


@never_raises
def _warn_of_kept_iterators(
    iterators: dict[ast.expr, object], frame: FrameType, warn: Callable[[str, str], None]
) -> None:
    """Warn of the iterators from before the loop that its first step has not replaced."""
    for variable, iterator in iterators.items():
        if look_up_variable(variable, frame, None) is iterator:
            warn(
                "data",
                f"the loop calls next({ast.unparse(variable)}), but no checkpoint holds the "
                "position of this iterator, so a resumed run may repeat its first items. Index "
                "the data by the step, as in order[step], or give track a DataLoader",
            )
