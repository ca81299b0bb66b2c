"""The pytest plugin that starts the tests' Python processes warm, unless a test is marked cold."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.warm_start import CannotStartWarm, count_starts, fork_servers, warm_environment

SLOW_MODULES = {"lightning": "lightning", "transformers": "transformers.trainer"}
"""What to preload for each framework that a test names in its marker."""
SHARED_VAR = "TEST_FORK_SERVERS"
"""Holds the folder of the servers, so that the workers of pytest-xdist share them."""
CLUSTER_TESTS = Path(__file__).resolve().parents[1] / "cluster"
FOLDER = pytest.StashKey[Path]()
WHY_COLD = pytest.StashKey[str]()


def pytest_configure(config: pytest.Config) -> None:
    if SHARED_VAR in os.environ:
        config.stash[FOLDER] = Path(os.environ[SHARED_VAR])
        return
    servers = contextlib.ExitStack()
    config.add_cleanup(servers.close)
    try:
        config.stash[FOLDER] = servers.enter_context(fork_servers())
    except CannotStartWarm as reason:
        config.stash[WHY_COLD] = str(reason)
        return
    os.environ[SHARED_VAR] = str(config.stash[FOLDER])
    servers.callback(os.environ.pop, SHARED_VAR)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Set the variables around a test and its fixtures of every scope."""
    with pytest.MonkeyPatch.context() as patch:
        # A scheduler would end a server together with the job that has started it.
        is_cold = item.get_closest_marker("cold") or item.path.is_relative_to(CLUSTER_TESTS)
        if is_cold:
            patch.delenv("WARM_START", raising=False)  # a test may have started this test run
        elif FOLDER in item.config.stash:
            names = {name for marker in item.iter_markers("frameworks") for name in marker.args}
            modules = [SLOW_MODULES[name] for name in sorted(names & set(SLOW_MODULES))]
            modules.append("preloaded_package")  # the server finds it in its own folder
            for name, value in warm_environment(item.config.stash[FOLDER], modules).items():
                patch.setenv(name, value)
        return (yield)


def pytest_terminal_summary(terminalreporter, config: pytest.Config) -> None:
    if WHY_COLD in config.stash:
        terminalreporter.write_line(f"all processes started cold: {config.stash[WHY_COLD]}")
    elif starts := count_starts(config.stash[FOLDER]):
        counts = "; ".join(f"{count} {how}" for how, count in starts.most_common())
        terminalreporter.write_line(f"starts of Python, apart from tests marked cold: {counts}")
