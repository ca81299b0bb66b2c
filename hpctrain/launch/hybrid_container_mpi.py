"""A run whose launcher stays on the host: which MPI family it is of, which folders ranks need."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from hpctrain.config.toml_read import parse, text_of
from hpctrain.errors import BackendError, ConfigError
from hpctrain.launch.container_image import TITLES, ask
from hpctrain.runs.schedulers.base import Family
from hpctrain.runs.schedulers.slurm import srun_way

SIGNS: tuple[tuple[str, Family], ...] = (
    ("open mpi", "openmpi"),
    ("openrte", "openmpi"),
    ("prrte", "openmpi"),
    ("hydra", "mpich"),
    ("mpich", "mpich"),
    ("intel(r) mpi", "mpich"),
    ("mvapich", "mpich"),
    ("pals", "mpich"),
    ("parastation", "mpich"),
)
"""What `LAUNCHER --version` says, in lower case."""

ALWAYS_BOUND = ("/tmp", "/var/tmp")
"""Besides $HOME, what Apptainer shows inside by default."""


def family_of(launcher: str) -> Family | None:
    """MPI family of a launcher, from its own words; None where it does not tell (srun). Local.

    Raises:
        BackendError: it cannot be started, or does not answer.
    """
    if Path(launcher).name == "srun":
        return None
    remedy = 'load the site\'s MPI module, or name another launcher (--launcher "mpiexec -n 4")'
    done = ask([launcher, "--version"], remedy)
    said = (done.stdout + done.stderr).lower()
    return next((family for sign, family in SIGNS if sign in said), None)


def launcher_here(ranks: int, mpi: Family) -> tuple[list[str], Family | None]:
    """Words that start so many ranks, by srun where there is no mpirun or mpiexec. Local.

    Args:
        ranks: How many.
        mpi: Family of their MPI library.

    Returns:
        The words, and the launcher's family as `family_of` has it.

    Raises:
        BackendError: there is only an srun, which cannot start them or does not answer.
    """
    found = next((one for one in ("mpirun", "mpiexec") if shutil.which(one)), None)
    if found or not shutil.which("srun"):
        found = found or "mpirun"
        return [found, "-n", str(ranks)], family_of(found)
    way = srun_way(mpi)
    if way is None:
        raise BackendError(
            f"neither mpirun nor mpiexec is on PATH, and this srun starts no {TITLES[mpi]} (srun "
            "--mpi=list): load the site's MPI module, or take an image of the other family"
        )
    return ["srun", *([f"--mpi={way}"] if way else []), "-n", str(ranks)], mpi


def folders_of(
    arguments: Sequence[str], environ: Mapping[str, str] | None = None, cwd: Path | None = None
) -> list[str]:
    """Folders that a run reads or writes, as far as they must be bound by hand. Local.

    The working folder, the configuration's and its base files', the run folder's, those of paths
    in [data], of model.start and batch.plan, $HPCTRAIN_DATA and $TMPDIR; less what lies in $HOME,
    /tmp or another of them. A symbolic link is bound by its name and by where it points.

    Args:
        arguments: Words of the command `hpctrain ...`.
        environ: The environment, by default this process's.
        cwd: The working folder, by default this process's.
    """
    env = os.environ if environ is None else environ
    here = cwd or Path.cwd()
    names = [str(here), env.get("HPCTRAIN_DATA", ""), env.get("TMPDIR", "")]
    names += _named_by(arguments, here)
    folders = []
    for name in filter(None, names):
        path = here / Path(name).expanduser()
        while not path.is_dir() and path != path.parent:
            path = path.parent
        folders += [Path(os.path.normpath(path)), path.resolve()]
    bound = [Path(name) for name in (env.get("HOME", ""), *ALWAYS_BOUND) if name]
    kept: list[Path] = []
    # `..` behind a link leads elsewhere than its text: that place may not be there.
    for folder in sorted(found for found in set(folders) if found.is_dir()):
        root = folder == Path(folder.anchor)
        if not root and not any(folder.is_relative_to(other) for other in (*bound, *kept)):
            kept.append(folder)
    return [str(folder) for folder in kept]


def _named_by(arguments: Sequence[str], here: Path) -> Iterator[str]:
    """Paths in the command's words, and in the configuration of the file or run they name."""
    words = list(arguments)
    for number, word in enumerate(words):
        option, _, value = word.partition("=")
        if not value and number + 1 < len(words):
            value = words[number + 1]
        if option in ("--out", "--resume") and value not in ("auto", "never"):
            yield from _named_in(here / value / "config.toml")
        elif option == "--set" and value.startswith(("data.", "model.start", "batch.plan")):
            yield value.partition("=")[2].strip("\"'")
        elif word.endswith(".toml"):
            yield from _named_in(here / word)


def _named_in(config: Path, seen: tuple[Path, ...] = ()) -> Iterator[str]:
    """The file itself, its base files, and every text that may be a path.

    A word that is none means a place in the working folder, which is bound anyway. A broken file
    is the run's own business.
    """
    yield str(config)
    try:
        tree = parse(text_of(config), str(config))
    except (FileNotFoundError, ConfigError):
        return
    base = tree.get("base")
    if isinstance(base, str) and config.resolve() not in seen:
        yield from _named_in(config.parent / Path(base).expanduser(), (*seen, config.resolve()))
    data, model, batch = (
        found if isinstance(found := tree.get(name), dict) else {}
        for name in ("data", "model", "batch")
    )
    values = (*data.values(), model.get("start"), batch.get("plan"))
    yield from (value for value in values if isinstance(value, str))
