"""A sample of `python -m benchmarks.correctness.sixteen_loops`: each loop through one door, on 2 ranks."""

from __future__ import annotations

import pytest

from benchmarks.correctness.sixteen_loops import DOORS, LOOPS, distance, faults

SAMPLE = [(loop, list(DOORS)[number % len(DOORS)]) for number, loop in enumerate(LOOPS)]


@pytest.mark.parametrize(("loop", "door"), SAMPLE, ids=lambda one: getattr(one, "__name__", one))
def test_a_loop_as_people_write_it(loop, door, tmp_path):
    assert not faults(loop, door, 2, tmp_path)
    if door == "dense":
        assert distance(loop, 2, tmp_path) < 1e-9
