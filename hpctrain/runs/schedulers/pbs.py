"""Submits and queries jobs on PBS Pro and OpenPBS. launch/job_script/ writes the job scripts."""

from __future__ import annotations

import getpass
import json
import math
import os
import re
import shutil
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from hpctrain.errors import BackendError
from hpctrain.runs.schedulers import commands
from hpctrain.runs.schedulers.base import JobState, MpiFamily, PendingJob, QueuedJob, ResumeMode
from hpctrain.runs.schedulers.commands import check_output, run_command, try_query_scheduler
from hpctrain.units import parse_duration_s

_NEVER_RUNS_COMMENT = "Can Never Run"
_COMMENT_DELAY_S = 3.0
"""The wait for a new job's comment, which the server sets once the scheduler has examined it."""
_MAX_ROWS = 40
_ARRAY_BEGUN = "B"
_SUBJOB_FINISHED = "X"
"""States that only job arrays have. A finished subjob stays in the queue until its array ends."""


class PbsScheduler:
    """The `Scheduler` for PBS Pro and OpenPBS, implemented with qsub, qstat and qselect."""

    commands: tuple[str, ...] = ("qselect", "qstat")
    resume_modes: tuple[ResumeMode, ...] = ("chain", "exit")

    def validate_job_script(self, script: str) -> str | None:
        return None  # PBS has no dry run

    def submit(self, script: Path) -> tuple[str, str]:
        # With this variable, qsub would look for another prefix and ignore the script's directives.
        prefix = ("-C", "#PBS") if "PBS_DPREFIX" in os.environ else ()
        return commands.run_submit_command(("qsub", *prefix), script), ""

    def diagnose_stuck_job(self, job_id: str, cluster: str) -> str | None:
        """Return advice if PBS marks the job "Can Never Run", else None.

        The job stays queued, because PBS also reports this while nodes are down or a queue is
        closed for the day.
        """
        time.sleep(_COMMENT_DELAY_S)
        jobs = _query_job_attributes(job_id).values()
        comment = " ".join(str(job.get("comment", "")) for job in jobs).strip()
        if _NEVER_RUNS_COMMENT not in comment:
            return None
        return (
            f"PBS says: {comment}. The job waits: nodes may be down for the moment. If the site "
            f"has no such nodes (pbsnodes -a shows them), delete it (qdel {job_id}) and ask for "
            "less: --nodes, --ranks-per-node x --cpus-per-rank, --gpus-per-node, --queue"
        )

    def describe_job(self, job_id: str = "", *, name: str = "", cluster: str = "") -> str | None:
        jobs = [job_id] if job_id else try_query_scheduler("qselect", *_qselect_args_for_name(name))
        if jobs is None:
            return None
        lines = try_query_scheduler("qstat", jobs[-1]) if jobs else []
        if lines is None:
            return None
        line = lines[-1] if lines else ""
        columns = line.split()  # id, name, user, time, state, queue
        state = columns[-2] if len(columns) >= 2 else ""
        return "" if state == _SUBJOB_FINISHED else line

    def get_job_state(self, name: str, cluster: str) -> JobState | None:
        if not check_output("qselect", *_qselect_args_for_name(name)).strip():
            return None
        # R and E stand for running and exiting.
        running = check_output("qselect", *_qselect_args_for_name(name), "-s", f"RE{_ARRAY_BEGUN}")
        return "running" if running.strip() else "waiting"

    def list_user_jobs(self) -> list[QueuedJob]:
        jobs: dict[str, dict[str, Any]] = {}
        for job_id in try_query_scheduler("qselect", "-u", getpass.getuser()) or ():
            entry = _query_job_attributes(job_id)
            begun = any(job.get("job_state") == _ARRAY_BEGUN for job in entry.values())
            # An array that has begun is listed by its subjobs, which -t adds.
            jobs |= _query_job_attributes(job_id, "-t") if begun else entry
        queued = []
        for job_id, job in jobs.items():
            if job.get("job_state") not in (_ARRAY_BEGUN, _SUBJOB_FINISHED):
                # R and E stand for running and exiting.
                state: JobState = "running" if job.get("job_state") in ("R", "E") else "waiting"
                queued.append(QueuedJob(job_id, str(job.get("Job_Name", "")), state))
        return queued

    def list_pending_jobs(self, name: str, cluster: str) -> list[PendingJob]:
        pending = []
        # H, Q and W stand for held, queued and waiting.
        job_ids = try_query_scheduler("qselect", *_qselect_args_for_name(name), "-s", "HQW")
        for job_id in job_ids or ():
            for job in _query_job_attributes(job_id).values():
                argv = str(job.get("Submit_arguments", "")).split()
                folder = dict(job.get("Variable_List", {})).get("PBS_O_WORKDIR")
                if argv and folder:
                    pending.append(PendingJob(job_id, Path(argv[-1]), Path(folder)))
        return pending

    def get_time_left_s(self, job_id: str) -> float:
        argv = ("qstat", "-f", "-F", "json", job_id)
        stdout = check_output(*argv, limit_s=commands.TIME_LEFT_TIMEOUT_S)
        try:
            job = next(iter(_parse_qstat_json(stdout)["Jobs"].values()))
            used = job.get("resources_used", {}).get("walltime", "0")
            left_s = parse_duration_s(job["Resource_List"]["walltime"]) - parse_duration_s(used)
        except (ValueError, KeyError, TypeError, AttributeError, StopIteration):
            left_s = math.inf
        if not math.isfinite(left_s):
            raise BackendError("qstat does not report a walltime for this job")
        return left_s

    def get_queue_time_s(self, job_id: str) -> float | None:
        if os.environ.get("PBS_ENVIRONMENT") == "PBS_INTERACTIVE":
            return math.inf
        try:
            (job,) = _query_job_attributes(job_id).values()
            return time.mktime(time.strptime(job["ctime"]))
        except (ValueError, KeyError, TypeError):
            return None

    def cancel_command(self, job_id: str, cluster: str) -> list[str]:
        return ["qdel", job_id]

    def parse_cluster_name(self, script: str) -> str:
        return ""

    def detect_mpi_launcher(
        self, mpi: MpiFamily | None, environment: Mapping[str, str]
    ) -> dict[str, object]:
        """Select the MPI launcher: mpiexec if it is HPE Cray's (PALS), and mpirun otherwise."""
        if mpi == "mpich" and shutil.which("mpiexec"):
            _, stdout, stderr = run_command("mpiexec", "--version")
            if "pals" in (stdout + stderr).lower():
                return {"launcher": "mpiexec", "mpi": "mpich"}
        return {"launcher": "mpirun", "mpi": mpi or "openmpi"}

    def inspect_cluster(
        self, environment: Mapping[str, str]
    ) -> tuple[dict[str, object], Iterator[str]]:
        width = _max_job_array_size()
        keys: dict[str, object] = {"at_once": width} if width else {}
        return keys, _describe_queues()


