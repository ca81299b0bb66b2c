"""Launches Triton kernels, and decides for a whole job whether they can be trusted.

Triton is imported at the first launch, so nothing else in hpctrain needs it. No kernel is tuned at
run time or specialized on a size or an alignment. Each is therefore compiled once, and the code
that is checked at the start is the code that trains.
"""

from __future__ import annotations

import functools
import importlib
import logging
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from hpctrain.errors import warn_user
from hpctrain.transport.communicator import Communicator


def launch(name: str, grid: tuple[int, ...], *arguments: Tensor | float, **constants: int) -> None:
    """Run a kernel on the GPU of its first tensor, in that GPU's current stream. Local.

    Args:
        name: The module below `hpctrain.compress` and the function, joined by a dot.
        grid: The number of programs along each axis.
        arguments: The kernel's arguments.
        constants: Its compile-time constants, and `num_warps`.
    """
    first = next(argument for argument in arguments if isinstance(argument, Tensor))
    # Triton would use the current GPU, which a script need not have chosen.
    with torch.cuda.device(first.get_device()):
        # A fused multiply-add would round differently from the reference.
        _find_kernel(name)[grid](*arguments, **constants, enable_fp_fusion=False)


@functools.cache
def _find_kernel(name: str) -> Any:
    module, _, function = name.rpartition(".")
    return getattr(importlib.import_module(f"hpctrain.compress.{module}"), function)


def _describe_cause(error: BaseException) -> str:
    """Name an error's first cause. Triton wraps it in an excerpt of each calling kernel."""
    while error.__cause__:
        error = error.__cause__
    last_line = str(error).strip().rpartition("\n")[2]
    return f"{type(error).__name__}: {last_line}"


def find_kernel_failure(comm: Communicator, compare: Callable[[], str]) -> str:
    """Check fused kernels on all ranks, and warn and say why if any rank fails. Collective.

    Args:
        comm: The ranks that must compute identical bits.
        compare: Runs the kernels and their reference, and describes the first difference.

    Returns:
        The same text on all ranks, which is empty if the kernels can be used.
    """
    try:
        problem = compare()
    except Exception as error:  # a missing or broken compiler may raise any type
        problem = _describe_cause(error)
    problems = comm.allgather_json(problem)
    failed = [rank for rank, text in enumerate(problems) if text]
    if not failed:
        return ""
    where = f"{len(failed)} of {comm.size} ranks, first on {comm.topology.hosts[failed[0]]}"
    failure = f"the Triton kernels failed on {where} ({problems[failed[0]]})"
    if comm.rank == 0:
        text = f'warning: {failure}. All ranks use the slower code of gpu_kernel = "torch"'
        warn_user(text)
        logging.getLogger(__name__).info("%s", text)
    return failure
