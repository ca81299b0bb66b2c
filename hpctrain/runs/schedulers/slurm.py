"""Submits and queries SLURM jobs. launch/job_script/ writes the job scripts."""

from __future__ import annotations

import getpass
import math
import re
import shutil
from collections.abc import Iterator, Mapping
from datetime import datetime
from pathlib import Path

from hpctrain.errors import BackendError
from hpctrain.runs.schedulers import commands
from hpctrain.runs.schedulers.base import JobState, MpiFamily, PendingJob, QueuedJob, ResumeMode
from hpctrain.runs.schedulers.commands import check_output, run_command, try_query_scheduler
from hpctrain.units import parse_walltime

_NEVER_STARTS = "waits for ever"
_SQUEUE = ("squeue", "--noheader", "--all")
"""Without --all, squeue leaves out the jobs of hidden partitions, unless it is given their ids."""
_SINFO_FORMAT = "%P|%l|%D|%c|%m|%G"
"""The partition, its time limit, nodes, cores, memory and GPUs."""
_GPU_GRES_RE = r"\bgpu:(?:([A-Za-z0-9][\w.-]*):)?(\d+)"
"""Captures the kind, if any, and the count of "gpu:a100:4" or "gpu:4"."""
_MAX_ROWS = 40
_TEST_TIMEOUT_S = 30.0
_NOT_TESTED = "warning: SLURM did not answer, so it has not checked this script"
_CONNECTION_ERROR_RE = re.compile(
    "contact slurm controller|configuration (source|file)|slurm\\.conf|timed out|zero bytes|munge"
    "|connection (refused|failure)|temporarily unable|standby mode|authentication",
    re.IGNORECASE,
)
"""Errors of sbatch that concern the connection to the controller, and not the job."""


