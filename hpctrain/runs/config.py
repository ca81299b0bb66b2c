"""What the tables [checkpoint] and [record] may say."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from hpctrain.config_base import DurationS, Table


class CheckpointConfig(Table):
    """The table [checkpoint]: when to save, how many to keep."""

    every_steps: int | None = Field(default=None, ge=1)
    """Save after every so many steps."""
    every_s: DurationS | None = Field(default=None, gt=0)
    """Save when so much time has passed since the last save: seconds, or "30m"; every 10 minutes
    where neither this nor `every_steps` is given."""
    at_end: bool = True
    """Save when training is complete. A run that is stopped early saves in any case."""
    keep: int = Field(default=2, ge=1)
    """How many checkpoints to keep; older ones are deleted after a new one is complete, or before
    the run's last one where the disk is full."""
    on_error: Literal["continue", "stop"] = "continue"
    """A save that fails (full disk) leaves the previous checkpoint as it is; the run then goes on
    ("continue") or ends with exit code 73 ("stop"). A run whose last save fails always ends so."""


class RecordConfig(Table):
    """The table [record]: what a run writes down and shows."""

    every_steps: int = Field(default=10, ge=1)
    """A line in metrics.jsonl every so many steps, and for the first and last step. Replicas of
    [[sync]] hear from each other every 16 steps, so they have no more lines than that."""
    progress: Literal["auto", "bar", "plain", "none"] = "auto"
    """What is shown: a live bar, plain lines, nothing but the summary; auto takes the bar for a
    person at a terminal, else plain lines (docs/operations.md has the rule)."""
    plain_every_s: DurationS = Field(default=5.0, gt=0)
    """Seconds between two plain lines."""
    tensorboard: bool = False
    """Also write TensorBoard event files into the run folder (needs the tensorboard extra)."""
