"""The [checkpoint] and [record] configuration sections."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from hpctrain.config_base import DurationS, Table


class CheckpointConfig(Table):
    """The [checkpoint] section: when to write checkpoints and how many to keep."""

    every_steps: int | None = Field(default=None, ge=1)
    """Write a checkpoint every this many steps."""
    every_s: DurationS | None = Field(default=None, gt=0)
    """Write a checkpoint when this much time has passed since the last one: seconds, or "30m". If
    neither this nor `every_steps` is set, the interval is 10 minutes.
    """
    at_end: bool = True
    """Write a checkpoint when training is complete. A run that stops early always writes one."""
    keep: int = Field(default=2, ge=1)
    """Number of checkpoints to keep. Older checkpoints are deleted after a new checkpoint is
    complete, or before the run's final checkpoint if the disk is full.
    """
    compact: bool = False
    """Save only the mean of the replicas and the sum of the residuals, so that the size of a
    checkpoint does not grow with the job. A resume is then not exact: it continues as after a
    change in the number of nodes. At each checkpoint, training waits for an all-reduce of that
    state.
    """
    on_error: Literal["continue", "stop"] = "continue"
    """Action when a checkpoint cannot be written (full disk): keep training ("continue") or exit
    with code 73 ("stop"). The previous checkpoint stays intact. If the final checkpoint fails, the
    run always exits with 73.
    """


class RecordConfig(Table):
    """The [record] section: logging to metrics.jsonl and TensorBoard, and the progress display."""

    every_steps: int = Field(default=10, ge=1)
    """Log a line to metrics.jsonl every this many steps, and for the first and last step. With a
    [[sync]] section, the replicas all-reduce their metrics every 16 steps, so lines are at least 16
    steps apart.
    """
    progress: Literal["auto", "bar", "plain", "none"] = "auto"
    """The progress display: a live bar, plain lines, or only the final summary. "auto" shows the
    bar on an interactive terminal, and plain lines otherwise (docs/guides/monitoring.md).
    """
    plain_every_s: DurationS = Field(default=5.0, gt=0)
    """Seconds between two plain progress lines."""
    tensorboard: bool = False
    """Also write TensorBoard event files into the run folder (needs the tensorboard extra)."""
