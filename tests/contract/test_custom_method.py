"""Runs the contract checks on a user-defined method: `pytest tests/contract --own mine:Vote`."""

from __future__ import annotations

import pytest

from contract.custom_method import Check, collect_checks, load_method
from contract.entry_points import DDP_ENTRY_POINTS, check_with_ddp, fits_ddp
from hpctrain.errors import ConfigError


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "check" not in metafunc.fixturenames:
        return
    kind, keys = (metafunc.config.getoption(name) for name in ("own", "keys"))
    try:
        checks = collect_checks(kind, keys) if kind else {}
    except ConfigError as error:
        raise pytest.UsageError(str(error).partition(": ")[2]) from None
    metafunc.parametrize("check", checks.values(), ids=list(checks))


def test_a_custom_method_passes_the_contract_check(check: Check) -> None:
    check()


@pytest.mark.parametrize("entry_point", DDP_ENTRY_POINTS)
def test_a_custom_method_works_in_a_launched_ddp_script(
    entry_point, pytestconfig, run_ranks, tmp_path
) -> None:
    kind, keys = (pytestconfig.getoption(name) for name in ("own", "keys"))
    if not kind or not fits_ddp(load_method(kind, keys)[1]):
        pytest.skip("needs --own with an exchange or a rule that DDP scripts accept")
    check_with_ddp(run_ranks, entry_point, tmp_path, {kind: keys})
