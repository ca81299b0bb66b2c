"""Compiles a numba kernel at its first call, or loads the machine code that was stored earlier.

numba's own cache verifies nothing, ignores the compiler's settings, and lets every rank compile.
So this module serializes a kernel as numba does, and hands the bytes to `kernel_store.py`.
"""

from __future__ import annotations

import functools
import hashlib
import inspect
import logging
import pickle
import platform
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import llvmlite
import numba
import numpy as np
from llvmlite import binding as llvm
from numba.core.runtime import rtsys

from hpctrain import __version__
from hpctrain.compress.kernel_store import KernelStore, report_compilation
from hpctrain.errors import BackendError
from hpctrain.transport.failure_detection.compilation import count_as_compiling

_OPTIONS = {"nogil": True, "error_model": "numpy"}
_IRRELEVANT_SETTINGS = ("CACHE", "CUDA", "THREAD")
"""Words in the names of those settings of numba that do not change a kernel's code."""
_store = KernelStore()
_loading = threading.Lock()
"""Makes the other threads of a rank wait for the one that loads a kernel."""


class CompiledKernel:
    """A function that numba compiles for one signature. It releases the interpreter lock."""

    def __init__(self, function: Callable[..., Any], signature: Any, options: Any) -> None:
        self._function = function
        self._signature = signature
        self._options = options
        self._dispatcher: Callable[..., Any] | None = None

    def __call__(self, *args: Any) -> Any:
        return (self._dispatcher or self.load())(*args)

    def load(self) -> Callable[..., Any]:
        """Load or compile the machine code, unless that has been done, and return it. Local.

        Raises:
            BackendError: numba cannot compile the function.
        """
        with _loading, count_as_compiling():
            if self._dispatcher is None:
                self._dispatcher = self._load_or_compile()
        return self._dispatcher

    def _load_or_compile(self) -> Any:
        # This stays empty unless this process compiles.
        compiled = []

        def compile_and_serialize() -> bytes:
            compiled.append(self._compile())
            (result,) = compiled[0].overloads.values()
            return bytes(numba.core.serialize.dumps(result._reduce()))

        try:
            code = _store.read_or_compile(self._name_file(), compile_and_serialize)
            return compiled[0] if compiled else self._deserialize(code)
        except BackendError:
            raise
        except Exception as error:  # a new numba may have changed its private interface
            report_compilation(f"numba {numba.__version__} cannot reuse a kernel: {error!r}")
            return compiled[0] if compiled else self._compile()

    def _compile(self) -> Any:
        name = self._function.__name__.lstrip("_")
        report_compilation(f"compiling the kernel {name} for this processor, which takes seconds")
        try:
            with _without_debug_log():
                return numba.njit(self._signature, **self._options)(self._function)
        except Exception as error:  # a compiler pass may raise any type
            first_line = str(error).strip().partition("\n")[0]
            raise BackendError(
                f"numba cannot compile {name} ({type(error).__name__}: {first_line}); with "
                "NUMBA_DISABLE_JIT=1, hpctrain computes the same results without it"
            ) from error

    def _deserialize(self, code: bytes) -> Any:
        dispatcher = numba.njit(**self._options)(self._function)
        with numba.core.compiler_lock.global_compiler_lock:
            context = dispatcher.targetctx
            # Finished code needs only numba's runtime. Its own cache would load the whole compiler.
            rtsys.initialize(context)
            rebuild = numba.core.compiler.CompileResult._rebuild
            dispatcher.add_overload(rebuild(context, *pickle.loads(code)))
        dispatcher.disable_compile()
        return dispatcher

    def _name_file(self) -> str:
        """Return a file name that covers everything on which the kernel's code depends."""
        function = self._function
        # Numba reads its variables again whenever it compiles.
        numba.config.reload_config()
        settings = {
            name: value
            for name, value in sorted(vars(numba.config).items())
            if name.isupper() and not any(word in name for word in _IRRELEVANT_SETTINGS)
        }
        digest = hashlib.sha256(_describe_installation().encode())
        digest.update(repr([function.__module__, self._options, settings]).encode())
        with suppress(OSError):  # an installation may have only byte code
            digest.update(Path(inspect.getfile(function)).read_bytes())
        return f"{function.__name__}-{digest.hexdigest()[:24]}"


def kernel(
    signature: Any, *, allocates: bool = True
) -> Callable[[Callable[..., Any]], CompiledKernel]:
    """Return a decorator that makes a function a kernel with one signature.

    Without `allocates`, the kernel cannot create arrays, but counts no references either. Each
    count is an atomic operation, which waits for all pending writes to memory.
    """
    return lambda function: CompiledKernel(function, signature, _OPTIONS | {"_nrt": allocates})


def inlined(function: Callable[..., Any]) -> Callable[..., Any]:
    """Mark a helper of kernels, whose code becomes part of each kernel that calls it."""
    helper: Callable[..., Any] = numba.njit(inline="always", **_OPTIONS)(function)
    return helper


@contextmanager
def _without_debug_log() -> Iterator[None]:
    """Keep numba from logging megabytes in a script whose root logger has the level DEBUG."""
    numba_log = logging.getLogger("numba")
    level = numba_log.level
    numba_log.setLevel(level or logging.WARNING)
    try:
        yield
    finally:
        numba_log.setLevel(level)


@functools.cache
def _describe_installation() -> str:
    """Return a text that differs between processors, versions and sources of the kernels."""
    try:
        features = llvm.get_host_cpu_features().flatten()
    except RuntimeError:  # LLVM cannot detect the CPU features on every platform
        features = ""
    processor = [platform.machine(), llvm.get_host_cpu_name(), features]
    versions = [__version__, numba.__version__, llvmlite.__version__, np.__version__, sys.version]
    # Hash all source files, because kernels inline constants from other modules.
    sources = hashlib.sha256()
    for source in sorted(Path(__file__).parent.rglob("*.py")):
        sources.update(source.read_bytes())
    return repr([processor, versions, sources.hexdigest()])
