"""`exit_on_signals`, which downloads and installations use to clean up when they are killed."""

from __future__ import annotations

import signal

import pytest

from hpctrain.launch.install.command_runner import exit_on_signals


@pytest.fixture(params=[signal.SIGTERM, signal.SIGHUP])
def number(request):
    """One of the two signals; its handler is restored after the test."""
    handler = signal.getsignal(request.param)
    yield request.param
    signal.signal(request.param, handler)


def test_signal_raises_system_exit_only_inside_the_block(number):
    signal.signal(number, signal.SIG_DFL)
    with pytest.raises(SystemExit) as raised, exit_on_signals():
        signal.raise_signal(number)
    assert raised.value.code == 128 + number
    assert signal.getsignal(number) == signal.SIG_DFL


def test_ignored_signal_stays_ignored(number):
    """Under nohup, a closed terminal must not end a long build."""
    signal.signal(number, signal.SIG_IGN)
    with exit_on_signals():
        signal.raise_signal(number)
    assert signal.getsignal(number) == signal.SIG_IGN
