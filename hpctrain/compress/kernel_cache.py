"""Compiles numba kernels, and keeps the machine code so that the next start need not compile.

numba unpickles its cache, so the cache lies in a directory that only this user can write to, by
default on the node's own disk. numba replaces each file atomically, and ranks that start together
write the same content. Every kernel has one signature, and every processor type and version of the
sources has its own directory, so an index never has to be merged.
"""

from __future__ import annotations

import functools
import hashlib
import logging
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numba
from llvmlite import binding as llvm

from hpctrain.transport.compile_caches import private_cache_dir

log = logging.getLogger(__name__)

_OPTIONS = {"nogil": True, "error_model": "numpy"}


def kernel(
    signature: Any, *, allocates: bool = True
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return a decorator that compiles a function for one signature, or loads it from the cache.

    The kernel releases the interpreter lock. If the cache is damaged or cannot be written, the
    kernel is compiled in memory.

    Without `allocates`, the kernel cannot create arrays, but counts no references either. Each
    count is an atomic operation, which waits for all pending writes to memory.
    """
    options = _OPTIONS | {"_nrt": allocates}

    def compile_or_load(function: Callable[..., Any]) -> Any:
        configured = numba.config.CACHE_DIR
        folder = None
        try:
            folder = _cache_folder()
            folder.mkdir(exist_ok=True)
            numba.config.CACHE_DIR = str(folder)
            return numba.njit(signature, cache=True, **options)(function)
        except Exception as error:  # unpickling a damaged file may raise any type
            log.info("%s is compiled without its cache: %r", function.__name__, error)
            if folder is not None:
                shutil.rmtree(folder, ignore_errors=True)
            return numba.njit(signature, **options)(function)
        finally:
            numba.config.CACHE_DIR = configured

    return compile_or_load


def inlined(function: Callable[..., Any]) -> Callable[..., Any]:
    """Mark a helper of kernels, whose code becomes part of each kernel that calls it."""
    helper: Callable[..., Any] = numba.njit(inline="always", **_OPTIONS)(function)
    return helper


@functools.cache
def _cache_folder() -> Path:
    """Return the cache directory for this processor, this numba and these sources."""
    try:
        features = llvm.get_host_cpu_features().flatten()
    except RuntimeError:  # LLVM cannot detect the CPU features on every platform
        features = ""
    target = [numba.config.CPU_NAME, numba.config.CPU_FEATURES, llvm.get_host_cpu_name(), features]
    digest = hashlib.sha256(repr([numba.__version__, *target]).encode())
    # Hash all source files, because kernels inline constants from other modules.
    for source in sorted(Path(__file__).parent.rglob("*.py")):
        digest.update(source.read_bytes())
    return private_cache_dir(os.environ) / f"kernels-{digest.hexdigest()[:16]}"
