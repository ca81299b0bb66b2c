"""The exchange and the rules of docs/development/add-a-method.md work in scripts with DDP."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from contract.entry_points import DDP_ENTRY_POINTS, check_with_ddp

DOCS = Path(__file__).resolve().parents[2] / "docs"


@pytest.mark.ci_cases("track")
@pytest.mark.parametrize("entry_point", DDP_ENTRY_POINTS)
def test_the_examples_pass_the_contract(entry_point, run_ranks, tmp_path, monkeypatch):
    page = (DOCS / "development/add-a-method.md").read_text()
    examples = re.findall(r"^```python\n(.*?)^```", page, re.S | re.M)
    examples.append((DOCS / "examples/methods.py").read_text())
    (tmp_path / "mine.py").write_text("\n".join(examples))
    monkeypatch.chdir(tmp_path)
    methods = {"mine:Vote": "", "mine:Lookahead": "every = 5"}
    if entry_point == "track":
        methods["mine:Halfway"] = (
            "every = 5"  # it declares nothing, like the rules of release 0.4.0
        )
    check_with_ddp(run_ranks, entry_point, tmp_path, methods)
