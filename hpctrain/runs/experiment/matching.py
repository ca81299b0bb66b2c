"""Decides which run a launch may continue. All functions are local, on rank 0."""

from __future__ import annotations

import glob
import os
import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

from hpctrain.errors import UsageError, warn_user
from hpctrain.runs.experiment.arguments import Difference, list_differences
from hpctrain.runs.experiment.launch_record import Launch, read_launch
from hpctrain.runs.experiment.source_files import list_edited_files
from hpctrain.runs.nested_runs import SCRIPT_UNFINISHED_FILE
from hpctrain.runs.run_folder import relative_to_cwd
from hpctrain.runs.status import get_process_identity, read_status

CONTINUE_VAR = "HPCTRAIN_CONTINUE"
"""Names a run folder that this launch continues, despite other arguments or an edit."""
_PATH_OR_TIME = re.compile(r"(^|=)/|(\d[-_:T]?){6}")
_MAX_REPORTED_RUNS = 3

_continued_runs: set[Path] = set()
"""The runs that this process has continued on request. Its later trainings continue theirs too."""


def find_requested_run(start: Path = Path(), value: str = "") -> Path | None:
    """Return the real path of the run that `value` or `CONTINUE_VAR` names, relative to `start`.

    Raises:
        UsageError: It names no folder.
    """
    value = value or os.environ.get(CONTINUE_VAR, "")
    if not value:
        return None
    folder = start / os.path.expanduser(value)
    # A grid has only folders with this prefix, and a queued job has only its own folder.
    prefix = glob.escape(str(folder))
    if not (folder.is_dir() or glob.glob(f"{prefix}.job") or glob.glob(f"{prefix}-[!0-9]*")):
        raise UsageError(
            f"{CONTINUE_VAR}={value}: no such folder. Give the run to continue, as in "
            f"{CONTINUE_VAR}=runs/train-001, or unset the variable"
        )
    return folder.resolve()


def check_requested_run_is_among(requested: Path, base: Path, names: re.Pattern[str]) -> None:
    """Check that the run to continue is one that a launch without a named folder could have begun.

    Raises:
        UsageError: It is not, perhaps because the variable is left from another script.
    """
    if requested.parent != base.resolve() or not names.fullmatch(requested.name):
        raise UsageError(
            f"{CONTINUE_VAR} names {relative_to_cwd(requested)}, which this launch would not "
            "choose by itself. Give that folder with --out too, or unset the variable"
        )


def is_continued(requested: Path | None) -> bool:
    """Return True if a training of this process has continued the requested run."""
    return requested in _continued_runs


def format_continue_option(run: Path) -> str:
    """Return the assignment with which a user continues a run."""
    return f"{CONTINUE_VAR}={shlex.quote(str(relative_to_cwd(run)))}"


def count_differences(launch: Launch, earlier: Launch, named_folder: Path | None = None) -> int:
    """Count what sets the experiments of two launches apart; 0 if they are one, or may be."""
    differences = _list_unexplained(launch, earlier, named_folder)
    return len(differences) + _is_other_task(launch, earlier, named_folder)


def _list_unexplained(launch: Launch, earlier: Launch, folder: Path | None) -> list[Difference]:
    """List the differences of two launches that do not just follow from their jobs."""
    differences = []
    if launch.arguments is not None and earlier.arguments is not None:
        differences = list_differences(earlier.arguments, launch.arguments, folder)
    if earlier.files is None:
        differences = [each for each in differences if not each.only_reveals_masked()]
    if _has_other_configuration(launch, earlier, is_named=folder is not None):
        differences.append(Difference("", [earlier.config_file], [launch.config_file]))
    return [each for each in differences if not launch.job.explains(each, earlier.job)]


def _has_other_configuration(launch: Launch, earlier: Launch, *, is_named: bool) -> bool:
    """Return True if two launches name different files that describe different trainings."""
    # If the earlier file is gone, this may be the same one, renamed and edited.
    if launch.config_file in ("", earlier.config_file) or not os.path.exists(earlier.config_file):
        return False
    # A user who names the run may continue it with other methods or another batch size.
    return launch.subject != earlier.subject if is_named else launch.settings != earlier.settings


def _is_other_task(launch: Launch, earlier: Launch, named_folder: Path | None) -> bool:
    """Return True for two tasks of a job array, whose script may read its index from a variable."""
    job, other = launch.job, earlier.job
    # An array that is submitted again for the unfinished folders may number them anew.
    is_comparable = named_folder is None or job.array == other.array
    return is_comparable and bool(job.task and other.task) and job.task != other.task


