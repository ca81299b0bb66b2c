"""Environment variables and options for the mpirun of Open MPI (4.1 or 5), MPICH and Intel MPI."""

from __future__ import annotations

import functools
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

from tests.cluster import mpi_environments
from tests.cluster.plan import Plan

_VERSION_PATTERNS = {
    "openmpi": r"Open MPI\)? (\d+)\.",
    "mpich": r"HYDRA build details:\s+Version:\s+(\d+)",
    "intel": r"Intel\(R\) MPI .*Version (\d+)",
}


class Launcher(NamedTuple):
    """An mpirun, with the family and the major version of its MPI."""

    path: str
    family: str
    major: int


def login(plan: Plan) -> dict[str, str]:
    """Return this process's environment, with the cluster's MPI activated."""
    if not plan.mpi_folder:
        return dict(os.environ)
    return os.environ | mpi_environments.activation(Path(plan.mpi_folder))


@functools.cache
def mpirun(plan: Plan) -> Launcher:
    """Return the mpirun of a cluster."""
    variables = login(plan)
    path = shutil.which("mpirun", path=variables["PATH"])
    if not path:
        raise RuntimeError("no mpirun on PATH: activate the environment that `make setup` made")
    text = subprocess.run([path, "--version"], env=variables, capture_output=True, text=True).stdout
    for family, pattern in _VERSION_PATTERNS.items():
        if match := re.search(pattern, text):
            return Launcher(path, family, int(match[1]))
    raise RuntimeError(f"{path} is not of Open MPI, MPICH or Intel MPI: put one of them on PATH")


def environment(plan: Plan, agent: Path | None = None) -> dict[str, str]:
    """Variables that a site's MPI would have built in, such as what stands for ssh.

    None of them selects a network, since a user would have no such variable.
    """
    ssh = str(agent or plan.path("agent"))
    common = {"OMP_NUM_THREADS": "1", "TMPDIR": "/tmp"}
    family = mpirun(plan).family
    if family == "openmpi":
        return common | _openmpi_environment(ssh)
    if not plan.slurm_conf.exists():  # under SLURM, Hydra reaches the nodes through srun
        name = "HYDRA_LAUNCHER" if family == "mpich" else "I_MPI_HYDRA_BOOTSTRAP"
        common |= {name: "rsh", f"{name}_EXEC": ssh}  # "ssh" would pass options to the agent
    return common | (_mpich_environment(plan) if family == "mpich" else _intel_environment())


def _mpich_environment(plan: Plan) -> dict[str, str]:
    # The UCX of newer versions, as in the image, times out here with its default transports.
    network = {"UCX_TLS": "tcp,self"}
    if plan.rate != "none":  # limited links are for timings, which need the library as it is
        return network
    library = plan.path("yield_when_idle.so")
    if not library.exists():
        source = Path(__file__).with_name("yield_when_idle.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
    return network | {"LD_PRELOAD": str(library)}


def _intel_environment() -> dict[str, str]:
    return {
        "FI_PROVIDER": "tcp",
        # All nodes share this machine's cores, so ranks neither spin nor keep to one core.
        "I_MPI_PIN": "0",
        "I_MPI_SPIN_COUNT": "1",
        "I_MPI_THREAD_YIELD": "2",
    }


def _openmpi_environment(agent: str) -> dict[str, str]:
    parameters = {
        "plm_rsh_agent": agent,
        # Ranks that spin take the cores from those that work: all nodes share this machine's.
        "mpi_yield_when_idle": "1",
    }
    return {
        **{f"OMPI_MCA_{name}": value for name, value in parameters.items()},
        "PRTE_MCA_plm_ssh_agent": agent,
        "OMPI_ALLOW_RUN_AS_ROOT": "1",
        "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
        "PRTE_ALLOW_RUN_AS_ROOT": "1",
        "PRTE_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    }


def mpirun_argv(plan: Plan, ranks: int, per_node: int | None = None) -> list[str]:
    """Return the mpirun command line for `ranks` ranks, `per_node` on each of the first nodes."""
    per_host = per_node or -(-ranks // plan.nodes)
    used = -(-ranks // per_host)
    if used > plan.nodes:
        raise ValueError(f"{ranks} ranks, {per_host} per node, need {used} nodes of {plan.nodes}")
    path, family, major = mpirun(plan)
    if family != "openmpi":
        agent = ["-bootstrap", "rsh", "-bootstrap-exec", str(plan.path("agent"))]
        spread = ["-hosts", ",".join(plan.names[:used]), "-ppn", str(per_host)]
        return [path, *agent, *spread, "-n", str(ranks)]
    hosts = ",".join(f"{name}:{per_host}" for name in plan.names[:used])
    mapping = f"ppr:{per_host}:node" + ("" if major < 5 else ":OVERSUBSCRIBE")
    spread = ["--map-by", mapping, *(["--oversubscribe"] if major < 5 else [])]
    return [path, "-n", str(ranks), "-H", hosts, *spread, "--bind-to", "none"]
