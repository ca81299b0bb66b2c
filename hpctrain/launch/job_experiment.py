"""Gives each submitted experiment its own run folder, and refuses that of another experiment.

A job may wait for days before it opens its run, so the job's folder records what was submitted.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import reduce
from pathlib import Path

from pydantic import ValidationError

from hpctrain.config.launch_description import describe_configured_launch
from hpctrain.config.loader import load_config
from hpctrain.errors import ConfigError, warn_user
from hpctrain.launch.job_spec import BatchJob, parse_env_assignments
from hpctrain.launch.submit_options import SubmitRequest
from hpctrain.launch.track_detection import calls_track
from hpctrain.runs.checkpoint.atomic_io import PRIVATE_MODE, write_atomic
from hpctrain.runs.experiment import edits, matching
from hpctrain.runs.experiment.arguments import find_script_arguments
from hpctrain.runs.experiment.job_identity import JobIdentity
from hpctrain.runs.experiment.launch_record import (
    Launch,
    describe_launch,
    list_program_arguments,
    read_launch,
)
from hpctrain.runs.experiment.source_files import (
    SourceFile,
    list_edited_files,
    read_again,
    read_source_files,
)
from hpctrain.runs.lock.select_run_folder import RUNS_DIR, has_checkpoint
from hpctrain.runs.run_folder import RunFolder, make_write_error
from hpctrain.runs.size_limited_read import read_json_object
from hpctrain.runs.status import read_status

_LAUNCHES_FILE = "launches.json"
"""In a job's folder, the latest submission for each run folder."""


def find_continued_run(request: SubmitRequest) -> str:
    """Return the value of `CONTINUE_VAR` from --env or from the submitting shell; "" if unset."""
    return {**os.environ, **parse_env_assignments(request.env)}.get(matching.CONTINUE_VAR, "")


def choose_job_name(
    request: SubmitRequest,
    default: str,
    script: str,
    is_queued: Callable[[str], bool] = lambda _: False,
) -> str:
    """Return the name of a job that has none: `default`, or `default-2` for a second experiment.

    Args:
        request: The submission, which gives neither a name nor a run folder.
        default: The name that follows from its script or its configuration.
        script: The name of its script, or "".
        is_queued: Tells whether a job of some name waits or runs.

    Raises:
        UsageError: The run that the user wants to continue is not one of this name, or the files
            of this experiment's run were edited.
    """
    pattern = re.compile(rf"{re.escape(default)}(-\d+)?")
    if requested := matching.find_requested_run(value=find_continued_run(request)):
        matching.check_requested_run_is_among(requested, RUNS_DIR, pattern)
        return requested.name
    taken = {path.name.removesuffix(".job") for path in RUNS_DIR.glob(f"{default}*")}
    # Numbers with leading zeros belong to runs that were launched without a job.
    numbered = {name for name in taken if re.fullmatch(rf"{re.escape(default)}-[1-9]\d*", name)}
    launch = _describe_request(request)
    passed_over: dict[str, Launch] = {}
    refusal = None
    for name in (default, *sorted(numbered, key=lambda name: (len(name), name))):
        known = _list_known_launches(request, RUNS_DIR / f"{name}.job", RUNS_DIR / name, script)
        is_own = any(not matching.count_differences(launch, earlier) for earlier in known)
        if is_own:
            edited = _list_edits(request, name, RUNS_DIR / name, is_queued)
            if not edited:
                return name
            refusal = edits.make_edit_error(edited, RUNS_DIR / name)
        elif known:
            passed_over[name] = known[0]
    if refusal and not edits.wants_new_run():
        raise refusal
    if not refusal and default not in passed_over:
        return default
    matching.report_passed_over({RUNS_DIR / name: each for name, each in passed_over.items()})
    names = (f"{default}-{number}" for number in range(2, len(taken) + 3))
    name = next(name for name in names if name not in taken)
    warn_user(f"this job gets its own run, {RUNS_DIR / name}")
    return name


def check_named_run(
    request: SubmitRequest, job_folder: Path, out: Path, runs: Sequence[Path], script: str
) -> None:
    """Refuse a run folder whose checkpoints belong to another experiment.

    Args:
        request: The submission.
        job_folder: The folder that records earlier submissions.
        out: The run folder, or the prefix of a grid's run folders.
        runs: The folders in which it would train.
        script: The name of its script, or "".

    Raises:
        UsageError: The job would be refused when it starts.
    """
    known = _list_known_launches(request, job_folder, out, script)
    if not known or not any(map(_has_trained, runs)):
        return
    launch = _describe_request(request)
    closest = min(known, key=lambda earlier: matching.count_differences(launch, earlier, out))
    requested = matching.find_requested_run(value=find_continued_run(request))
    matching.check_same_experiment(launch, closest, out, requested)


