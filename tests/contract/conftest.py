"""pytest options for checking a user-defined method: `pytest tests/contract --own mine:Vote`."""

from __future__ import annotations

import pytest

MODULES = ("rig", "exchanges", "rules", "policies", "regularizers", "custom_method", "entry_points")
for name in MODULES:
    pytest.register_assert_rewrite(f"contract.{name}")  # so that a failure shows its numbers


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--own", metavar="MODULE:CLASS", help="your method's configuration class")
    parser.addoption("--keys", default="", help="its keys, such as 'strength = 0.1, every = 4'")
