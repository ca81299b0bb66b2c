"""Collects env.json: versions, hosts, topology, git state, CPU, container and command line."""

from __future__ import annotations

import importlib.metadata
import os
import platform
import subprocess
import sys
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

import hpctrain
from hpctrain.runs.size_limited_read import read_json_object
from hpctrain.runs.status import get_job_id
from hpctrain.transport.topology import Topology

_PACKAGES = ("torch", "numpy", "mpi4py", "horovod", "safetensors", "pydantic")
_CONTAINER_VARIABLES = ("APPTAINER_CONTAINER", "APPTAINER_NAME", "SINGULARITY_CONTAINER")
_LOGGED_VARIABLES = ("OMP_NUM_THREADS", "CUDA_VISIBLE_DEVICES", "HPCTRAIN_DATA")
_GIT_TIMEOUT_S = 10.0
ARGV = tuple(sys.argv)
"""The command line, copied at import because the script may change `sys.argv` later."""


def collect_environment_info(topology: Topology, facts: Mapping[str, Any]) -> dict[str, Any]:
    """Collect the software versions, hosts, git state and command line for env.json. Rank 0 only.

    Whatever cannot be determined is null.

    Only a few harmless environment variables are included, since others may hold passwords. So may
    the command line, which is why only the file's owner can read it.

    Args:
        topology: The topology of the world communicator.
        facts: Further entries, included unchanged (MPI library, exchange algorithm, device).
    """
    return {
        "command": list(ARGV),
        "working_directory": os.getcwd(),
        "versions": get_package_versions(),
        "ranks": topology.size,
        "nodes": topology.n_nodes,
        "hosts": list(topology.hosts),
        "node_of": list(topology.node_of),
        "topology": topology.describe(),
        "job_id": get_job_id(),
        "git": get_git_state(Path.cwd()),
        "system": platform.platform(),
        "processor": get_cpu_model(),
        "cores_of_rank_0": len(os.sched_getaffinity(0)),
        "cores_of_node": os.cpu_count(),
        "container": detect_container(os.environ),
        "settings": {name: os.environ.get(name) for name in _LOGGED_VARIABLES},
        **facts,
    }


def read_dataset_description(path: Path) -> Any:
    """Return the description of the training data files recorded in an env.json, or None."""
    return read_json_object(path).get("data")


def get_package_versions() -> dict[str, str | None]:
    """Return the versions of hpctrain, Python and the dependencies; None if not installed."""
    return {
        "hpctrain": hpctrain.__version__,
        "python": platform.python_version(),
        **{package: _package_version(package) for package in _PACKAGES},
    }


def detect_container(environment: Mapping[str, str]) -> dict[str, str] | None:
    """Return the Apptainer or Singularity variables that name the image, or None if unset."""
    return {name: environment[name] for name in _CONTAINER_VARIABLES if name in environment} or None


def get_git_state(folder: Path) -> dict[str, Any] | None:
    """Return the commit and dirty flag of the git repository around `folder`, or None."""
    commit = _run_git(folder, "rev-parse", "HEAD")
    changes = _run_git(folder, "status", "--porcelain", "--untracked-files=no")
    if commit is None:
        return None
    return {"commit": commit, "dirty": None if changes is None else bool(changes)}


def get_cpu_model() -> str | None:
    """Return the CPU's model name, or None if the system does not report it."""
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        return platform.processor() or None
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.machine()


@cache
def _package_version(package: str) -> str | None:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None


def _run_git(folder: Path, *arguments: str) -> str | None:
    command = ["git", "-C", str(folder), *arguments]
    try:
        result = subprocess.run(
            command, capture_output=True, text=True, timeout=_GIT_TIMEOUT_S, check=True
        )
    except (OSError, subprocess.SubprocessError):
        return None
    return result.stdout.strip()
