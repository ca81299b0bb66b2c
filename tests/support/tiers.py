"""The pytest plugin that divides the tests into the tiers of tests/README.md."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path

import pytest

from hpctrain.host.launcher_env import detect_launcher_from_env

_SLOW_FILE = re.compile(r"^pytestmark = \[?\s*pytest\.mark\.slow\b", re.MULTILINE)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--skip-slow-files",
        action="store_true",
        help="do not import files that are slow as a whole",
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if config.option.skip_slow_files and collection_path.match("test_*.py"):
        return True if _SLOW_FILE.search(collection_path.read_text()) else None
    return None


@pytest.hookimpl(tryfirst=True)  # before -m and -k deselect anything
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    cases_of_test = defaultdict(list)
    for item in items:
        cases_of_test[item.nodeid.partition("[")[0]].append(item)
    has_all_cases = not config.getoption("lf", False) and not any("[" in a for a in config.args)
    if not has_all_cases:
        return
    n_ranks = detect_launcher_from_env().size
    for cases in cases_of_test.values():
        for case in set(cases) - set(select_for_ci(cases, n_ranks)):
            case.add_marker(pytest.mark.release)


def select_for_ci(cases: Sequence[pytest.Item], n_ranks: int) -> Sequence[pytest.Item]:
    """Return those cases of one test that its markers keep in CI."""
    sizes = cases[0].get_closest_marker("ci_ranks")
    if sizes and n_ranks not in sizes.args:
        return []
    if marker := cases[0].get_closest_marker("ci_cases"):
        return find_cases(cases, marker.args)
    if marker := cases[0].get_closest_marker("cross_product"):
        rows = [{(name, repr(value)) for name, value in c.callspec.params.items()} for c in cases]
        return [cases[index] for index in cover_values(rows)] + find_cases(cases, marker.args)
    return cases


def find_cases(cases: Sequence[pytest.Item], ids: Sequence[str]) -> list[pytest.Item]:
    """Return the cases with these ids. A renamed case must not leave CI unnoticed."""
    by_id = {case.callspec.id: case for case in cases}
    if unknown := [name for name in ids if name not in by_id]:
        raise pytest.UsageError(
            f"{cases[0].originalname} has no cases {unknown}: choose among {list(by_id)}"
        )
    return [by_id[name] for name in ids]


def cover_values(rows: Sequence[set]) -> list[int]:
    """Return the indices of a few rows that contain every value, each about equally often."""
    uses: Counter = Counter()
    missing = set().union(*rows)

    def merit(index: int) -> tuple[int, int]:
        return len(rows[index] & missing), -sum(uses[value] for value in rows[index])

    chosen = []
    while missing:
        best = max(range(len(rows)), key=merit)
        chosen.append(best)
        uses.update(rows[best])
        missing -= rows[best]
    return chosen
