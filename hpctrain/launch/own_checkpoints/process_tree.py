"""Finds the trainer among a program's processes, so that it gets the stop signal first.

The trainer is the topmost process that handles the signal. A wrapper above it must live until it
has saved: `mp.spawn` interrupts its children when it dies, and `conda run` holds their output.
"""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterable
from contextlib import suppress
from glob import glob
from pathlib import Path

SHELLS = r"(ba|da|k|z)?sh"
_LOADER_WORKER = "pt_data_worker"
"""The process name of a DataLoader worker, whose signal handler exits without saving."""


def list_children(pid: int) -> list[int]:
    """Return the processes that any thread of a process has started."""
    children = []
    for path in glob(f"/proc/{pid}/task/*/children"):
        children += [int(word) for word in _read(path).split()]
    return children


def list_tree(pid: int, without: Iterable[int] = ()) -> list[int]:
    """Return a process and its descendants, parents first, skipping the subtrees of `without`."""
    if pid in without:
        return []
    pids = [pid]
    for child in list_children(pid):
        pids += list_tree(child, without)
    return pids


def find_handlers(pid: int, number: int) -> list[int]:
    """Return the topmost processes of a tree that have a handler for a signal."""
    status = _read(f"/proc/{pid}/status")
    found = re.search(r"SigCgt:\s*(\w+)", status)
    if not found or _LOADER_WORKER in status:
        return []
    mask = int(found[1], 16)  # bit 0 stands for signal 1
    caught = {bit + 1 for bit in range(mask.bit_length()) if mask & (1 << bit)}
    # A shell with an EXIT trap and a helper written in Go catch all signals, even this obscure one.
    catches_all = signal.SIGVTALRM in caught
    if number in caught and not catches_all:
        return [pid]
    return [handler for child in list_children(pid) for handler in find_handlers(child, number)]


def is_shell(pid: int) -> bool:
    """Return True if a process runs a shell."""
    with suppress(OSError):
        return bool(re.fullmatch(SHELLS, Path(f"/proc/{pid}/exe").readlink().name))
    return False


def signal_all(pids: Iterable[int], number: int) -> None:
    """Send a signal to those of the processes that still exist and are the user's."""
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def _read(path: str) -> str:
    with suppress(OSError):  # the process has ended
        return Path(path).read_text(errors="replace")
    return ""
