"""`hpctrain check --ranks N`: what each rank will need, without MPI."""

from __future__ import annotations

import re

import pytest

from hpctrain.analysis.memory_estimate import estimate_rank_memory
from hpctrain.config.loader import load_config_from_dict
from hpctrain.errors import BackendError, DataError

RUN = {
    "data": {"kind": "digits"}, "model": {"kind": "mlp", "widths": [1000, 1000]},
    "optimiser": {"kind": "adamw"}, "lr": {"base": 0.01}, "train": {"steps": 1},
}  # fmt: skip
PARAMETERS_MB = 4e-6 * (64 * 1000 + 1000 + 1000**2 + 1000 + 10 * 1000 + 10)


def parts(**overrides):
    text = estimate_rank_memory(load_config_from_dict(RUN | overrides), 4)[0]
    assert "on each of 4 ranks" in text
    return {name: float(mb) for name, mb in re.findall(r"(\w+) ([\d.]+) MB", text)}


def test_the_estimate_counts_parameters_gradients_and_optimizer_state():
    sizes = parts()
    assert sizes["parameters"] == sizes["gradients"] == pytest.approx(PARAMETERS_MB, abs=0.1)
    assert sizes["optimizer"] == pytest.approx(2 * PARAMETERS_MB, abs=0.1)
    sharded = parts(optimiser={"kind": "adamw", "sharded": True})
    assert sharded["optimizer"] == pytest.approx(PARAMETERS_MB / 2, abs=0.1)


def test_a_replayed_batch_plan_gets_an_estimate_too(tmp_path):
    (tmp_path / "plan").write_text('{"samples": 0, "batch_global": 32}')
    plan = {"kind": "replay", "plan": str(tmp_path / "plan"), "batch_global": 32}
    assert parts(batch=plan)["parameters"] == pytest.approx(PARAMETERS_MB, abs=0.1)


def test_missing_data_raise_the_same_error_as_in_training():
    with pytest.raises(DataError, match="not found"):
        parts(data={"kind": "idx", "folder": "nowhere"})


def test_an_oversized_model_is_reported_as_in_a_run():
    with pytest.raises(BackendError, match="the memory of the node does not suffice"):
        parts(model={"kind": "mlp", "widths": [10**15]})
