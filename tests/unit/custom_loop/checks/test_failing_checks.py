"""An error inside a check is logged once, and the training and its resume go on."""

import pytest

from hpctrain.custom_loop.core import guard
from hpctrain.transport.threads import run_threads
from tests.support.resuming import Script, assert_exact


@pytest.mark.slow
@pytest.mark.parametrize(
    "function",
    [
        "non_resumable_loop_check._find_restarting_counter",
        "untracked_state_check.UnsavedStateChecker._await_averages",
    ],
)
def test_a_failing_check_does_not_end_the_training(function, tmp_path, monkeypatch):
    logged = []
    monkeypatch.setattr(f"hpctrain.custom_loop.checks.{function}", lambda *_: 1 / 0)
    monkeypatch.setattr(guard, "_failed", set())
    monkeypatch.setattr(guard.log, "warning", lambda text, exc_info: logged.append(text))
    run_threads(1, lambda comm: assert_exact(Script, comm, tmp_path))
    assert len(logged) == 1
