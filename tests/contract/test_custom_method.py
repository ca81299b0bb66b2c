"""Runs the contract checks on a user-defined method: `pytest tests/contract --own mine:Vote`."""

from __future__ import annotations

import pytest

from contract.custom_method import Check, collect_checks
from hpctrain.errors import ConfigError


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    kind, keys = (metafunc.config.getoption(name) for name in ("own", "keys"))
    try:
        checks = collect_checks(kind, keys) if kind else {}
    except ConfigError as error:
        raise pytest.UsageError(str(error).partition(": ")[2]) from None
    metafunc.parametrize("check", checks.values(), ids=list(checks))


def test_contract(check: Check) -> None:
    check()
