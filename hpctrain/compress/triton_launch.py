"""Launches Triton kernels, and decides for a whole job whether they can be trusted.

Triton is imported at the first launch, so nothing else in hpctrain needs it. No kernel is tuned at
run time or specialized on a size or an alignment. Each is therefore compiled once, and the code
that is checked at the start is the code that trains.
"""

from __future__ import annotations

import functools
import importlib
import logging
import marshal
import os
import tempfile
import threading
import zlib
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from hpctrain import __version__
from hpctrain.compress.kernel_store import KernelStore
from hpctrain.errors import warn_user
from hpctrain.transport.communicator import Communicator

_ARCHIVE = f"{__version__}-torch-{torch.__version__}-{os.uname().machine}"
_CACHE_ENV = "TRITON_CACHE_DIR"
_environment_lock = threading.Lock()  # ranks may be threads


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


def _call_with_kept_kernels(compare: Callable[[], str], comm: Communicator) -> str:
    """Give Triton a private copy of earlier jobs' kernels, since ranks race in a shared cache."""
    store = KernelStore("triton-kernels")
    archive = store.lasting.read(_ARCHIVE)
    kept = marshal.loads(zlib.decompress(archive)) if archive else {}
    with _environment_lock, ExitStack() as undo:
        folder = Path(undo.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        quoted = b'"' + bytes(folder)  # Triton's index files name the others by absolute paths.
        for name, content in kept.items():
            (folder / name).parent.mkdir(exist_ok=True)
            (folder / name).write_bytes(content.replace(b'"$KEPT_KERNELS', quoted))
        undo.callback(os.environ.update, {k: v for k, v in os.environ.items() if k == _CACHE_ENV})
        undo.callback(os.environ.pop, _CACHE_ENV)
        os.environ[_CACHE_ENV] = str(folder)
        problem = compare()
        files = (f for f in folder.glob("*/*") if f.suffix in (".json", ".cubin", ".hsaco", ".so"))
        found = {str(file.relative_to(folder)): file.read_bytes() for file in files}
    if found.keys() - kept.keys() and comm.topology.local_ranks[comm.rank] == 0:
        found = {name: data.replace(quoted, b'"$KEPT_KERNELS') for name, data in found.items()}
        store.keep_for_later_jobs(_ARCHIVE, zlib.compress(marshal.dumps(found)))
    return problem


def find_kernel_failure(comm: Communicator, compare: Callable[[], str]) -> str:
    """Check fused kernels on all ranks, and warn and say why if any rank fails. Collective.

    Args:
        comm: The ranks that must compute identical bits.
        compare: Runs the kernels and their reference, and describes the first difference.

    Returns:
        The same text on all ranks, which is empty if the kernels can be used.
    """
    try:
        try:
            problem = _call_with_kept_kernels(compare, comm)
        except Exception as error:  # The temporary folder may be full, or forbid programs.
            logging.getLogger(__name__).info("trying Triton's own cache after %r", error)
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
