"""Every entry point answers `hpctrain profile`, and ends with the same weights as without it."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from hpctrain.cli.export_model import export
from hpctrain.profiling.flops import count_flops
from hpctrain.profiling.step_times import measure_steps
from hpctrain.profiling.trace import read_trace
from tests.support.framework_imports import SCRIPT_ENV
from tests.support.needs import framework_params

SCRIPT = Path(__file__).with_name("profiled_script.py")
LINEAR_FLOPS = 4 * 16 * 20 * 2
README_FLOPS = 32 * (4 * 64 * 128 + 6 * 128 * 10)


def final_weights(run):
    export(run, str(run / "final.safetensors"))
    return load_file(run / "final.safetensors")


@pytest.mark.parametrize(
    "entries",
    ["train replicas attach reconcile readme", *framework_params("lightning", "transformers")],
)
def test_a_profile_of_rank_1_changes_no_weight(entries, run_ranks, tmp_path):
    command = ["-m", "hpctrain", "run", "--ddp", SCRIPT, tmp_path, *entries.split()]
    done = run_ranks(2, *command, env=SCRIPT_ENV)
    assert done.returncode == 0, done.stderr
    for entry in entries.split():
        run = tmp_path / entry
        plain = final_weights(tmp_path / f"{entry}-plain")
        torch.testing.assert_close(final_weights(run), plain, rtol=0, atol=0)
        (file,) = run.glob("profiles/0001/*")
        assert file.name == "rank-00001.json.gz", file.read_text()
        trace = read_trace(file)
        assert len(trace.steps) == 3
        flops = count_flops(trace)
        assert flops.per_step == (README_FLOPS if entry == "readme" else LINEAR_FLOPS), entry
        assert not flops.uncounted
        times = measure_steps(trace)
        assert 0 < times.input_s < times.step_s - times.communication_s
        assert times.communication_s > 0 or entry in ("replicas", "reconcile")
