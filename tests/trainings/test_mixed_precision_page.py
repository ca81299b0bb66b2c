"""The manual's examples of mixed precision and gradient accumulation do what it says."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "guides/configuration.md").read_text()
FILES = dict(re.findall(r"```\w+\n# (\w+\.\w+)\n(.*?)```", PAGE, re.DOTALL))
FILES["mixed.py"] = (DOCS / "examples/mixed.py").read_text()


@pytest.fixture
def train(start_ranks, tmp_path):
    """Save a file, run the documented command for it, and return the steps in the metrics log."""

    def run(name, text):
        (tmp_path / name).write_text(text)
        (command,) = re.findall(rf"mpirun -n 2 (hpctrain .* {name})", PAGE + text)
        process = start_ranks(2, "-m", *command.split(), cwd=tmp_path)
        out, err = process.communicate(timeout=240)
        assert process.returncode == 0, out + err
        assert "warning" not in (out + err).lower()
        lines = (tmp_path / "runs/mixed-001/metrics.jsonl").read_text().splitlines()
        return [row for row in map(json.loads, lines) if row["kind"] == "step"]

    return run


def test_the_configuration_accumulates_four_micro_batches(train):
    steps = train("mixed.toml", FILES["mixed.toml"])
    assert (steps[0]["batch_global"], steps[0]["passes"]) == (128, 4)
    assert steps[-1]["loss"] < 0.5 * steps[0]["loss"]


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_the_script_trains_and_counts_batches_as_steps(train, dtype):
    assert "DTYPE = torch.bfloat16" in FILES["mixed.py"]
    script = FILES["mixed.py"].replace("DTYPE = torch.bfloat16", f"DTYPE = torch.{dtype}")
    steps = train("mixed.py", script)
    assert steps[-1]["step"] == 5 * 2048 // (2 * 16)
    assert steps[-1]["loss"] < 0.5 * steps[0]["loss"]
