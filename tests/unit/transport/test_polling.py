"""A waiting rank sleeps, and is late by only a fraction of its wait."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from hpctrain.transport import polling


@pytest.mark.parametrize("wait_s", [1e-4, 2e-3, 0.05, 3.0])
@pytest.mark.parametrize("rounds", [1, 10])
def test_polling_is_sparse_and_prompt(wait_s, rounds, monkeypatch):
    clock, poll_s = SimpleNamespace(now_s=0.0, polls=0), 1e-5
    clock.perf_counter = lambda: clock.now_s
    clock.sleep = lambda seconds: setattr(clock, "now_s", clock.now_s + seconds)
    monkeypatch.setattr(polling, "time", clock)

    def is_done():
        clock.polls += 1
        clock.sleep(poll_s)
        return clock.now_s >= wait_s

    polling.poll_until(is_done, rounds)
    assert (clock.now_s - wait_s - poll_s) * rounds <= min(wait_s / 8, 2e-3)
    assert clock.polls * poll_s <= 1e-3 * rounds + 0.005 * rounds * wait_s
