"""SLURM: its commands and their answers. Its job scripts are written in launch/slurm_script.py."""

from __future__ import annotations

import getpass
import re
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path

from hpctrain.errors import BackendError
from hpctrain.runs.schedulers.base import Continue, Family, InQueue, Queued, Waiting
from hpctrain.runs.schedulers.commands import LEFT_LIMIT_S, answer, call, glance, submit
from hpctrain.units import limit_seconds

_NEVER = "waits for ever"
_PARTITION = "%P|%l|%D|%c|%m|%G"
_GPUS = r"\bgpu:(?:([A-Za-z0-9][\w.-]*):)?(\d+)"
_MOST_ROWS = 40
_TEST_LIMIT_S = 30.0
_NOT_TESTED = "warning: SLURM did not answer, so it has not checked this script"
_NO_CONTROLLER = re.compile(
    "contact slurm controller|configuration (source|file)|slurm\\.conf|timed out|zero bytes|munge"
    "|connection (refused|failure)|temporarily unable|standby mode|authentication",
    re.IGNORECASE,
)
"""Errors of sbatch that concern the connection to the controller, and not the job."""


class Slurm:
    """See `Scheduler`."""

    commands: tuple[str, ...] = ("squeue", "sinfo")
    endings: tuple[Continue, ...] = ("requeue", "chain", "exit")

    def verdict(self, script: str) -> str | None:
        if not shutil.which("sbatch"):
            return None
        try:
            code, said, errors = call("sbatch", "--test-only", text=script, limit_s=_TEST_LIMIT_S)
        except BackendError:
            return f"{_NOT_TESTED}: sbatch --test-only gave no answer in {_TEST_LIMIT_S:g} s"
        said = (errors + said).strip()
        if code and _NO_CONTROLLER.search(said):
            return f"{_NOT_TESTED}: {said.splitlines()[-1]}"
        if code:
            raise BackendError(f"sbatch --test-only ended with {code}: {said}")
        return said

    def submit(self, script: Path) -> tuple[str, str]:
        job_id, _, cluster = submit(("sbatch", "--parsable"), script).partition(";")
        return job_id, cluster

    def doubt(self, job_id: str, cluster: str) -> str | None:
        queued = self.queued(job_id, cluster=cluster) or ""
        return f"{queued}: cancel it, and ask for less (--nodes)" if _NEVER in queued else None

    def queued(self, job_id: str = "", *, name: str = "", cluster: str = "") -> str | None:
        which = [f"--jobs={job_id}"] if job_id else ["--me", f"--name={name}"]
        lines = glance(
            "squeue", "--noheader", *which, *_at(cluster), "--format=%A %i %T, start %S, %r"
        )
        if lines is None:
            return None
        # A task may have the id of its array, by which squeue shows all tasks; %A is its own.
        # Of several clusters each has a title.
        told = [line.partition(" ") for line in lines if not line.startswith("CLUSTER:")]
        own = [rest for job, _, rest in told if job_id in ("", job)]
        return _in_words(own[-1], cluster) if own else ""

    def state(self, name: str, cluster: str) -> Queued | None:
        told = answer(
            "squeue", "--noheader", "--me", f"--name={name}", *_at(cluster), "--format=%T"
        )
        if "RUNNING" in told or "COMPLETING" in told:
            return "running"
        return "waiting" if told.strip() else None

    def mine(self) -> list[InQueue]:
        lines = glance("squeue", "--noheader", "--me", "--format=%A %T %j") or []
        told = [line.split(" ", 2) for line in lines if line.count(" ") >= 2]
        runs = ("RUNNING", "COMPLETING")
        return [InQueue(job, name, "running" if s in runs else "waiting") for job, s, name in told]

    def waiting(self, name: str, cluster: str) -> list[Waiting]:
        which = ["--me", f"--name={name}", "--states=PENDING", *_at(cluster)]
        found = []
        for line in glance("squeue", "--noheader", *which, "--format=%i|%Z|%o") or ():
            if line.startswith("CLUSTER: "):  # the title of those that follow
                cluster = line.partition(" ")[2]
                continue
            job_id, _, rest = line.partition("|")
            folder, _, script = rest.partition("|")
            found.append(Waiting(job_id, Path(script), Path(folder), cluster))
        return found

    def left_s(self, job_id: str) -> float:
        told = answer(
            "squeue", "--noheader", f"--jobs={job_id}", "--format=%L", limit_s=LEFT_LIMIT_S
        )
        try:
            return limit_seconds(told)
        except ValueError:
            raise BackendError(f"squeue says {told.strip() or 'nothing'}") from None

    def cancel(self, job_id: str, cluster: str) -> list[str]:
        return ["scancel", *_at(cluster), job_id]

    def cluster(self, script: str) -> str:
        return "".join(re.findall(r"(?:^|\s)(?:--clusters?[= ]|-M ?)(\S+)", script)[-1:])

    def launcher(self, mpi: Family | None, environment: Mapping[str, str]) -> dict[str, object]:
        """srun, where it knows the interface of this MPI.

        Cray's MPI has no launcher of its own; the site has set srun up for it.
        """
        cray = "CRAY_MPICH_VERSION" in environment or "cray-mpich" in environment.get(
            "LOADEDMODULES", ""
        )
        if cray and mpi is None:
            return {"launcher": "srun", "mpi": "mpich", "srun_mpi": ""}
        mpi = mpi or "openmpi"
        way = srun_way(mpi)
        if way is None:
            return {"launcher": "mpirun", "mpi": mpi}
        return {"launcher": "srun", "mpi": mpi, "srun_mpi": way}

    def profile(self, environment: Mapping[str, str]) -> tuple[dict[str, object], Iterator[str]]:
        rows = _partitions(environment)
        keys: dict[str, object] = {}
        kinds = {kind for kind, _ in re.findall(_GPUS, "\n".join(rows))}
        if len(kinds) == 1 and "" not in kinds:  # some sites refuse a job that does not name it
            keys["gpu_kind"] = kinds.pop()
        if cluster := environment.get("SLURM_CLUSTERS"):  # also from other shells
            keys["directives"] = [f"--clusters={cluster}"]
        return keys, _about(rows, environment)


