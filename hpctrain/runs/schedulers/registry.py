"""The schedulers there are."""

from __future__ import annotations

import shutil

from hpctrain.runs.schedulers.base import Scheduler
from hpctrain.runs.schedulers.pbs import Pbs
from hpctrain.runs.schedulers.slurm import Slurm

SCHEDULERS: dict[str, Scheduler] = {"slurm": Slurm(), "pbs": Pbs()}
"""By the word in a site's profile."""


def here() -> Scheduler | None:
    """The one whose commands are on PATH. Local."""
    return next((one for one in SCHEDULERS.values() if any(map(shutil.which, one.commands))), None)