def _qselect_args_for_name(name: str) -> tuple[str, ...]:
    return ("-u", getpass.getuser(), "-N", name)


def _parse_qstat_json(text: str) -> Any:
    """Parse the output of `qstat -F json`, which a job's variables can make invalid JSON. Pure.

    OpenPBS does not escape control characters, and does not quote what C takes for a number, such
    as `.5` or `inf`. Such values are returned as strings.
    """
    quoted = re.sub(r'(?m)^([ \t]*"[^"\n]*": *)([\w.+-]+) *(,?)$', r'\1"\2"\3', text)
    return json.loads(quoted, strict=False)


def _query_job_attributes(job_id: str, *options: str) -> dict[str, dict[str, Any]]:
    """Return a job's qstat attributes by job id; with the option -t, also those of its subjobs.

    The result is empty if the job has ended, or if this PBS has no JSON.
    """
    try:
        lines = try_query_scheduler("qstat", *options, "-f", "-F", "json", job_id)
        listed = _parse_qstat_json("\n".join(lines or ()))
        return {name: dict(job) for name, job in listed["Jobs"].items()}
    except (ValueError, KeyError, TypeError, AttributeError):
        return {}


def _max_job_array_size() -> int:
    """Return the largest job array that this PBS server will run, or 0 if there is no limit.

    That is the per-user limit of queued jobs in the queues that routing queues forward to.

    A larger job array never leaves the routing queue.
    """
    try:
        _, stdout, _ = run_command("qstat", "-Q", "-f", "-F", "json")
        listing = _parse_qstat_json(stdout)
        queues = {str(name): dict(queue) for name, queue in listing["Queue"].items()}
    except (ValueError, KeyError, TypeError, AttributeError):
        return 0  # a PBS without JSON
    targets = [str(queue.get("route_destinations", "")).split(",") for queue in queues.values()]
    limits = [str(queues.get(name, {}).get("max_queued")) for names in targets for name in names]
    # PBS writes a limit for each user as [u:PBS_GENERIC=100].
    counts = re.findall(r"u:PBS_GENERIC=(\d{1,6})", " ".join(limits))
    return min(map(int, counts), default=0)


def _describe_queues() -> Iterator[str]:
    yield "Queues (--queue):"
    for row in check_output("qstat", "-q").splitlines()[:_MAX_ROWS]:
        yield f"  {row}"