def srun_way(mpi: Family) -> str | None:
    """Value of `srun --mpi` by which ranks of this family find each other. Local.

    Returns:
        "" for the site's default; None where srun cannot start them.

    Raises:
        BackendError: srun cannot be started, or does not answer.
    """
    _, said, errors = call("srun", "--mpi=list")
    known = (said + errors).replace(",", " ").split()
    if "pspmix" in known:  # ParaStation: without it ranks get MPICH's PMI, whatever is asked for
        return "pspmix" if mpi == "openmpi" else ""
    way = {"openmpi": "pmix", "mpich": "pmi2"}[mpi]
    return way if way in known else None


def _at(cluster: str) -> list[str]:
    return [f"--clusters={cluster}"] if cluster else []


def _in_words(queued: str, cluster: str) -> str:
    """What squeue says of a job, with what its reason means for those who wait."""
    queued = queued.removesuffix(", None")
    head, _, reason = queued.rpartition(", ")
    if reason not in ("PartitionConfig", "PartitionNodeLimit"):
        return queued
    job = f"--jobs={queued.split()[0]}"
    asked = glance("squeue", "--noheader", job, *_at(cluster), "--format=%D %P")
    wanted, _, partition = asked[-1].partition(" ") if asked else ("", "", "")
    there = glance("sinfo", "--noheader", f"--partition={partition}", *_at(cluster), "--format=%D")
    nodes = sum(int(line) for line in there or () if line.isdecimal())
    if not wanted.isdecimal() or not 0 < nodes < int(wanted):
        return queued
    return f"{head}, {_NEVER}: it asks for {wanted} nodes, and the partition has {nodes}"


def _partitions(environment: Mapping[str, str]) -> list[str]:
    """Rows of sinfo.

    Raises:
        BackendError: it does not answer; where there are several clusters, says how to choose one.
    """
    try:
        return answer("sinfo", "-h", "-o", _PARTITION).splitlines()
    except BackendError as error:
        if "SLURM_CLUSTERS" in environment or len(names := _clusters()) < 2:
            raise
        raise BackendError(
            f"{error}. There are several clusters ({', '.join(names)}): name the one that the "
            f"profile is for, as in SLURM_CLUSTERS={names[0]} hpctrain site new {names[0]}"
        ) from None


def _accounting(*what: str) -> list[str]:
    """Rows of sacctmgr; none on a cluster without accounting."""
    try:
        return answer("sacctmgr", "-nP", "show", *what).splitlines()
    except BackendError:
        return []


def _clusters() -> list[str]:
    """Those that share SLURM's accounting."""
    return _accounting("clusters", "format=cluster")


def _about(rows: list[str], environment: Mapping[str, str]) -> Iterator[str]:
    yield "Partitions (--queue; * is the default): time limit, nodes, cores, memory, GPUs"
    yield from (f"  {_partition(row)}" for row in rows[:_MOST_ROWS])
    if len(rows) > _MOST_ROWS:
        yield f"  and {len(rows) - _MOST_ROWS} more: sinfo"
    fields = [line.split("=", 1) for line in answer("scontrol", "show", "config").splitlines()]
    settings = {pair[0].strip(): pair[1].strip() for pair in fields if len(pair) == 2}
    for key in ("DefMemPerCPU", "DefMemPerNode", "DefMemPerGPU"):
        if settings.get(key, "UNLIMITED") not in ("UNLIMITED", "0"):
            yield f"A job without --mem gets {settings[key]} MB ({key})."
    if widest := settings.get("MaxArraySize"):
        yield f"An array has less than {widest} runs (--seeds, --grid)."
    gpus = {f"{kind}:{count}" for kind, count in re.findall(_GPUS, "\n".join(rows)) if kind}
    if len(gpus) > 1:
        yield f"GPUs by their kinds: --gpus-per-node {' or '.join(sorted(gpus))}"
    if len(names := _clusters()) > 1 and "SLURM_CLUSTERS" not in environment:
        yield f"Clusters (--directive=--clusters=NAME): {', '.join(names)}"
    told = _accounting("assoc", f"user={getpass.getuser()}", "format=account,qos")
    for title, column in (("Accounts (--account)", 0), ("Qualities of service (--qos)", 1)):
        columns = ("".join(row.split("|")[column : column + 1]) for row in told)
        if names := sorted({one for text in columns for one in text.split(",") if one}):
            yield f"{title}: {', '.join(names)}"


def _partition(row: str) -> str:
    """A row of sinfo in words; one of another form as it is."""
    try:
        name, limit, nodes, cores, memory_mb, gpus = row.split("|")
    except ValueError:
        return row
    size = re.fullmatch(r"(\d{1,12})\+?", memory_mb)
    memory = f"{int(size[1]) / 1024:.0f} GB" if size else f"memory {memory_mb or 'unknown'}"
    has = "" if gpus in ("(null)", "") else f", {gpus}"
    return f"{name}: {limit}, {nodes} nodes of {cores} cores, {memory}{has}"
