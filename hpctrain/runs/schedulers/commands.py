"""Runs scheduler commands as subprocesses, each with a timeout."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

from hpctrain.errors import BackendError

CHAIN_VARIABLES = ("HPCTRAIN_ATTEMPT", "HPCTRAIN_SUCCEEDS")
"""The variables that a job passes to its successor: the attempt number and its own job id."""
_TIMEOUT_S = 60.0
_SUBMIT_TIMEOUT_S = 180.0
"""The timeout for submitting. sbatch itself retries for up to 120 s while the controller is busy.
"""
_QUERY_TIMEOUT_S = 10.0
TIME_LEFT_TIMEOUT_S = 20.0
"""The timeout for querying a job's remaining walltime, which a run does when it is about to stop.
"""
_KEPT_SLURM_VARIABLES = ("SLURM_CONF", "SLURM_CLUSTERS", "SLURM_JWT")
"""The variables that select the SLURM controller and authenticate the user. A new job sets all
other SLURM variables itself.
"""
_OPTION_VARIABLE_RE = re.compile("(SCANCEL|SCONTROL|SINFO|SQUEUE)_.*|SBATCH_WAIT")
"""The variables that would make the command of that name skip jobs, change its answer, or wait."""
_UNKNOWN_JOB_MESSAGES = ("Invalid job id", "Unknown Job", "has finished")
"""The error messages of SLURM and PBS for a job that is not in the queue."""


def run_command(*argv: str, text: str = "", limit_s: float = _TIMEOUT_S) -> tuple[int, str, str]:
    """Run a command with `text` as its stdin; return its exit code, stdout and stderr.

    Raises:
        BackendError: The command cannot be started, or times out.
    """
    # A job's variables must not leak into a job that it submits: sbatch exports all variables,
    # and srun reads SLURM_* as options.
    environment = {
        key: value
        for key, value in os.environ.items()
        if key not in (*CHAIN_VARIABLES, "HPCTRAIN_CODE")
        and not (key.startswith(argv[0].upper()) and _OPTION_VARIABLE_RE.fullmatch(key))
        and (not key.startswith("SLURM_") or key.startswith(_KEPT_SLURM_VARIABLES))
    }
    try:
        result = subprocess.run(
            argv,
            input=text,
            env=environment,
            capture_output=True,
            errors="replace",  # qstat prints a job's variables, which may have any bytes
            timeout=limit_s,
        )
    except subprocess.TimeoutExpired:
        raise BackendError(
            f"{shlex.join(argv)} did not answer within {limit_s:g} s. Look into the queue "
            "before you try again (squeue --me, qstat -u $USER): the job may be queued anyway"
        ) from None
    except OSError as error:
        raise BackendError(f"{argv[0]} cannot be started: {error.strerror}") from None
    return result.returncode, result.stdout, result.stderr


def check_output(*argv: str, limit_s: float = _TIMEOUT_S) -> str:
    """Run a scheduler command with a timeout and return its stdout.

    Raises:
        BackendError: The command cannot be started, times out or exits with an error.
    """
    code, stdout, stderr = run_command(*argv, limit_s=limit_s)
    if code:
        raise BackendError(f"{argv[0]} ended with {code}: {stderr.strip()}")
    return stdout


def try_query_scheduler(*argv: str) -> list[str] | None:
    """Run a scheduler query such as squeue or qstat, and return its output lines.

    Returns None if it fails or exceeds a short timeout.

    Whitespace within the lines is normalized. An "unknown job" error is not a failure.
    """
    try:
        code, stdout, stderr = run_command(*argv, limit_s=_QUERY_TIMEOUT_S)
    except BackendError:
        return None
    if code and not any(message in stderr for message in _UNKNOWN_JOB_MESSAGES):
        return None
    return [" ".join(line.split()) for line in stdout.splitlines()]


def run_submit_command(command: tuple[str, ...], script: Path) -> str:
    """Run a submit command (sbatch, qsub) on a job script and return its stdout.

    Raises:
        BackendError: The command is missing or rejects the job.
    """
    if not shutil.which(command[0]):
        raise BackendError(
            f"{command[0]} is not on PATH: submit on a login node of the cluster. The script is "
            f"written: {script}"
        )
    code, stdout, stderr = run_command(*command, str(script), limit_s=_SUBMIT_TIMEOUT_S)
    if code:
        output = (stderr + stdout).strip()
        raise BackendError(f"{command[0]} ended with {code}: {output} (script: {script})")
    return stdout.strip()
