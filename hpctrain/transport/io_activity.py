"""Whether a process gets on with something: a hung file system lets it do nothing at all."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

_PAGES = 16
_COMPUTED_S, _SHARE = 0.005, 0.001
_TURNS, _TURNS_PER_S = 5, 1.0
"""So many new pages are work, and so long on a processor and such a share of the time, and so many
turns there. The threads that hpctrain has beside a hung one take at most half of that."""


_BACKGROUND: set[str] = set()
"""Threads that are never idle, whatever the process does."""


@contextmanager
def in_background() -> Iterator[None]:
    """Local. Threads that start in this block say nothing of the process: Horovod's own spins."""
    tasks = Path("/proc/self/task")
    before = set(os.listdir(tasks)) if tasks.is_dir() else set()
    yield
    if before:
        _BACKGROUND.update(set(os.listdir(tasks)) - before)


class _Counters(NamedTuple):
    """Of a process and of all that it started."""

    read: int = 0
    """Bytes, from files and pipes; those of a socket only where it is read like a file."""
    pages: int = 0
    """In memory: they grow inside a long read, and where a mapped file is read."""
    computed_s: float = 0.0
    turns: int = 0
    """On a processor: at least one for each answer of a file system or a network."""


class Activity:
    """Looks at what this process and those that it started have read and computed. Local."""

    def __init__(self) -> None:
        self._before, self._at_s = _counters(), time.monotonic()

    def seen(self) -> bool:
        """Whether there was any since the last call, the calling thread's own left out.

        True where the system does not tell: nobody is then taken for dead.
        """
        now, now_s = _counters(), time.monotonic()
        before, since_s = self._before, now_s - self._at_s
        self._before, self._at_s = now, now_s
        if now is None or before is None:
            return True
        return (
            now.read > before.read
            or now.pages > before.pages + _PAGES
            or now.computed_s > before.computed_s + max(_COMPUTED_S, _SHARE * since_s)
            or now.turns > before.turns + _TURNS + _TURNS_PER_S * since_s
        )


def _counters() -> _Counters | None:
    try:
        return _of(os.getpid())
    except (OSError, ValueError, IndexError):
        return None


def _of(process: int) -> _Counters:
    """Linux counts for each thread. The first one is there as long as its process."""
    folder, own = Path(f"/proc/{process}"), str(threading.get_native_id())
    read = computed_ns = turns = 0
    pages = int((folder / "statm").read_text().split()[1])
    children: list[str] = []
    for thread in (folder / "task").iterdir():
        first = thread.name == folder.name
        with suppress(*() if first else (FileNotFoundError, ProcessLookupError)):  # it has ended
            children += (thread / "children").read_text().split()
            if thread.name != own and thread.name not in _BACKGROUND:
                read += int((thread / "io").read_text().split()[1])
                on_processor = (thread / "schedstat").read_text().split()
                computed_ns += int(on_processor[0])
                turns += int(on_processor[2])
    found = [_Counters(read, pages, computed_ns / 1e9, turns)]
    for child in children:
        with suppress(OSError):
            found.append(_of(int(child)))
    return _Counters(*map(sum, zip(*found, strict=True)))
