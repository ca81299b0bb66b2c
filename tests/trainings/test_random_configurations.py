"""Some of the random configurations that benchmarks/correctness/random_configurations.py draws."""

import pytest

from benchmarks.correctness.random_configurations import run_trial_in_fork


@pytest.mark.parametrize("number", [211, 226, 235, 251, 252])
def test_a_run_that_was_stopped_ends_as_the_undisturbed_one(number):
    result = run_trial_in_fork(0, number)
    assert result["good"], result
