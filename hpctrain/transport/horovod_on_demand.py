"""Switches on the mode of hpctrain's Horovod build in which its thread runs only on demand.

`launch/install/horovod_on_demand.h` implements the mode. The thread then sleeps until its rank has
a bucket, instead of polling on the cores that compute. But `hvd.join` and process sets need idle
cycles, and a script may use them at any time. So only `hpctrain train` allows the mode.

The switch is a function call and not an environment variable, so no child process inherits it.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable

_WAIT_MS = 100
"""The longest sleep inside Horovod, after which Python can handle signals."""

_is_allowed = False


def allow_on_demand() -> None:
    """Promise that only hpctrain's reducers use a Horovod that they start in this process."""
    global _is_allowed
    _is_allowed = True


def is_on_demand_allowed() -> bool:
    """Return True if `allow_on_demand` has been called."""
    return _is_allowed


class OnDemandMode:
    """The functions that hpctrain's patch adds to Horovod. All methods are local.

    Args:
        extension_path: The shared library of `horovod.torch`.

    Raises:
        AttributeError: The library was built without the patch.
    """

    def __init__(self, extension_path: str) -> None:
        library = ctypes.CDLL(extension_path)
        self._switch_on = library.horovod_run_on_demand
        self._switch_on.restype = None
        self._wait_for_cycle = library.horovod_wait_for_cycle
        self._wait_for_cycle.argtypes = [ctypes.c_uint64, ctypes.c_int]
        self._wait_for_cycle.restype = ctypes.c_uint64
        self._n_cycles = 0

    def switch_on(self) -> None:
        """Choose the mode for the next `hvd.init`, until the next `hvd.shutdown`."""
        self._switch_on()

    def sleep_until(self, is_done: Callable[[], bool]) -> None:
        """Sleep until `is_done` returns True, and ask it again after each of Horovod's cycles."""
        n_cycles = self._n_cycles
        while not is_done():
            n_cycles = self._wait_for_cycle(n_cycles, _WAIT_MS)
        self._n_cycles = n_cycles
