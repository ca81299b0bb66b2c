"""Refuses an MPI launcher in a submitted command, and names the command to use instead.

Its options concern hosts, networks and binding, which the job and the site profile decide.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

from hpctrain.errors import UsageError
from hpctrain.launch.submit_options import SubmitRequest

MPI_LAUNCHERS = r"mpirun|mpiexec|horovodrun|srun"
_PROGRAM = r"python[\d.]*|torchrun|accelerate|deepspeed|env|conda|uv|(ba)?sh|[^=]*\.(py|sh)"
_RANK_COUNT_OPTION = r"(?<!\S)--?(?:np?|ntasks|num-proc)[ =]?(\d+)"
_ENVIRONMENT_OPTIONS = ("-n", "--name", "--prefix", "--python")  # of conda and uv


def find_mpi_launcher(words: Sequence[str]) -> int | None:
    """Return the index of the MPI launcher in a command or behind its wrapper. Pure."""
    for index, word in enumerate(words):
        if "=" in word:  # a variable or an option, as in MPIRUN=/usr/bin/mpirun
            continue
        name = Path(word).name
        previous = words[index - 1] if index else ""
        is_launcher = re.fullmatch(rf"({MPI_LAUNCHERS})(\.(hydra|mpich|openmpi))?", name)
        if is_launcher and _starts_program(previous, words[index + 1 :]):
            return index
        is_program = re.fullmatch(r"python[\d.]*|.*\.(py|sh)", name)
        if is_program and previous not in _ENVIRONMENT_OPTIONS:
            break  # the remaining words are its arguments
    return None


def _starts_program(previous: str, following: Sequence[str]) -> bool:
    """Return False if the words around a launcher's name show that it is only mentioned."""
    if previous in _ENVIRONMENT_OPTIONS or not following or following[0] == "--version":
        return False
    is_between_options = re.fullmatch(r"--\w[\w-]*", previous) and following[0].startswith("-")
    if not is_between_options:
        return True
    # The name may be an option's value, as in `uv run fit --launcher srun --lr 1`.
    return any(re.fullmatch(rf"-np?|{_PROGRAM}", Path(word).name) for word in following)


def make_mpi_launcher_error(request: SubmitRequest, start: int, nodes: int) -> UsageError:
    """Return the error for a command whose word number `start` is an MPI launcher. Pure."""
    launcher, *words = request.program[start:]
    starts = (i for i, word in enumerate(words) if re.fullmatch(_PROGRAM, Path(word).name))
    end = next(starts, len(words))
    options = words[:end]
    # Translate the launcher's -x NAME=VALUE and its number of ranks into hpctrain's options.
    flags = [f"--env={text}" for flag, text in pairwise(options) if flag == "-x" and "=" in text]
    if found := re.search(_RANK_COUNT_OPTION, " ".join(options)):
        ranks, rest = divmod(int(found[1]), max(nodes, 1))
        if not rest:
            flags += ["--nodes", str(nodes), "--ranks-per-node", str(ranks)]
    wrapper = request.program[:start]
    command = words[end:] or ["PROGRAM"]
    program = [*wrapper, *command]
    return UsageError(
        f"{launcher}: the job starts the command once for each rank, under MPI, so every rank "
        "would start all processes again. Only a job with --nodes 1 --ranks-per-node 1 can keep "
        "the launcher. Otherwise leave it out with its options, and give the "
        f"counts to hpctrain: hpctrain submit ... {shlex.join([*flags, '--', *program])}"
    )