class SlurmScheduler:
    """The `Scheduler` for SLURM, implemented with sbatch, squeue, sinfo and sacctmgr."""

    commands: tuple[str, ...] = ("squeue", "sinfo")
    resume_modes: tuple[ResumeMode, ...] = ("requeue", "chain", "exit")

    def validate_job_script(self, script: str) -> str | None:
        if not shutil.which("sbatch"):
            return None
        try:
            argv = ("sbatch", "--test-only")
            code, output, stderr = run_command(*argv, text=script, limit_s=_TEST_TIMEOUT_S)
        except BackendError:
            return f"{_NOT_TESTED}: sbatch --test-only gave no answer in {_TEST_TIMEOUT_S:g} s"
        output = (stderr + output).strip()
        if code and _CONNECTION_ERROR_RE.search(output):
            return f"{_NOT_TESTED}: {output.splitlines()[-1]}"
        if code:
            raise BackendError(f"sbatch --test-only ended with {code}: {output}")
        return output

    def submit(self, script: Path) -> tuple[str, str]:
        output = commands.run_submit_command(("sbatch", "--parsable"), script)
        job_id, _, cluster = output.partition(";")
        return job_id, cluster

    def diagnose_stuck_job(self, job_id: str, cluster: str) -> str | None:
        queued = self.describe_job(job_id, cluster=cluster) or ""
        advice = f"{queued}: cancel it, and ask for less (--nodes)"
        return advice if _NEVER_STARTS in queued else None

    def describe_job(self, job_id: str = "", *, name: str = "", cluster: str = "") -> str | None:
        filters = [f"--jobs={job_id}"] if job_id else ["--me", f"--name={name}"]
        columns = "--format=%A %i %T, start %S, %r"
        lines = _query_squeue(*filters, *_cluster_args(cluster), columns)
        if lines is None:
            return None
        # An array task can have the id of its array, for which squeue lists all tasks; %A is the
        # task's own id.
        rows = [line.partition(" ") for line in _drop_cluster_headings(lines)]
        matching = [rest for job, _, rest in rows if not job_id or job == job_id]
        return _explain_pending_reason(matching[-1], cluster) if matching else ""

    def get_job_state(self, name: str, cluster: str) -> JobState | None:
        filters = ["--me", f"--name={name}", *_cluster_args(cluster)]
        output = check_output(*_SQUEUE, *filters, "--format=%T")
        states = _drop_cluster_headings(output.splitlines())
        if "RUNNING" in states or "COMPLETING" in states:
            return "running"
        return "waiting" if states else None

    def list_user_jobs(self) -> list[QueuedJob]:
        lines = _query_squeue("--me", "--format=%A %T %j") or []
        rows = [line.split(" ", 2) for line in lines if line.count(" ") >= 2]
        active = ("RUNNING", "COMPLETING")
        return [
            QueuedJob(job_id, name, "running" if state in active else "waiting")
            for job_id, state, name in rows
        ]

    def list_pending_jobs(self, name: str, cluster: str) -> list[PendingJob]:
        filters = ["--me", f"--name={name}", "--states=PENDING", *_cluster_args(cluster)]
        pending = []
        for line in _query_squeue(*filters, "--format=%i|%Z|%o") or ():
            if line.startswith("CLUSTER: "):  # the heading of the following jobs
                cluster = line.partition(" ")[2]
                continue
            job_id, _, rest = line.partition("|")
            folder, _, script = rest.partition("|")
            pending.append(PendingJob(job_id, Path(script), Path(folder), cluster))
        return pending

    def get_time_left_s(self, job_id: str) -> float:
        argv = ("squeue", "--noheader", f"--jobs={job_id}", "--format=%L")
        output = check_output(*argv, limit_s=commands.TIME_LEFT_TIMEOUT_S)
        stdout = "\n".join(_drop_cluster_headings(output.splitlines()))
        try:
            return parse_walltime(stdout)
        except ValueError:
            raise BackendError(
                f"squeue says {stdout.strip() or 'nothing'} when asked for the job's remaining time"
            ) from None

    def get_queue_time_s(self, job_id: str) -> float | None:
        lines = _query_squeue(f"--jobs={job_id}", "--Format=BatchFlag,SubmitTime")
        try:
            is_batch, date = _drop_cluster_headings(lines or [])[0].split()
            return datetime.fromisoformat(date).timestamp() if int(is_batch) else math.inf
        except (IndexError, ValueError):
            return None

    def cancel_command(self, job_id: str, cluster: str) -> list[str]:
        return ["scancel", *_cluster_args(cluster), job_id]

    def parse_cluster_name(self, script: str) -> str:
        names: list[str] = re.findall(r"(?:^|\s)(?:--clusters?[= ]|-M ?)(\S+)", script)
        return names[-1] if names else ""

    def detect_mpi_launcher(
        self, mpi: MpiFamily | None, environment: Mapping[str, str]
    ) -> dict[str, object]:
        """Select srun as the launcher if it supports this MPI's PMI interface, else mpirun.

        Cray's MPI has no launcher of its own; the site has configured srun for it.
        """
        modules = environment.get("LOADEDMODULES", "")
        if mpi is None and ("CRAY_MPICH_VERSION" in environment or "cray-mpich" in modules):
            return {"launcher": "srun", "mpi": "mpich", "srun_mpi": ""}
        mpi = mpi or "openmpi"
        plugin = detect_pmi_plugin(mpi)
        if plugin is None:
            return {"launcher": "mpirun", "mpi": mpi}
        return {"launcher": "srun", "mpi": mpi, "srun_mpi": plugin}

    def inspect_cluster(
        self, environment: Mapping[str, str]
    ) -> tuple[dict[str, object], Iterator[str]]:
        rows = _list_partitions(environment)
        keys: dict[str, object] = {}
        kinds = {kind for kind, _ in re.findall(_GPU_GRES_RE, "\n".join(rows))}
        if len(kinds) == 1 and "" not in kinds:
            # Some sites refuse a job that does not name the kind of GPU.
            keys["gpu_kind"] = kinds.pop()
        if cluster := environment.get("SLURM_CLUSTERS"):
            # Store the cluster in the profile, so that it also applies in other shells.
            keys["directives"] = [f"--clusters={cluster}"]
        return keys, _describe_cluster(rows, environment)


def detect_pmi_plugin(mpi: MpiFamily) -> str | None:
    """Return the `srun --mpi` plugin, such as "pmix", that launches Open MPI or MPICH ranks.

    Returns:
        "" for the site's default; None where srun cannot start them.

    Raises:
        BackendError: srun cannot be started, or does not answer.
    """
    _, stdout, stderr = run_command("srun", "--mpi=list")
    plugins = (stdout + stderr).replace(",", " ").split()
    if "pspmix" in plugins:
        # On ParaStation, ranks get MPICH's PMI unless the pspmix plugin is selected.
        return "pspmix" if mpi == "openmpi" else ""
    plugin = {"openmpi": "pmix", "mpich": "pmi2"}[mpi]
    return plugin if plugin in plugins else None


def _query_squeue(*args: str) -> list[str] | None:
    return try_query_scheduler(*_SQUEUE, *args)


def _drop_cluster_headings(lines: list[str]) -> list[str]:
    """Return the rows of squeue or sinfo, which name a selected cluster despite --noheader."""
    return [line.strip() for line in lines if line.strip() and not line.startswith("CLUSTER:")]


def _cluster_args(cluster: str) -> list[str]:
    return [f"--clusters={cluster}"] if cluster else []


