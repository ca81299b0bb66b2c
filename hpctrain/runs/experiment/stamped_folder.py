"""Finds the run of a restarted script that puts the time or its job's number into `out=`."""

from __future__ import annotations

import glob
from pathlib import Path

from hpctrain.runs.experiment.arguments import TIME
from hpctrain.runs.experiment.launch_record import Launch, read_launch
from hpctrain.runs.experiment.matching import list_closest_runs
from hpctrain.runs.lock.select_run_folder import list_resumable_runs
from hpctrain.runs.status import parse_job_number


def find_run_of_earlier_attempt(folder: Path, launch: Launch) -> Path | None:
    """Return the stopped run that this submission began under an earlier name of `folder`. Local.

    Without this, every job would start the training over.
    """
    job = launch.job
    if not (job.restart or job.predecessor or job.link > 1) or folder.exists():
        return None
    # Hydra puts a slash between the date and the time.
    pattern = TIME.sub(lambda time: "*/*" if "/" in time[0] else "*", glob.escape(str(folder)))
    paths = {Path(path) for path in glob.glob(pattern)}
    if job.predecessor:
        paths.add(Path(str(folder).replace(job.id, job.predecessor)))
        numbers = parse_job_number(job.id), parse_job_number(job.predecessor)
        paths.add(folder.with_name(folder.name.replace(*numbers)))
    launches = {path: read_launch(path) for path in paths}
    own = {path: earlier for path, earlier in launches.items() if job.is_restart_of(earlier.job)}
    closest = list_closest_runs(launch, own)
    # Of several trainings that differ only by their times, none is certainly this one.
    resumable = list_resumable_runs(closest, busy=()) if len(closest) == 1 else []
    return next(iter(resumable), None)
