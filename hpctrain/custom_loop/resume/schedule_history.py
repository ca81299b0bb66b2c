"""Remembers how a job has declared its schedules, so that the next job can tell what has changed.

A checkpoint's scheduler does not show that, because the loop may change its settings too.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Any

from hpctrain.custom_loop.resume.loop_record import LoopRecord

Settings = dict[str, Any]
"""A scheduler's numbers and strings, by their path in its `state_dict()`."""


@dataclass
class ScheduleHistory:
    """The declarations of this job, and of the one that wrote its checkpoint. All local."""

    declared: dict[str, list[Settings]] = field(default_factory=dict)
    """By name and class. A variable may hold another scheduler in each stage of the training."""
    saved: dict[str, list[Settings]] = field(default_factory=dict)
    saved_numbers: dict[str, dict[str, int]] = field(default_factory=dict)
    """The whole numbers that the functions of each tracked `LambdaLR` used."""
    length: float = 0
    """The end of the latest outermost loop; 0 if it is unknown."""
    length_ratio: float = 1
    """The new end of the checkpoint's outermost loop, divided by its old one."""
    counts_epochs: bool = False
    """True if `length_ratio` compares numbers of epochs."""
    is_restart: bool = False
    """True if a submission has started this job to continue its earlier one."""

    def note(self, label: str, settings: Settings) -> None:
        """Record the settings with which this job has created a scheduler."""
        known = self.declared.setdefault(label, [])
        if settings not in known:
            known.append(settings)

    def declare_length(self, end: float, *, counts_epochs: bool, is_saved_loop: bool) -> None:
        """Record the end of an outermost loop that begins now."""
        if is_saved_loop and self.length > 0:
            self.length_ratio = end / self.length
            self.counts_epochs = counts_epochs
        self.length = float(end)

    def is_rest(self, old: Any, new: Any, step: int) -> bool:
        """Return True if a scheduler at `step` is given only the rest of its `old` length.

        A script with its own resume code does that, as in `T_max=epochs - start_epoch`.
        """
        if not (type(old) is int and 0 < step < old and self.length and self.length_ratio == 1):
            return False
        n_finished = step * self.length // old  # in iterations of the outermost loop
        return bool(new == old - step or new == old - old * n_finished / self.length)

    def load_record(self, record: LoopRecord, *, is_restart: bool) -> None:
        """Read the declarations of the job that wrote a checkpoint."""
        # The first job's settings stand in for those that a checkpoint lacks.
        first = json.loads(record.get("setup", "{}"))
        self.saved = {label: [settings] for label, settings in first.items()}
        self.saved |= json.loads(record.get("schedules", "{}"))
        self.saved_numbers = json.loads(record.get("lambdas", "{}"))
        self.length = record.get("length", 0)
        self.is_restart = is_restart
