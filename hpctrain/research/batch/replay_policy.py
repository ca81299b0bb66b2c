"""Replay the batch sizes and learning rate factors of a recorded run.

batch_plan.jsonl has one line per decision, with the sample at which it starts, the batch size and
the learning rate factor. A step uses the last line at or before its first sample. Policies that
depend on measured times decide differently in every run. Replaying their plan with the same
configuration, seed and world size gives bitwise identical parameters.

A plan that is a list of [samples, batch size] in the configuration has no learning rate factors.
"""

from __future__ import annotations

import json
from bisect import bisect_right
from pathlib import Path
from typing import TYPE_CHECKING

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from hpctrain.batch.policy import Decision, PolicyInputs
from hpctrain.errors import ConfigError, check_format_version
from hpctrain.state import State

if TYPE_CHECKING:
    from hpctrain.batch.config import Replay

MAX_PLAN_BYTES = 256 << 20
PLAN_FILENAME = "batch_plan.jsonl"
"""Name of the batch plan file in a run directory."""
PLAN_FORMAT_VERSION = 1
"""Newest format version of the batch plan that can be read."""

# This checkpoint key must not change, so that earlier checkpoints still load.
_N_REPLAYED_KEY = "told"


def build_batch_size_replay(config: Replay) -> BatchSizeReplayPolicy:
    """Create a policy that repeats the batch sizes which an earlier run recorded.

    They are read from that run's batch_plan.jsonl, the batch plan, unless `batch.plan` lists them.

    Raises:
        ConfigError: the plan cannot be read, or starts with another batch size.
    """
    lines = load_recorded_batch_sizes(config)
    if isinstance(config.plan, str) and lines[0].batch_global != config.batch_global:
        path = Path(config.plan).expanduser()
        raise ConfigError(
            f"{path} starts with batch_global = {lines[0].batch_global}, but the "
            f"configuration has {config.batch_global}; "
            f"set batch.batch_global = {lines[0].batch_global}"
        )
    return BatchSizeReplayPolicy(lines)


def load_recorded_batch_sizes(config: Replay) -> list[RecordedBatchDecision]:
    """Read the batch sizes that an earlier run recorded in its batch_plan.jsonl.

    The config key `batch.plan` names that file, or the run directory that contains it, or lists
    the batch sizes itself.

    Raises:
        ConfigError: the file cannot be read or is not a valid plan.
    """
    if not isinstance(config.plan, str):
        return [
            RecordedBatchDecision(samples=samples, batch_global=batch, reason=f"{batch}: as listed")
            for samples, batch in config.plan
        ]
    path = Path(config.plan).expanduser()
    return read_batch_plan_file(path / PLAN_FILENAME if path.is_dir() else path)


class RecordedBatchDecision(BaseModel):
    """One recorded batch size decision: a line of a run's batch_plan.jsonl.

    Keys that are not needed to repeat the decision are ignored.
    """

    model_config = ConfigDict(frozen=True, strict=True, allow_inf_nan=False)

    samples: int = Field(ge=0)
    """Number of samples processed when this decision takes effect."""
    batch_global: int = Field(ge=1)
    lr_gain: float = Field(default=1.0, gt=0.0)
    """Learning rate factor of the decision (`Decision.gain`)."""
    reason: str = ""
    splits: bool | None = None
    """True if the run split batches to measure noise (`PolicyInputs.splits`); first line only."""
    lr_height: float | None = None
    """Learning rate factor of the budget schedule at this point; None if unchanged."""
    ends_at: int | None = None
    """Sample count at which the budget's decay completes and the run ends; None without decay."""


def read_batch_plan_file(path: Path) -> list[RecordedBatchDecision]:
    """Parse batch_plan.jsonl, the file in which a run records its batch size decisions.

    It checks that the sample counts at which the decisions take effect start at 0 and increase.

    Raises:
        ConfigError: the file cannot be read or is not a valid plan; the message names the line.
        NewerFormat: a newer hpctrain wrote it.
    """
    try:
        # A directory skips this check, because `read_text` raises a clearer error for it.
        if not path.is_dir() and (path.stat().st_size > MAX_PLAN_BYTES or not path.is_file()):
            raise OSError(f"it must be a regular file of at most {MAX_PLAN_BYTES >> 20} MiB")
        texts = path.read_text("utf-8").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(
            f"batch.plan: {path} cannot be read: {error}. Give a run's {PLAN_FILENAME} or folder"
        ) from None
    check_format_version(
        _read_format_version(texts[-1]) if texts else None, PLAN_FORMAT_VERSION, path
    )
    lines = [
        _parse_batch_plan_line(text, f"{path}:{number}")
        for number, text in enumerate(texts, start=1)
    ]
    if not lines or lines[0].samples != 0:
        problem = f"starts at sample {lines[0].samples}" if lines else "is empty"
        raise ConfigError(f"{path} {problem}; a plan starts at sample 0")
    for number in range(1, len(lines)):
        before = lines[number - 1].samples
        now = lines[number].samples
        if now <= before:
            raise ConfigError(
                f"{path}:{number + 1}: samples = {now} after {before}; they must increase"
            )
    return lines


class BatchSizeReplayPolicy:
    """Repeats the batch sizes and learning rate factors that an earlier run recorded.

    Args:
        lines: The plan's entries, as `read_batch_plan_file` returns them.
    """

    def __init__(self, lines: list[RecordedBatchDecision]) -> None:
        self._lines = lines
        self._starts = [line.samples for line in lines]
        self.n_replayed = 0

    def decide(self, seen: PolicyInputs) -> Decision:
        """Return the recorded batch size and learning rate factor for the next step.

        Raises:
            ConfigError: the recorded run split its batches differently to measure the noise.
        """
        splits = self._lines[0].splits
        if splits is not None and splits != seen.splits:
            if splits:
                raise ConfigError(
                    "batch.plan comes from a run that split some batches in two passes to measure "
                    'noise; set batch.measure = "on" to repeat it bit for bit'
                )
            raise ConfigError(
                "batch.plan comes from a run that did not split its batches to measure noise; "
                'drop batch.measure = "on" to repeat it bit for bit'
            )
        reached = bisect_right(self._starts, seen.samples)
        line = self._lines[reached - 1]
        if reached == self.n_replayed:
            return Decision(line.batch_global, line.lr_gain)
        self.n_replayed = reached
        reason = line.reason or f"{line.batch_global}: as recorded"
        return Decision(line.batch_global, line.lr_gain, reason, {"action": "replay"})

    def state(self) -> State:
        """Return how many recorded batch size decisions have been repeated, to checkpoint."""
        return State(counters={_N_REPLAYED_KEY: self.n_replayed})

    def load_state(self, state: State) -> None:
        """Restore the position in the recorded batch size decisions from a checkpoint."""
        self.n_replayed = int(state.counters.get(_N_REPLAYED_KEY) or 0)


def _read_format_version(text: str) -> object:
    try:
        return json.loads(text).get("format")
    except (ValueError, AttributeError):
        return None  # parsing the line reports the error, with the line number


def _parse_batch_plan_line(text: str, where: str) -> RecordedBatchDecision:
    """Parse one JSON line of batch_plan.jsonl into a recorded batch size decision.

    `where` is the file name and line number, for the error message.
    """
    try:
        return RecordedBatchDecision.model_validate_json(text)
    except ValidationError as error:
        first = error.errors()[0]
        key = "".join(f"{part}: " for part in first["loc"])
        raise ConfigError(f"{where}: {key}{first['msg']}; got {text}") from None
