"""Runs of top-k under FSDP2 that 0.13.0 stopped resume on their two nodes of two ranks.

`make.py.txt` in the release's folder made them, and `sharded.py.txt` is their script.
"""

from __future__ import annotations

import json
import shutil

import pytest
import torch
from safetensors.torch import load_file

from hpctrain.cli.main import run_command_line
from tests.faults.conftest import Jobs
from tests.released import restored
from tests.released.arithmetic import rounds_alike
from tests.support.stored_runs import RELEASED, stored_path

pytestmark = pytest.mark.skipif(
    torch.__version__ < "2.6", reason="fully_shard is public from torch 2.6 on"
)
RELEASE = "0.13.0"
EXPECTED = json.loads((RELEASED / RELEASE / "expected.json").read_text())
HEAD_SHAPES = {"fsdp-low-rank": (61, 8), "fsdp-language": (2001, 3)}


@pytest.mark.parametrize("name", HEAD_SHAPES)
def test_a_sharded_run_keeps_its_residuals_and_settings(jobs: Jobs, name):
    run = shutil.copytree(stored_path(RELEASE) / name, jobs.folder / "run")
    shutil.copy(stored_path(RELEASE) / "inputs/sharded.py", jobs.folder)
    job = jobs.command(4, "run", "--out", str(run), restored.__file__, "sharded.py", name)
    assert job.wait() == 0, job.text()
    assert restored.NOTICE not in job.text()
    restored.assert_restored(restored.read_script_recording(jobs.folder), f"{RELEASE}/{name}")

    stored = EXPECTED["scripts"][name]
    # The list of losses is restored with the script's variables. The next two follow from the
    # checkpoint and one exchange, and later selections depend on the processor's rounding.
    certain = stored["stopped"] + 2
    is_bitwise = rounds_alike(EXPECTED)
    for rank, expected in enumerate(stored["results"]):
        found = json.loads((jobs.folder / f"result.{rank}.json").read_text())
        assert found["losses"][:certain] == pytest.approx(expected["losses"][:certain], rel=1e-3)
        assert found["losses"] == pytest.approx(expected["losses"], rel=5e-2)
        if is_bitwise:
            assert found == expected


@pytest.mark.parametrize("name", HEAD_SHAPES)
def test_a_stopped_sharded_run_is_exported_whole(name, tmp_path, capsys):
    run = shutil.copytree(stored_path(RELEASE) / name, tmp_path / "run")
    assert run_command_line(["export", str(run)]) == 0, capsys.readouterr()
    (checkpoint,) = run.glob("checkpoints/step-*")
    files = [load_file(checkpoint / f"rank-{rank:05d}.safetensors") for rank in (0, 1)]
    head = torch.cat([file["model.0/param.3.weight"] for file in files]).view(HEAD_SHAPES[name])
    assert torch.equal(load_file(run / "model.safetensors")["3.weight"], head)
