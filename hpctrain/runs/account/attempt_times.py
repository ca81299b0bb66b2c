"""The times that rank 0 measures during one attempt (launch) and stores in node_hours.json."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal, NamedTuple

Activity = Literal["startup", "steps", "checkpoints", "outside_steps"]


class CheckpointTime(NamedTuple):
    """When a checkpoint was taken. A resume from it repeats the steps after that moment."""

    step: int
    steps_s: float
    """The seconds that the attempt had spent in steps."""
    time_s: float
    """The Unix time."""


@dataclass
class AttemptTimes:
    """The breakdown of one attempt's time on rank 0, from `began_s` to `progress_s`."""

    nodes: int
    """The nodes that train, without spare nodes."""
    began_s: float
    """The Unix time at which the process started, or ended its previous training."""
    progress_s: float
    """The Unix time at which the latest measured activity ended."""
    first_step: int = 0
    """The step of the checkpoint from which the attempt resumed."""
    last_step: int = 0
    follows_training: bool = False
    """True if an earlier training in this process has already counted the job's start-up time."""
    submitted_s: float | None = None
    """The Unix time at which `hpctrain submit` queued the job, if it did."""
    seconds: dict[Activity, float] = field(default_factory=dict)
    step_parts: dict[str, float] = field(default_factory=dict)
    """The seconds of "input", "communication" and "computing" that were measured in steps, and
    the "total" of these steps.
    """
    checkpoints: list[CheckpointTime] = field(default_factory=list)
    outcome: str = ""
    """How the attempt ended if it completed or stopped; "" if it runs, failed or was killed."""
    untracked_ranks: int = 0
    """The world size of a program with its own checkpoints, whose steps are not measured."""
