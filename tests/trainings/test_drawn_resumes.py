"""Some of the scripts that `drawn_resumes.py` draws: four for each scheduler."""

import pytest
from torch.optim import lr_scheduler

from tests.trainings.drawn_resumes import SCHEDULERS, check_seeds


@pytest.mark.ci_cases("0")
@pytest.mark.parametrize("first", range(0, 64, 16))
def test_interrupted_scripts_end_as_plain_ones(first):
    faults, counts = check_seeds(range(first, first + 16))
    assert not faults
    assert all(counts[name] for name in ("stopped", "killed", "same size", "resized"))


def test_seeds_that_once_exposed_rare_bugs_pass():
    faults, _ = check_seeds([131, 243, 451, 704])
    assert not faults


def test_every_scheduler_of_pytorch_is_drawn():
    assert set(lr_scheduler.__all__) - set(SCHEDULERS) == {"LRScheduler"}
