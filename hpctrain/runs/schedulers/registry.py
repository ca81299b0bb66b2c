"""The supported batch schedulers by name, and detection of the one on this machine."""

from __future__ import annotations

import shutil

from hpctrain.runs.schedulers.base import Scheduler
from hpctrain.runs.schedulers.pbs import PbsScheduler
from hpctrain.runs.schedulers.slurm import SlurmScheduler

SCHEDULERS: dict[str, Scheduler] = {"slurm": SlurmScheduler(), "pbs": PbsScheduler()}
"""The schedulers by the name that a site profile uses."""


def detect_scheduler() -> Scheduler | None:
    """Return the batch scheduler whose commands are on PATH, or None."""
    for scheduler in SCHEDULERS.values():
        if any(shutil.which(command) for command in scheduler.commands):
            return scheduler
    return None
