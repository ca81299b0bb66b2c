"""A clock for the stall watchdog that stands still until a test advances it."""

from __future__ import annotations

import sys
import time

import numpy as np
import pytest

from hpctrain.transport.failure_detection.watchdog import Watchdog

HEARTBEAT_S = 0.05


class WatchdogClock:
    """Replaces the watchdog's `time` module, and counts the heartbeats of every rank.

    Args:
        monkeypatch: Undoes the replacement after the test.
        shared: Zeros of shape (1 + ranks,), in memory that all ranks share. They hold the time in
            seconds and each rank's number of heartbeats.
        rank: This rank.
    """

    sleep = staticmethod(time.sleep)

    def __init__(self, monkeypatch: pytest.MonkeyPatch, shared: np.ndarray, rank: int = 0) -> None:
        self._shared = shared
        check = Watchdog._report_stall_or_abort

        def check_and_count(watchdog, stall):
            check(watchdog, stall)
            shared[1 + rank] += 1

        monkeypatch.setattr(Watchdog, "_report_stall_or_abort", check_and_count)
        monkeypatch.setattr(sys.modules[Watchdog.__module__], "time", self)

    def monotonic(self) -> float:
        return float(self._shared[0])

    def advance(self) -> None:
        """Add 0.1 s, and wait until every watchdog has seen the new time. Call it on one rank."""
        self._shared[0] += 2 * HEARTBEAT_S
        expected = self._shared[1:] + 2
        deadline_s = time.monotonic() + 60
        while (self._shared[1:] < expected).any():
            assert time.monotonic() < deadline_s, "a watchdog has stopped"
            time.sleep(HEARTBEAT_S)
