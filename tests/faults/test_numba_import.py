"""A process imports numba only when it runs one of the kernels."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

CONFIG = """
[data]
kind = "digits"
[model]
kind = "mlp"
widths = [520, 520]
[lr]
base = 0.01
[batch]
batch_global = 16
[train]
steps = 2
device = "cpu"
"""
LOCAL = '[exchange]\nkind = "none"\n[[sync]]\nevery = 1\n'
COMPRESSED = {
    "int4": '[exchange]\nwire_dtype = "int4"',
    "topk": '[exchange]\nkind = "topk"',
    "average": LOCAL + 'kind = "average"\nwire_dtype = "int4"',
    "qsparse": LOCAL + 'kind = "qsparse"',
}
PROGRAM = """
import sys

def without_numba(what):
    assert not {"numba", "llvmlite"} & set(sys.modules), f"{what} has imported numba"

import hpctrain
without_numba("import hpctrain")

from hpctrain.cli.main import run_command_line
checks = [["check", name, "--ranks", "4"] for name in sys.argv[1:]]
for command in (["--help"], *checks):
    try:
        code = run_command_line(command)
    except SystemExit as leaving:
        code = leaving.code
    assert not code, command
    without_numba(command)

import torch
from hpctrain.config.loader import load_config
from hpctrain.exchange import Dense
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import TrainCommandOptions, ProcessGroupInfo
from hpctrain.transport.threads import run_threads
from pathlib import Path

dense, options = load_config(Path("dense.toml")), TrainCommandOptions(out=Path("dense"))
run_threads(2, lambda comm: run_training(ProcessGroupInfo(comm), dense, options))
without_numba("a dense run")

def train(begin):
    model = torch.nn.Linear(520, 520)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with begin(model, optimizer):
        model(torch.ones(520)).sum().backward()
        optimizer.step()

run_threads(1, lambda comm: train(lambda *given: hpctrain.track(*given, out="track", comm=comm)))
without_numba("track")
run_threads(2, lambda comm: train(lambda *given: hpctrain.attach(*given, comm=comm)))
without_numba("attach")

int4 = Dense(wire_dtype="int4")
run_threads(2, lambda comm: train(lambda *given: hpctrain.attach(*given, int4, comm)))
assert "hpctrain.compress.int4.codec_numba" in sys.modules
"""


@pytest.mark.cold
def test_numba_is_imported_only_where_a_kernel_runs(tmp_path):
    (tmp_path / "dense.toml").write_text(CONFIG)
    for name, tables in COMPRESSED.items():
        (tmp_path / f"{name}.toml").write_text(CONFIG + tables)
    cache = tmp_path / "cache"
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, *(f"{name}.toml" for name in COMPRESSED)],
        cwd=tmp_path,
        env=os.environ | {"OMP_NUM_THREADS": "1", "NUMBA_CACHE_DIR": str(cache)},
        capture_output=True,
        text=True,
        check=False,
        timeout=300,
    )
    assert done.returncode == 0, done.stderr
    assert not cache.exists()
