"""docs/guides/migrating.md: the migrated Horovod script, and the output that the page shows."""

from __future__ import annotations

import json
import re
from pathlib import Path

from tests.support.job_output import without_slow_ranks

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs/guides/migrating.md"
SCRIPT = ROOT / "docs/examples/from_horovod.py"


def blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE.read_text(), re.S | re.M)


def test_the_script_trains_on_two_ranks_to_the_accuracy_on_the_page(run_ranks, tmp_path):
    ended = run_ranks(2, SCRIPT, cwd=tmp_path)
    assert ended.returncode == 0, ended.stderr
    assert "hpctrain: warning" not in without_slow_ranks(ended.stderr)
    assert json.loads((tmp_path / "runs/from_horovod-001/status.json").read_text())["epoch"] == 3

    pattern = re.compile(r"^accuracy (\S+)$", re.M)
    (printed,), (shown,) = pattern.findall(ended.stdout), pattern.findall("".join(blocks("text")))
    assert abs(float(printed) - float(shown)) < 0.01