def has_script_ended(run: Path) -> bool:
    """Return True if a run is complete, and its script has no further trainings to do."""
    status = read_status(run)
    is_complete = status is not None and status.state == "complete"
    return is_complete and not (run / SCRIPT_UNFINISHED_FILE).exists()


def _is_restart(launch: Launch, earlier: Launch, run: Path) -> bool:
    """Return True if a launch with other arguments repeats the earlier one in a later attempt."""
    if not launch.job.is_restart_of(earlier.job):
        return False
    if not has_script_ended(run):
        return True
    # A job script that skips its finished launches has gone on to the next experiment, unless only
    # a scratch path or a time is new.
    return all(
        len(each.before) == len(each.after)
        and all(_PATH_OR_TIME.search(word) for word in set(each.after) - set(each.before))
        for each in _list_unexplained(launch, earlier, run)
    )


def check_same_experiment(
    launch: Launch, earlier: Launch, run: Path, requested: Path | None
) -> None:
    """Check that a launch may continue the run in the folder that it has named.

    Args:
        launch: The present launch.
        earlier: The launch that has last opened the run.
        run: A run folder with a checkpoint.
        requested: The result of `find_requested_run`.

    Raises:
        UsageError: The run belongs to another experiment.
    """
    if requested and (run.resolve().is_relative_to(requested) or requested in _continued_runs):
        _continued_runs.add(requested)
        return
    if count_differences(launch, earlier, run) and not _is_restart(launch, earlier, run):
        raise UsageError(
            f"{run} holds a run with {earlier.describe()}, but this launch has "
            f"{launch.describe()}. Give a new experiment another folder. To continue this run "
            f"instead, for example with more epochs, put {format_continue_option(run)} before the "
            "command"
        )


def choose_own_run(launch: Launch, runs: Sequence[Path], resumable: Sequence[Path]) -> Path | None:
    """Return the run that a launch without a named folder continues, and report any passed over.

    Args:
        launch: The present launch.
        runs: All runs with this launch's name, the newest first.
        resumable: Those of them that are unfinished and have a checkpoint.
    """
    if not resumable:
        return None
    launches = {run: read_launch(run) for run in runs}
    known = {run: each for run, each in launches.items() if _can_compare(launch, each)}
    closest = list_closest_runs(launch, known)
    own = [run for run in resumable if run in closest]
    unknown = [run for run in resumable if run not in known]
    chosen = next(iter(own or unknown), None)
    newer = resumable[: resumable.index(chosen)] if chosen else resumable
    unedited = (run for run in newer if not _is_edited(launch, launches[run], run))
    report_passed_over({run: launches[run] for run in unedited})
    return chosen


def report_passed_over(launches: Mapping[Path, Launch]) -> None:
    """Tell the user how to continue the first few of some runs that other launches have begun."""
    for run in list(launches)[:_MAX_REPORTED_RUNS]:
        warn_user(
            f"{run} is not continued, because it was launched with {launches[run].describe()}. To "
            f"continue it all the same, put {format_continue_option(run)} before the command"
        )


def _is_edited(launch: Launch, earlier: Launch, run: Path) -> bool:
    """Return True if only its files set a launch apart from a run of another submission."""
    if count_differences(launch, earlier) or launch.job.is_restart_of(earlier.job):
        return False
    return bool(list_edited_files(launch.files, earlier.files, run))


def _can_compare(launch: Launch, earlier: Launch) -> bool:
    has_arguments = launch.arguments is not None and earlier.arguments is not None
    return has_arguments or bool(launch.settings and earlier.settings)


def list_closest_runs(launch: Launch, launches: Mapping[Path, Launch]) -> list[Path]:
    """Return the runs, complete or not, that are likeliest to be this launch's experiment.

    A job may launch several experiments, so its restart cannot take just any of that job's runs.
    Likewise, an edited configuration or script takes a run only if none has exactly its text.
    """
    distances = {}
    for run, earlier in launches.items():
        n_differences = count_differences(launch, earlier)
        has_other_settings = bool(earlier.settings) and earlier.settings != launch.settings
        if has_other_settings and launch.arguments is not None and _is_of_this_process(run):
            continue  # the script has gone on to its next configuration
        if not n_differences or launch.job.is_restart_of(earlier.job):
            # Another time matters less than another fold, also within `--tag fold1-20250131`.
            differences = _list_unexplained(launch, earlier, None)
            n_parts = sum(each.count_changed_parts() for each in differences)
            is_edited = has_other_settings or _is_edited(launch, earlier, run)
            distances[run] = (n_parts, n_differences, is_edited)
    return [run for run, distance in distances.items() if distance == min(distances.values())]


def _is_of_this_process(run: Path) -> bool:
    status = read_status(run)
    identity = get_process_identity()
    return status is not None and (status.host, status.pid) == (identity["host"], identity["pid"])
