"""Some of the scripts that `drawn_resumes.py` draws: four for each scheduler."""

from collections import Counter

import pytest
from torch.optim import lr_scheduler

from tests.trainings.drawn_resumes import SCHEDULERS, Job, Script, Stage, check_seeds, find_fault


@pytest.mark.ci_cases("0-8")
@pytest.mark.parametrize(("first", "end"), [(0, 8), (8, 24), (24, 44), (44, 64)])
def test_interrupted_scripts_end_as_plain_ones(first, end):
    faults, counts = check_seeds(range(first, end))
    assert not faults
    assert all(counts[name] for name in ("stopped", "killed", "same size", "resized"))


def resized_script(stages, jobs, *, samples=20, scheduler="CosineAnnealingWarmRestarts", **fields):
    defaults = {"tracks_loader": True, "fixed_epoch": None, "first_step": 1, "side_read": None}
    defaults |= {"rerun": Job(1), "sources": ("numpy_generator", "torch")}
    return Script(samples, scheduler=scheduler, stages=stages, jobs=jobs, **defaults | fields)


RARE_CASES = {
    "a nested loop that counts from 1 does not run out of batches": resized_script(
        (Stage("nested", 2, False, None), Stage("steps", 2, False, "reset momentum")),
        (Job(1, saves_at=12, dies_at=15), Job(3, saves_at=4, dies_at=8), Job(2)),
    ),
    "a loop over steps with a break keeps its place without a loader": resized_script(
        (Stage("epochs", 3, False, "shrink"), Stage("steps", 2, True, "halve the rate")),
        (Job(2, stops_at=21), Job(1)),
        samples=18,
        tracks_loader=False,
        first_step=0,
        rerun=Job(3),
    ),
    "a learning rate that is halved after a resized loop stays halved": resized_script(
        (
            Stage("epochs", 3, False, None),
            Stage("epochs", 2, False, "halve the rate"),
            Stage("epochs", 3, False, None),
        ),
        (Job(1, saves_at=52, dies_at=67), Job(2)),
    ),
    "a schedule follows a rounded epoch without a loader": resized_script(
        (
            Stage("nested", 3, False, "freeze"),
            Stage("epochs", 3, False, "halve the rate"),
            Stage("epochs", 2, False, None),
        ),
        (Job(3, stops_at=7), Job(1, saves_at=57, dies_at=91), Job(2)),
        scheduler="ChainedScheduler",
        tracks_loader=False,
        rerun=Job(3),
    ),
}


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("case", RARE_CASES)
def test_after_a_change_of_the_world_size(case, tmp_path):
    assert find_fault(RARE_CASES[case], tmp_path / "run", Counter()) is None


def test_every_scheduler_of_pytorch_is_drawn():
    assert set(lr_scheduler.__all__) - set(SCHEDULERS) == {"LRScheduler"}
