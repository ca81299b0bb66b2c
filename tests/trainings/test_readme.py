"""README.md: four lines in a script with DDP, and how to leave again."""

from __future__ import annotations

import json
import re
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch import nn

from hpctrain.runs.checkpoint.manifest import latest
from hpctrain.runs.export import export_model

ROOT = Path(__file__).resolve().parents[2]
SCRIPT = ROOT / "docs" / "examples" / "ddp.py"


def without_the_lines_of_the_readme(script: str) -> str:
    (diff,) = re.findall(r"^```diff\n(.*?)^```", (ROOT / "README.md").read_text(), re.S | re.M)
    assert len(re.findall(r"^\+", diff, re.M)) == 4
    for hunk in re.split(r"^@@.*\n", diff, flags=re.M):
        lines = [line or " " for line in hunk.splitlines()]
        before, after = (
            "".join(f"{line[1:]}\n" for line in lines if line[0] != other) for other in "+-"
        )
        assert script.count(after) == 1
        script = script.replace(after, before)
    return script


def test_without_its_lines_nothing_of_hpctrain_is_left():
    _, _, code = without_the_lines_of_the_readme(SCRIPT.read_text()).split('"""')
    assert not re.search("hpctrain|track", code)
    assert "in range(10):" in code


def test_its_script_trains_and_leaves_a_model_for_plain_pytorch(run_ranks, tmp_path):
    out = tmp_path / "run"
    ended = run_ranks(2, "-m", "hpctrain", "run", "--ddp", "--out", out, SCRIPT)
    assert ended.returncode == 0, ended.stderr
    assert json.loads((out / "status.json").read_text())["epoch"] == 10

    export_model(latest(out / "checkpoints").path, out / "model.safetensors")
    net = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
    net.load_state_dict(load_file(out / "model.safetensors"))
    from sklearn.datasets import load_digits

    digits = load_digits()
    found = net(torch.tensor(digits.data / 16).float()).argmax(1)
    assert (found == torch.tensor(digits.target)).float().mean() > 0.97
