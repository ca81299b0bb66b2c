"""A program that stands in no file, as a notebook's cells do."""

from __future__ import annotations

import json
import subprocess
import sys

CELLS = """
import json
import hpctrain
from torch import nn

def net(spec):
    return nn.Linear(spec.input_shape[0], spec.n_outputs)

tables = {
    "data": {"kind": "synthetic", "n_train": 500},
    "model": {"kind": net},
    "lr": {"base": 0.1},
    "train": {"epochs": 1, "device": "cpu"},
}
first = hpctrain.train(tables, out="run")
tables["train"]["epochs"] = 2
second = hpctrain.train(tables, out="run", resume="auto")
print(json.dumps([first.step, second.step, second.results["loss"] < first.results["loss"]]))
"""


def test_functions_defined_in_the_program_are_used(tmp_path):
    done = subprocess.run(
        [sys.executable, "-c", CELLS],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout.splitlines()[-1]) == [4, 8, True]
    assert 'kind = "__main__:net"' in (tmp_path / "run" / "config.toml").read_text()
