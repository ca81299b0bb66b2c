"""Starts Python processes warm: as forks of a server that has already imported torch.

Importing torch and leaving again takes longer than most launched tests compute. Inside
`fork_servers()`, a new Python process with the variables of `warm_environment()` becomes a stand-in
(`stand_in.py`), and its command runs in a fork of a server (`server.py`). MPI is never preloaded,
so every rank starts it itself. `plugin.py` applies this to the tests, and preloads hpctrain too.
"""

from __future__ import annotations

import collections
import contextlib
import fcntl
import os
import shutil
import sys
import sysconfig
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

COLD_VAR = "COLD_START"
"""Set this variable to 1 to start every process normally."""
PRELOADED = (
    "numpy.random",
    "pydantic.dataclasses",
    "pydantic.main",
    "pydantic.type_adapter",
    "pydantic.types",
    "rich.progress",
    "safetensors.torch",
    "torch",
    "torch._dynamo",  # the first optimizer of a script imports it
    "typer",
)

_HERE = Path(__file__).resolve().parent
_STAND_IN = str(_HERE / "stand_in.py")
# Importing runpy would take longer than the whole stand-in.
_HOOK = (
    'import os; "WARM_START" in os.environ and '
    f'exec(__import__("_frozen_importlib_external").SourceFileLoader("x", {_STAND_IN!r})'
    f'.get_code("x"), dict(__name__="__main__", __file__={_STAND_IN!r}))\n'
)
"""The line of a .pth file, which Python runs at every start. It is idle without the variable."""
_MAX_FOLDER_BYTES = 90
"""A socket's path may have 107 bytes, of which its own name takes some."""


class CannotStartWarm(Exception):
    """Raised with the reason why all processes must start cold."""


@contextlib.contextmanager
def fork_servers(parent: Path | None = None) -> Iterator[Path]:
    """Yield the private folder of a set of fork servers, and end them when the block ends.

    A server starts when a process first needs it. It also ends if this process is killed.

    Args:
        parent: Where to create the folder; by default among the temporary files.

    Raises:
        CannotStartWarm: It is switched off, or does not work here.
    """
    if os.environ.get(COLD_VAR) == "1":
        raise CannotStartWarm(f"{COLD_VAR}=1")
    try:
        os.close(os.pidfd_open(os.getpid()))
    except (AttributeError, OSError):
        raise CannotStartWarm("this Python or this kernel lacks pidfd_open") from None
    _install_hook()
    folder = Path(tempfile.mkdtemp(prefix="warm-", dir=parent))
    if len(os.fsencode(folder)) > _MAX_FOLDER_BYTES:
        folder.rmdir()
        raise CannotStartWarm(f"{folder} is too long for a socket; set a shorter TMPDIR")
    (folder / "starting").touch()
    (folder / "running").touch()
    # The servers see this pipe close if this process dies, even from another pid namespace.
    os.mkfifo(folder / "owner")
    with open(folder / "owner", "r+b", buffering=0):
        try:
            yield folder
        finally:
            _end_servers(folder)


def warm_environment(folder: Path, modules: Iterable[str] = ()) -> dict[str, str]:
    """Return the variables with which a Python process starts warm, with these further modules."""
    return {"WARM_START": str(folder), "WARM_IMPORTS": " ".join([*PRELOADED, *modules])}


def warm_environment_without_torch(*modules: str) -> dict[str, str]:
    """Return the variables that preload only these modules, or none if this test starts cold."""
    folder = os.environ.get("WARM_START")
    return {"WARM_START": folder, "WARM_IMPORTS": " ".join(modules)} if folder else {}


def count_starts(folder: Path) -> collections.Counter[str]:
    """Count the starts so far: "warm", "server", and each reason for a cold one."""
    log = folder / "starts"
    rows = log.read_text().splitlines() if log.exists() else []
    # Python reads a virtual environment's .pth files twice, so a cold start is logged twice.
    return collections.Counter(row.partition(" ")[2] for row in set(rows))


def _install_hook() -> None:
    """Put the .pth file into this checkout's .venv. Any other environment is left alone."""
    if Path(sys.prefix).resolve() != (_HERE.parents[1] / ".venv").resolve():
        raise CannotStartWarm(f"{sys.prefix} is not the .venv of this checkout")
    # Its name sorts first, so that a stand-in does not run the other .pth files.
    path = Path(sysconfig.get_path("purelib"), "0_warm_start.pth")
    if path.exists() and path.read_text() == _HOOK:
        return
    unfinished = path.with_suffix(f".{os.getpid()}")
    try:
        unfinished.write_text(_HOOK)
        unfinished.replace(path)
    except OSError as error:
        raise CannotStartWarm(f"cannot write {path}: {error.strerror}") from None


def _end_servers(folder: Path) -> None:
    """Remove the folder, which ends its servers, and wait until they have ended."""
    with open(folder / "running") as running:
        shutil.rmtree(folder, ignore_errors=True)
        fcntl.flock(running, fcntl.LOCK_EX)  # each server holds a shared lock
