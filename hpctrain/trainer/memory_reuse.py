"""Lets glibc reuse the memory of large tensors, in a CPU run that owns its process.

By default, glibc maps each large block separately and unmaps it when it is freed. Every step then
pays again for the page faults of its activations and gradients.

The settings are made with `mallopt` and not in the environment, so the programs that a rank starts
keep their defaults. That includes the fork server of the loader's workers.
"""

from __future__ import annotations

import ctypes
import os
import resource

from hpctrain.errors import UsageError

REUSE_MEMORY_ENV = "HPCTRAIN_REUSE_MEMORY"

# The parameters of `mallopt`, from malloc.h.
_M_MXFAST = 1
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_MMAP_MAX = -4

_NEVER = -1
_REUSE_SETTINGS = {_M_MMAP_MAX: 0, _M_TRIM_THRESHOLD: _NEVER, _M_MXFAST: 0}
"""Without fast bins, a small freed block does not keep its large neighbors from merging."""
_USUAL_SETTINGS = {
    _M_MXFAST: 128,
    _M_MMAP_MAX: 65536,
    _M_MMAP_THRESHOLD: 32 * 2**20,
    _M_TRIM_THRESHOLD: 64 * 2**20,
}
"""glibc stops adapting its thresholds after a `mallopt`. These are the highest that it chooses."""
_GROWTH_SHARE = 0.03
"""The growth of the heap, as a share of the peak memory, after which its gaps are returned."""
_SETTLING_STEPS = 20
"""The heap grows to its working size in these first steps, and a trim would only delay that."""


class HeapTrimmer:
    """Returns the gaps that growing tensors leave in the heap.

    The heap grows when a tensor fits none of its gaps, for example with a larger batch. The step
    after a trim pays for its page faults again, so a heap of steady size is never trimmed.
    """

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None)
        self._libc.sbrk.argtypes = [ctypes.c_ssize_t]
        self._libc.sbrk.restype = ctypes.c_size_t
        self._end_before_trim: int = self._libc.sbrk(0)
        self._checked_end = self._end_before_trim
        self._steps = 0

    def trim_if_grown(self) -> None:
        """Return all free memory if the heap has outgrown its size at the last trim."""
        end = self._libc.sbrk(0)
        self._steps += 1
        if self._steps <= _SETTLING_STEPS:
            self._end_before_trim = end
        growth_bytes = end - self._end_before_trim
        if growth_bytes <= 0 or end == self._checked_end:
            return
        self._checked_end = end
        peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
        if growth_bytes > _GROWTH_SHARE * peak_bytes:
            self._end_before_trim = end
            self._libc.malloc_trim(0)


def may_reuse_memory() -> bool:
    """Return whether the user has left the allocator's settings to hpctrain.

    Raises:
        UsageError: HPCTRAIN_REUSE_MEMORY is neither 0 nor 1.
    """
    choice = os.environ.get(REUSE_MEMORY_ENV) or "1"
    if choice not in ("0", "1"):
        raise UsageError(f"{REUSE_MEMORY_ENV}={choice}: write 0 to turn the reuse off, or 1")
    return choice == "1" and not _has_user_settings() and _allocates_with_glibc()


def start_reusing_memory() -> HeapTrimmer:
    """Keep the memory that is freed from now on, except in forked children.

    Large blocks that exist already, such as those of the data, are still returned when freed.
    The caller uses the returned trimmer between steps.
    """
    _apply(_REUSE_SETTINGS)
    os.register_at_fork(after_in_child=lambda: _apply(_USUAL_SETTINGS))
    return HeapTrimmer()


def _apply(settings: dict[int, int]) -> None:
    libc = ctypes.CDLL(None)
    for parameter, value in settings.items():
        libc.mallopt(parameter, value)


def _has_user_settings() -> bool:
    has_variable = any(name.startswith("MALLOC_") for name in os.environ)
    has_tunable = "glibc.malloc." in os.environ.get("GLIBC_TUNABLES", "")
    return has_variable or has_tunable


def _allocates_with_glibc() -> bool:
    """Return whether the function with which PyTorch allocates tensors is that of glibc.

    LD_PRELOAD does not tell, because many clusters preload libraries that only monitor jobs.
    """
    process = ctypes.CDLL(None)
    if not hasattr(process, "gnu_get_libc_version"):
        return False
    in_use = ctypes.cast(process.posix_memalign, ctypes.c_void_p)
    of_glibc = ctypes.cast(ctypes.CDLL("libc.so.6").posix_memalign, ctypes.c_void_p)
    return in_use.value == of_glibc.value
