"""A sample of the sixteen-loops benchmark: each loop through one entry point, on 2 ranks."""

from __future__ import annotations

import pytest

from benchmarks.correctness.sixteen_loops import LOOPS, MODES, find_faults, weight_distance

SAMPLE = [(loop, list(MODES)[number % len(MODES)]) for number, loop in enumerate(LOOPS)]


@pytest.mark.ci_cases("vae-topk", "time_sequence_prediction-reconcile", "actor_critic-dense")
@pytest.mark.parametrize(
    ("loop", "entry_point"), SAMPLE, ids=lambda value: getattr(value, "__name__", value)
)
def test_a_typical_training_loop_works(loop, entry_point, tmp_path):
    assert not find_faults(loop, entry_point, 2, tmp_path)
    if entry_point == "dense":
        assert weight_distance(loop, 2, tmp_path) < 1e-9