def _explain_pending_reason(queued: str, cluster: str) -> str:
    """Return a job's squeue line, with an explanation if its partition has too few nodes."""
    queued = queued.removesuffix(", None")  # squeue's word for no reason
    head, _, reason = queued.rpartition(", ")
    if reason not in ("PartitionConfig", "PartitionNodeLimit"):
        return queued
    job = f"--jobs={queued.split()[0]}"
    request = _drop_cluster_headings(
        _query_squeue(job, *_cluster_args(cluster), "--format=%D %P") or []
    )
    requested, _, partition = request[-1].partition(" ") if request else ("", "", "")
    filters = [f"--partition={partition}", *_cluster_args(cluster)]
    counts = try_query_scheduler("sinfo", "--noheader", *filters, "--format=%D")
    nodes = sum(int(line) for line in counts or () if line.isdecimal())
    if not requested.isdecimal() or not 0 < nodes < int(requested):
        return queued
    return f"{head}, {_NEVER_STARTS}: it asks for {requested} nodes, and the partition has {nodes}"


def _list_partitions(environment: Mapping[str, str]) -> list[str]:
    """Return the partitions as rows of sinfo output.

    Raises:
        BackendError: sinfo fails. If there are several clusters, the message says how to pick one.
    """
    try:
        return check_output("sinfo", "-h", "-o", _SINFO_FORMAT).splitlines()
    except BackendError as error:
        if "SLURM_CLUSTERS" in environment:
            raise
        names = _list_clusters()
        if len(names) < 2:
            raise
        raise BackendError(
            f"{error}. There are several clusters ({', '.join(names)}): name the one that the "
            f"profile is for, as in SLURM_CLUSTERS={names[0]} hpctrain site new {names[0]}"
        ) from None


def _query_sacctmgr(*args: str) -> list[str]:
    """Return the rows of `sacctmgr show ARGS`, or none on a cluster without accounting."""
    try:
        return check_output("sacctmgr", "-nP", "show", *args).splitlines()
    except BackendError:
        return []


def _list_clusters() -> list[str]:
    """Return the names of the clusters that share this SLURM accounting database."""
    return _query_sacctmgr("clusters", "format=cluster")


def _describe_cluster(rows: list[str], environment: Mapping[str, str]) -> Iterator[str]:
    """Yield lines that describe a SLURM cluster: partitions, limits, GPUs, accounts and QOS.

    Other clusters that share its accounting database are named too.
    """
    yield "Partitions (--queue; * is the default): time limit, nodes, cores, memory, GPUs"
    yield from (f"  {_format_partition(row)}" for row in rows[:_MAX_ROWS])
    if len(rows) > _MAX_ROWS:
        yield f"  and {len(rows) - _MAX_ROWS} more: sinfo"
    config = check_output("scontrol", "show", "config")
    fields = [line.split("=", 1) for line in config.splitlines()]
    settings = {pair[0].strip(): pair[1].strip() for pair in fields if len(pair) == 2}
    for key in ("DefMemPerCPU", "DefMemPerNode", "DefMemPerGPU"):
        if settings.get(key, "UNLIMITED") not in ("UNLIMITED", "0"):
            yield f"A job without --mem gets {settings[key]} MB ({key})."
    if max_array := settings.get("MaxArraySize"):
        yield f"An array has less than {max_array} runs (--seeds, --grid)."
    gpus = {f"{kind}:{count}" for kind, count in re.findall(_GPU_GRES_RE, "\n".join(rows)) if kind}
    if len(gpus) > 1:
        yield f"GPUs by their kinds: --gpus-per-node {' or '.join(sorted(gpus))}"
    names = _list_clusters()
    if len(names) > 1 and "SLURM_CLUSTERS" not in environment:
        yield f"Clusters (--directive=--clusters=NAME): {', '.join(names)}"
    associations = _query_sacctmgr("assoc", f"user={getpass.getuser()}", "format=account,qos")
    table = [row.split("|") for row in associations]
    for title, column in (("Accounts (--account)", 0), ("Qualities of service (--qos)", 1)):
        cells = [row[column] for row in table if column < len(row)]
        names = sorted({name for cell in cells for name in cell.split(",") if name})
        if names:
            yield f"{title}: {', '.join(names)}"


def _format_partition(row: str) -> str:
    """Format a row of sinfo output for the user; return a row of unexpected form unchanged."""
    try:
        name, limit, nodes, cores, memory_mb, gpus = row.split("|")
    except ValueError:
        return row
    size = re.fullmatch(r"(\d{1,12})\+?", memory_mb)
    memory = f"{int(size[1]) / 1024:.0f} GB" if size else f"memory {memory_mb or 'unknown'}"
    gpu_suffix = "" if gpus in ("(null)", "") else f", {gpus}"
    return f"{name}: {limit}, {nodes} nodes of {cores} cores, {memory}{gpu_suffix}"
