"""Finds the run that wrote a checkpoint, which may lie outside any run folder."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from hpctrain.errors import HpctrainError, UsageError
from hpctrain.launch.own_checkpoints.record import read_record
from hpctrain.launch.own_checkpoints.recording import complete_record
from hpctrain.launch.own_checkpoints.selection import choose_checkpoint
from hpctrain.runs.experiment import matching
from hpctrain.runs.experiment.launch_record import Launch, read_launch
from hpctrain.runs.status import read_status


def read_last_checkpoint(run: Path) -> str:
    """Return the path of the checkpoint that a run has last noted, or ""."""
    with suppress(HpctrainError, OSError):  # the path may be no run folder, or another user's
        if status := read_status(run):
            return status.own_checkpoint or ""
    return ""


def list_owners(checkpoint: str, run: Path) -> list[Path]:
    """List the runs beside `run` whose last checkpoint has this path."""
    others = (other for other in run.parent.glob("*") if other != run)
    return sorted(other for other in others if read_last_checkpoint(other) == checkpoint)


def check_checkpoint_owner(launch: Launch, pattern: str, run: Path, requested: Path | None) -> None:
    """Check that a run without a checkpoint of its own would not resume another experiment's.

    Raises:
        UsageError: The pattern's newest match belongs to a run with other arguments.
    """
    record = read_record(run)
    complete_record(record, pattern, run)
    newest = choose_checkpoint(record).newest
    owners = list_owners(newest.match.path, run) if newest else []
    if not newest or not owners or requested in [owner.resolve() for owner in owners]:
        return
    if all(matching.count_differences(launch, read_launch(owner)) for owner in owners):
        raise UsageError(
            f"{newest.match.path} is the checkpoint of {owners[0]}, a run with "
            f"{read_launch(owners[0]).describe()}, but this launch has {launch.describe()}. For a "
            "new experiment, give the program and --checkpoints another folder. To continue that "
            f"run instead, put {matching.format_continue_option(owners[0])} before the command"
        )
