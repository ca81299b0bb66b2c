"""Decides what a launch does if the script or a settings file of its run was edited.

An edit may be a bug fix or a new experiment, and only the person who launches knows which. All
functions are local, on rank 0.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Sequence
from pathlib import Path

from hpctrain.errors import UsageError, warn_user
from hpctrain.runs.account.job_records import find_submission_time_s
from hpctrain.runs.experiment.job_identity import JobIdentity
from hpctrain.runs.experiment.launch_record import Launch
from hpctrain.runs.experiment.matching import format_continue_option, has_script_ended
from hpctrain.runs.experiment.source_files import SourceFile, list_edited_files
from hpctrain.runs.status import read_status

NEW_RUN_VAR = "HPCTRAIN_NEW_AFTER_EDIT"
"""If it is 1, a launch that would be refused because of an edit begins a new run."""
_FOLLOW_UP_S = 600
"""The time within which a job script submits its follow-up job after the training has stopped."""


def wants_new_run() -> bool:
    """Return True if the user has asked for a new run after every edit.

    Raises:
        UsageError: `NEW_RUN_VAR` is neither 0 nor 1.
    """
    value = os.environ.get(NEW_RUN_VAR, "")
    if value not in ("", "0", "1"):
        raise UsageError(f"{NEW_RUN_VAR}={value}: give 1 for a new run after every edit, or 0")
    return value == "1"


def make_edit_error(edited: Sequence[SourceFile], run: Path, other_way: str = "") -> UsageError:
    """Return the refusal of a launch. `other_way` begins afresh where `NEW_RUN_VAR` cannot."""
    names = " and ".join(file.name for file in edited)
    way = other_way or f"put {NEW_RUN_VAR}=1 there, or export it once. The old run is kept"
    return UsageError(
        f"{names} changed after the launch of {run}. To continue that run, as after a bug fix, put "
        f"{format_continue_option(run)} before the command. To begin afresh, {way}"
    )


def must_begin_afresh(launch: Launch, earlier: Launch, run: Path) -> bool:
    """Return True if an edit makes this launch a new experiment, and False if it continues `run`.

    Raises:
        UsageError: A person has launched after an edit, and has not said which of the two is meant.
    """
    edited = list_edited_files(launch.files, earlier.files, run)
    job = launch.job
    if not edited or job.is_automatic or job.is_restart_of(earlier.job):
        return False
    if job.id and _is_unattended(job, earlier.job, edited, run):
        return False
    if wants_new_run():
        return True
    raise make_edit_error(edited, run)


def _is_unattended(
    job: JobIdentity, earlier: JobIdentity, edited: Sequence[SourceFile], run: Path
) -> bool:
    """Return True unless a person has queued the job after the edits, as far as that is known."""
    if find_submission_time_s() is not None:  # `hpctrain submit` has looked for earlier edits
        return True
    from hpctrain.runs.schedulers.registry import SCHEDULERS  # most launches never need it

    scheduler = SCHEDULERS["slurm" if "SLURM_JOB_ID" in os.environ else "pbs"]
    queued_s = scheduler.get_queue_time_s(job.id)
    if queued_s is not None:
        # The scheduler leaves out the fraction of the second.
        was_queued_before = all(file.modified_s > queued_s + 1 for file in edited)
        return was_queued_before or _is_follow_up(queued_s, earlier, edited, run)
    if has_script_ended(run):
        return False
    warn_user(
        f"warning: {edited[0].name} has changed, and the scheduler does not say whether this job "
        f"was queued before that, so it continues {run}"
    )
    return True


def _is_follow_up(
    queued_s: float, earlier: JobIdentity, edited: Sequence[SourceFile], run: Path
) -> bool:
    """Return True if the run's last job has submitted this one, from its node and in its time."""
    host = os.environ.get("SLURM_SUBMIT_HOST") or os.environ.get("PBS_O_HOST", "")
    status = read_status(run)
    if not status or host.partition(".")[0] != earlier.values.get("host") or has_script_ended(run):
        return False
    # On a single machine, a person submits from there too, but usually edits after the stop.
    was_training = all(file.modified_s <= status.updated_s for file in edited)
    return was_training and queued_s <= status.updated_s + _FOLLOW_UP_S


def set_aside(run: Path) -> None:
    """Rename a run that no job holds, so that a new one can begin under its name."""
    names = (run.with_name(f"{run.name}.before-edit-{number}") for number in itertools.count(1))
    aside = next(name for name in names if not name.exists())
    run.rename(aside)
    warn_user(f"this launch begins afresh after an edit, and the old run is now {aside}")
