"""Isolates a test from the working directory, the home folder and the scheduler of this machine.

`tests/conftest.py` runs every test outside tests/cluster inside `isolated()`. A test that needs a
file of the checkout names it by an absolute path, and one that needs a scheduler brings a fake.
"""

from __future__ import annotations

import contextlib
import functools
import os
import site
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from hpctrain.custom_loop.core import env_vars

SCHEDULER_COMMANDS = frozenset(
    {"sacct", "sacctmgr", "salloc", "sbatch", "scancel", "scontrol", "sinfo", "squeue", "srun"}
    | {"pbsdsh", "pbsnodes", "qalter", "qdel", "qselect", "qsig", "qstat", "qsub"}
)
REMOVED_PREFIXES = (
    "HPCTRAIN_", "LSB_", "PBS_", "SALLOC_", "SBATCH_", "SLURM_", "SLURMD_", "SQUEUE_", "SRUN_",
    "XDG_",
)  # fmt: skip
"""Of the environment variables that a test does not inherit."""
KEPT_PREFIXES = ("HPCTRAIN_DATA", "HPCTRAIN_MISTAKES", "HPCTRAIN_REQUIRE_")
"""Of those among them that configure the tests themselves."""
_UNUSED: list[Path] = []


@functools.cache
def _scratch() -> tempfile.TemporaryDirectory[str]:
    """Create the folder that holds this process's temporary folders until `clean_up()`."""
    return tempfile.TemporaryDirectory(prefix="isolated-", ignore_cleanup_errors=True)


def clean_up() -> None:
    """Remove all folders that this module has created."""
    _scratch().cleanup()
    _scratch.cache_clear()
    _UNUSED.clear()
    _hide_schedulers.cache_clear()


@functools.cache
def _hide_schedulers(folder: str) -> str:
    """Return the folder, or one with links to its other programs if it has a scheduler command."""
    if not any(os.path.exists(os.path.join(folder, name)) for name in SCHEDULER_COMMANDS):
        return folder
    links = tempfile.mkdtemp(prefix="bin-", dir=_scratch().name)
    for name in set(os.listdir(folder)) - SCHEDULER_COMMANDS:
        os.symlink(os.path.join(folder, name), os.path.join(links, name))
    return links


def without_schedulers(path: str) -> str:
    """Return a PATH that finds the same programs as `path`, except those of SLURM and PBS."""
    return os.pathsep.join(
        _hide_schedulers(os.path.abspath(folder)) for folder in path.split(os.pathsep)
    )


def system_path() -> str:
    """Return a PATH with the system's own programs and no scheduler."""
    return without_schedulers("/usr/bin:/bin")


@contextlib.contextmanager
def _empty_folder() -> Iterator[str]:
    """Yield an empty folder that is alone in its parent, and use it again if it stays so.

    Most tests write nothing here, and some file systems take milliseconds to remove a folder.
    """
    folder = _UNUSED.pop() if _UNUSED else Path(tempfile.mkdtemp(dir=_scratch().name), "folder")
    folder.mkdir(exist_ok=True)
    yield str(folder)
    if os.listdir(folder.parent) == [folder.name] and not os.listdir(folder):
        _UNUSED.append(folder)


@contextlib.contextmanager
def isolated(*, keep_directory: bool = False) -> Iterator[None]:
    """Run a block in an empty working directory, with an empty home folder and no scheduler.

    Args:
        keep_directory: Whether to stay in the current working directory.
    """
    with _empty_folder() as home, _empty_folder() as work, pytest.MonkeyPatch.context() as patch:
        # These must mean the same after the working directory and HOME have changed.
        patch.setenv("PYTHONUSERBASE", site.getuserbase())
        for name in ("HPCTRAIN_DATA", "PYTHONPATH"):
            if value := os.environ.get(name):
                paths = (os.path.abspath(os.path.expanduser(x)) for x in value.split(os.pathsep))
                patch.setenv(name, os.pathsep.join(paths))
        for name in list(os.environ):
            if name.startswith(REMOVED_PREFIXES) and not name.startswith(KEPT_PREFIXES):
                patch.delenv(name)
        patch.setenv("PATH", without_schedulers(os.environ.get("PATH", os.defpath)))
        patch.setenv("HOME", home)
        # Shared by the tests of a process: Matplotlib would list all fonts again for each.
        patch.setenv("XDG_CACHE_HOME", os.path.join(_scratch().name, "cache"))
        # A script's run folder is relative to where hpctrain was imported, which is the checkout.
        patch.setattr(env_vars, "_AT_IMPORT", os.curdir)
        if not keep_directory:
            patch.chdir(work)
            patch.setenv("PWD", work)
        yield