def check_named_run_is_unedited(
    request: SubmitRequest, name: str, out: Path, is_queued: Callable[[str], bool]
) -> None:
    """Refuse the job `name` if the files of its run were edited, unless it is to continue that run.

    Raises:
        UsageError: They were edited. The job itself does not look for edits.
    """
    requested = matching.find_requested_run(value=find_continued_run(request))
    if requested and out.resolve().is_relative_to(requested):
        return
    if edited := _list_edits(request, name, out, is_queued):
        raise edits.make_edit_error(edited, out, "give another --name or --out, or leave both out")


def _list_edits(
    request: SubmitRequest, name: str, out: Path, is_queued: Callable[[str], bool]
) -> list[SourceFile]:
    """List the edited files of a run that has trained, or in which a queued job will train."""
    submitted = _read_submission(RUNS_DIR / f"{name}.job", out) or Launch()
    launched = read_launch(out)
    has_trained = has_checkpoint(out)
    earlier = launched.files if has_trained else submitted.files
    earlier = earlier or submitted.files or launched.files or {}
    # Only the run's own record tells which script a wrapper starts.
    present = read_again(earlier) | _read_files(request)
    edited = list_edited_files(present, earlier, out)
    return edited if edited and (has_trained or is_queued(name)) else []


def _read_files(request: SubmitRequest) -> dict[str, SourceFile]:
    """Describe the script of a submission and its settings files, if that script calls `track`."""
    if request.checkpoints or not calls_track(request.program):
        return {}
    arguments = list_program_arguments(request.program)
    last_word = request.program[-len(arguments) - 1]
    return read_source_files(last_word if last_word.endswith(".py") else "", arguments)


def _read_submission(job_folder: Path, out: Path) -> Launch | None:
    """Return what was last submitted for a run folder; None if that is missing or damaged."""
    try:
        return Launch.model_validate(read_json_object(job_folder / _LAUNCHES_FILE).get(str(out)))
    except ValidationError:
        return None


def record_submitted_launch(request: SubmitRequest, job: BatchJob) -> None:
    """Note in a stored job's folder which experiment its run folder is for.

    Raises:
        WriteError: The folder cannot be written.
    """
    record_launch(replace(request, program=job.user_argv), Path(job.folder), Path(job.out))


def record_launch(request: SubmitRequest, job_folder: Path, out: Path) -> None:
    """Note in the folder of a job or a sweep which experiment `out` is for.

    Raises:
        WriteError: The folder cannot be written.
    """
    path = job_folder / _LAUNCHES_FILE
    # A submission that only resumes the run names no file, and must not erase the known one.
    known = _list_known_launches(request, job_folder, out, script="")
    launch = reduce(Launch.complete_with, known, _describe_request(request))
    launch = launch.model_copy(update={"files": _read_files(request)})
    launches = read_json_object(path) | {str(out): launch.model_dump()}
    try:
        write_atomic(path, json.dumps(launches, indent=1).encode(), PRIVATE_MODE)
    except OSError as error:
        raise make_write_error(path, error) from None


def _describe_request(request: SubmitRequest) -> Launch:
    if request.program:
        launch = describe_launch(list_program_arguments(request.program))
    else:
        launch = Launch()
        with suppress(ConfigError):  # it may need a grid's values, and is validated with them
            launch = describe_configured_launch(load_config(request.config, request.set), None)
    return launch.model_copy(update={"job": JobIdentity()})  # a job may submit another one


def _list_known_launches(
    request: SubmitRequest, job_folder: Path, out: Path, script: str
) -> list[Launch]:
    """Return what was last submitted for a run folder and last launched in it, where known."""
    submitted = _read_submission(job_folder, out)
    known = [submitted] if submitted else []
    # A wrapper may give the training script other arguments than it has got itself.
    command = read_json_object(RunFolder(out).env_json_path).get("command")
    stems = {Path(str(word)).stem for word in command} if isinstance(command, list) else set()
    is_python = find_script_arguments(request.program) is not None
    is_direct = request.checkpoints or (is_python and script.rpartition(".")[2] in stems)
    launched = read_launch(out)
    if launched.config_file or (is_direct and launched.arguments is not None):
        known.append(launched)
    return known


def _has_trained(run: Path) -> bool:
    status = read_status(run)
    return has_checkpoint(run) or bool(status and status.own_checkpoint)
