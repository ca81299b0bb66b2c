"""Scripts whose state differs between ranks, or lies inside DDP, resume exactly on two ranks."""

from __future__ import annotations

from pathlib import Path

import pytest
from safetensors.torch import load_file

from hpctrain.errors import ConfigError, DataError
from hpctrain.runs.checkpoint import manifest, restore
from hpctrain.runs.model_export import export_model
from hpctrain.runs.resume_warnings import read_resume_warnings
from tests.support.resuming import mlp

ROOT = Path(__file__).resolve().parents[2]


def test_distributed_scripts_resume_exactly_or_explain_why_not(run_ranks, tmp_path):
    done = run_ranks(2, "-m", "tests.trainings.distributed_cases", tmp_path, cwd=ROOT)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count(": exact") == 13
    assert "ShardedAccumulation: exact, stopped after 10" in done.stdout

    warnings = {case.name: read_resume_warnings(case / "stopped") for case in tmp_path.iterdir()}
    assert not any(warnings.values()), warnings
    assert done.stderr.count("although they must be equal") == 3  # the three starts of Drifts
    assert "differ from those of rank 0 (2.bias)" in done.stderr

    def newest(case):
        return manifest.find_latest_checkpoint(tmp_path / case / "stopped" / "checkpoints").path

    for case in ("experts", "zero", "fsdp1"):
        with pytest.raises(ConfigError, match="resume with 2 ranks"):
            restore.load_checkpoint_states(newest(case), 0, 3)
    for case in ("powersgd", "Drifts"):
        assert "model.0" in restore.load_checkpoint_states(newest(case), 0, 3)

    export_model(newest("compiled_ddp"), tmp_path / "model")
    assert load_file(tmp_path / "model").keys() == mlp().state_dict().keys()
    with pytest.raises(DataError, match="flat shards of FSDP1"):
        export_model(newest("fsdp1"), tmp_path / "model")
    with pytest.raises(DataError, match="differ between the ranks"):
        export_model(newest("experts"), tmp_path / "model")
