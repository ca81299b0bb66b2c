"""Calls of a scheduler's commands, each with an end."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
from pathlib import Path

from hpctrain.errors import BackendError

CHAIN_VARIABLES = ("HPCTRAIN_ATTEMPT", "HPCTRAIN_SUCCEEDS")
"""What a job tells the one that continues its run: the number of that start, and its own id."""
_ANSWER_LIMIT_S = 60.0
_SUBMIT_LIMIT_S = 180.0
"""sbatch itself tries again for up to 120 s while the controller is busy."""
_GLANCE_LIMIT_S = 10.0
LEFT_LIMIT_S = 20.0
"""For how long a job still lasts: a run that is about to stop asks."""
_OF_THE_SITE = ("SLURM_CONF", "SLURM_CLUSTERS", "SLURM_JWT")
"""Which SLURM answers, and how it knows the user; a job sets all other variables anew."""
_UNKNOWN = ("Invalid job id", "Unknown Job", "has finished")
"""What SLURM and PBS say of a job that is not in the queue."""


def call(*words: str, text: str = "", limit_s: float = _ANSWER_LIMIT_S) -> tuple[int, str, str]:
    """Exit code, output and errors of a command that reads `text`. Local.

    Raises:
        BackendError: it cannot be started, or does not answer.
    """
    # What a job knows of itself must not leak into one that is submitted from inside of it: sbatch
    # hands on all variables, and srun takes SLURM_* for its options.
    environment = {
        key: value
        for key, value in os.environ.items()
        if key not in CHAIN_VARIABLES
        and (not key.startswith("SLURM_") or key.startswith(_OF_THE_SITE))
    }
    try:
        done = subprocess.run(
            words,
            input=text,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
            timeout=limit_s,
        )
    except subprocess.TimeoutExpired:
        raise BackendError(
            f"{shlex.join(words)} did not answer within {limit_s:g} s. Look into the queue "
            "before you try again (squeue --me, qstat -u $USER): it may hold the job all the same"
        ) from None
    except OSError as error:
        raise BackendError(f"{words[0]} cannot be started: {error.strerror}") from None
    return done.returncode, done.stdout, done.stderr


def answer(*words: str, limit_s: float = _ANSWER_LIMIT_S) -> str:
    """What a command prints. Local.

    Raises:
        BackendError: as `call`; or it ended with an error.
    """
    code, said, errors = call(*words, limit_s=limit_s)
    if code:
        raise BackendError(f"{words[0]} ended with {code}: {errors.strip()}")
    return said


def glance(*words: str) -> list[str] | None:
    """Lines that a command prints of jobs; None where it has no answer, or is not there. Local."""
    try:
        code, said, errors = call(*words, limit_s=_GLANCE_LIMIT_S)
    except BackendError:
        return None
    if code and not any(sign in errors for sign in _UNKNOWN):
        return None
    return [" ".join(line.split()) for line in said.splitlines()]


def submit(command: tuple[str, ...], script: Path) -> str:
    """What a command answers that takes a script. Local.

    Raises:
        BackendError: it is missing or refuses.
    """
    if not shutil.which(command[0]):
        raise BackendError(
            f"{command[0]} is not on PATH: submit on a login node of the cluster. The script is "
            f"written: {script}"
        )
    code, said, errors = call(*command, str(script), limit_s=_SUBMIT_LIMIT_S)
    if code:
        said = (errors + said).strip()
        raise BackendError(f"{command[0]} ended with {code}: {said} (script: {script})")
    return said.strip()
