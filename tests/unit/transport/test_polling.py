"""A waiting rank sleeps, and is late by only a fraction of its wait."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from hpctrain.transport import polling

POLL_S = 1e-5


@pytest.fixture
def simulate_wait(monkeypatch):
    """Return a function that waits on a simulated clock, and gives the delay and the polls."""
    clock = SimpleNamespace(now_s=0.0, polls=0)
    clock.perf_counter = lambda: clock.now_s
    clock.sleep = lambda seconds: setattr(clock, "now_s", clock.now_s + seconds)
    monkeypatch.setattr(polling, "time", clock)

    def simulate(poll_until, wait_s, *args):
        clock.now_s, clock.polls = 0.0, 0

        def is_done():
            clock.polls += 1
            clock.sleep(POLL_S)
            return clock.now_s >= wait_s

        poll_until(is_done, *args)
        return clock.now_s - wait_s - POLL_S, clock.polls

    return simulate


@pytest.mark.parametrize("wait_s", [1e-4, 2e-3, 0.05, 3.0])
@pytest.mark.parametrize("rounds", [1, 10])
def test_polling_uses_little_cpu_and_adds_little_delay(wait_s, rounds, simulate_wait):
    delay_s, polls = simulate_wait(polling.poll_until, wait_s, rounds)
    assert delay_s * rounds <= min(wait_s / 8, 2e-3)
    assert polls * POLL_S <= 1e-3 * rounds + 0.005 * rounds * wait_s


@pytest.mark.parametrize("wait_s", [2e-3, 0.03, 0.1])
def test_equal_transfers_need_few_polls(wait_s, simulate_wait):
    pacer = polling.TransferPacer()
    delay_s, polls = [simulate_wait(pacer.poll_until, wait_s) for _ in range(20)][-1]
    assert polls <= 20
    assert delay_s <= wait_s / 50


def test_one_late_rank_does_not_delay_the_next_transfer(simulate_wait):
    pacer = polling.TransferPacer()
    delays_s = [simulate_wait(pacer.poll_until, s)[0] for s in (1e-4, 1e-4, 5.0, 1e-4)]
    assert delays_s[-1] <= POLL_S


def test_the_polling_interval_shrinks_when_the_link_becomes_fast(simulate_wait):
    pacer = polling.TransferPacer()
    delays_s = [simulate_wait(pacer.poll_until, s)[0] for s in (5.0, 5.0, *[1e-4] * 4)]
    assert max(delays_s) <= 16e-3
    assert delays_s[-1] <= POLL_S
