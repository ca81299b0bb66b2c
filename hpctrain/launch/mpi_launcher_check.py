"""Refuses an MPI launcher in a submitted command, and names the command to use instead.

Its options concern hosts, networks and binding, which the job and the site profile decide.
"""

from __future__ import annotations

import re
import shlex
from itertools import pairwise
from pathlib import Path

from hpctrain.errors import UsageError
from hpctrain.launch.submit_options import SubmitRequest

MPI_LAUNCHERS = r"mpirun|mpiexec|horovodrun|srun"
_PROGRAM = r"python[\d.]*|torchrun|accelerate|deepspeed|env|conda|uv|(ba)?sh|[^=]*\.(py|sh)"


def make_mpi_launcher_error(request: SubmitRequest, start: int, nodes: int) -> UsageError:
    """Return the error for a command whose word number `start` is an MPI launcher. Local, pure."""
    launcher, *words = request.program[start:]
    starts = (i for i, word in enumerate(words) if re.fullmatch(_PROGRAM, Path(word).name))
    end = next(starts, len(words))
    options = words[:end]
    flags = [f"--env={text}" for flag, text in pairwise(options) if flag == "-x" and "=" in text]
    if found := re.search(r"(?<!\S)--?(?:np?|ntasks|num-proc)[ =]?(\d+)", " ".join(options)):
        ranks, rest = divmod(int(found[1]), max(nodes, 1))
        if not rest:
            flags += ["--nodes", str(nodes), "--ranks-per-node", str(ranks)]
    program = [*request.program[:start], *(words[end:] or ["PROGRAM"])]
    return UsageError(
        f"{launcher}: the job starts the command once for each rank, under MPI, so every rank "
        "would start all processes again. Leave out the launcher and its options, and give the "
        f"counts to hpctrain: hpctrain submit ... {shlex.join([*flags, '--', *program])}"
    )
