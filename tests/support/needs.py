"""Skip markers for optional dependencies; a skipped test says why the dependency is missing.

`make test` ends with this command, which says whether tests were skipped for lack of Horovod:

    python -m tests.support.needs SKIPS_FILE SECONDS
"""

from __future__ import annotations

import importlib.util
import json
import os
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest

NO_HOROVOD = "Horovod is not installed"
SKIPS_VARIABLE = "HPCTRAIN_HOROVOD_SKIPS"
"""The environment variable that names a file for the ids of the tests that lacked Horovod."""


def why_no_horovod() -> str:
    """Return "" if Horovod is installed, else the reason that `make setup` recorded."""
    if importlib.util.find_spec("horovod") is not None:
        return ""
    try:
        why = json.loads(Path(sys.prefix, "hpctrain-setup.json").read_text())["no horovod"]
    except (OSError, ValueError, KeyError):
        why = "`hpctrain horovod` builds it"  # an environment of somebody's own
    return f"{NO_HOROVOD}: {why}"


def record_horovod_skips(config: pytest.Config, skipped: Iterable[pytest.TestReport]) -> None:
    """Append the tests that lacked Horovod to the file that `make test` names, if there is one."""
    path = os.environ.get(SKIPS_VARIABLE)
    is_worker = hasattr(config, "workerinput")  # a worker of xdist, or a rank other than 0
    if not path or is_worker:
        return
    with open(path, "a") as file:
        for report in skipped:
            if NO_HOROVOD in str(report.longrepr):
                print(report.nodeid, file=file)


def summarize_make_test(skips_file: Path, seconds: int) -> str:
    """Return the last lines of a `make test` in which no test has failed."""
    why = why_no_horovod()
    if not why:
        return f"make test: all passed in {seconds} s"
    count = len(set(skips_file.read_text().splitlines()))
    skipped = "1 test was skipped" if count == 1 else f"{count} tests were skipped"
    return (
        f"make test: {why}\n"
        f"make test: HOROVOD IS MISSING, so {skipped}; `make horovod` builds it. "
        f"The other tests passed in {seconds} s."
    )


def framework_params(*names: str) -> list[object]:
    """Return the names of optional frameworks as parameters, each marked as needing its own."""
    return [pytest.param(name, marks=pytest.mark.frameworks(name)) for name in names]


needs_horovod = pytest.mark.skipif(bool(why_no_horovod()), reason=why_no_horovod())
HOROVOD = pytest.param("horovod", marks=needs_horovod)
"""For parameters that name a transport."""

if __name__ == "__main__":
    print(summarize_make_test(Path(sys.argv[1]), int(sys.argv[2])))
