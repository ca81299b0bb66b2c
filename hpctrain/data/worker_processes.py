"""Processes that read the items of a user's data set, as those of torch's DataLoader do.

They are forked from a process that has never started MPI: a fork of a rank can hang or crash there.
What an item draws at random follows from seed, epoch and item alone, so a run is the same whatever
the number of workers, and after a resume.
"""

from __future__ import annotations

import os
import queue
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from multiprocessing import forkserver, parent_process, resource_tracker
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from multiprocessing.util import Finalize
from types import ModuleType
from typing import Any

import numpy as np
import torch.multiprocessing
from torch.utils.data import Dataset

from hpctrain import torch_compat
from hpctrain.data.per_sample_seeding import seeded
from hpctrain.data.stateless_rng import Purpose, sample_bits
from hpctrain.data.worker_signals import FOR_THE_RANK, held_back
from hpctrain.errors import DataError, WorkerLost
from hpctrain.transport.worker_sockets import require_short_tmpdir

_PATIENCE_S = 5.0

Read = Callable[[Any, Sequence[int], int], Any]
"""(what the rows are of, rows, epoch) -> a batch."""


@dataclass(frozen=True)
class _Failure:
    """What reading raised in a worker."""

    error: Exception
    trace: str


class Workers:
    """So many processes, each of which makes a whole batch at a time.

    Args:
        count: Of processes.
        make: Called in each of them with `arguments`; a function that a module defines. What it
            returns reads a batch.
        arguments: For `make`.
        seed: Of the run.
        kind: Of the data, for messages.
    """

    def __init__(
        self, count: int, make: Callable[..., Read], arguments: Sequence[Any], seed: int, kind: str
    ) -> None:
        require_short_tmpdir()
        self._kind = kind
        self._idle: queue.SimpleQueue[Connection] = queue.SimpleQueue()
        context = torch.multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(["hpctrain.data.worker_processes"])
        self._processes: list[BaseProcess] = []
        # At the program's end at the latest, before multiprocessing waits for what still runs.
        self._end = Finalize(self, _end, (self._idle, self._processes), exitpriority=0)
        with _without_main():
            for helper in (resource_tracker, forkserver):
                with held_back():  # by each on its own: the first one's start lifts it
                    helper.ensure_running()
            for number in range(count):
                ours, theirs = context.Pipe()
                told = (theirs, make, tuple(arguments), seed, number, count)
                process = context.Process(target=_serve, args=told, daemon=True)
                process.start()
                theirs.close()
                self._idle.put(ours)
                self._processes.append(process)

    def read(self, split: Any, rows: Sequence[int], epoch: int) -> Any:
        """A batch, made by a worker that is free. Local, from any thread.

        Raises:
            DataError: the worker died.
            Exception: what reading raised.
        """
        connection = self._idle.get()
        try:
            connection.send((split, list(rows), epoch))
            answer = connection.recv()
        except (EOFError, OSError) as error:
            self._idle.put(connection)  # whoever comes next hears the same
            raise WorkerLost(
                f'data.kind = "{self._kind}": a worker died while it read items {rows[0]} to '
                f"{rows[-1]}; the node may have run out of memory. Set data.workers lower"
            ) from error
        self._idle.put(connection)
        if isinstance(answer, _Failure):
            raise answer.error from RuntimeError(f"in a worker:\n{answer.trace}")
        return answer

    def close(self) -> None:
        """Local. End the processes, which then tidy up after themselves."""
        self._end()


def _end(idle: queue.SimpleQueue[Connection], processes: list[BaseProcess]) -> None:
    while not idle.empty():
        idle.get().close()
    until = time.monotonic() + _PATIENCE_S
    for process in processes:
        process.join(max(until - time.monotonic(), 0.0))
        process.kill()  # one that still reads
        process.join(_PATIENCE_S)  # not for ever: a dead file system keeps it


def _serve(
    connection: Connection,
    make: Callable[..., Read],
    arguments: tuple[Any, ...],
    seed: int,
    number: int,
    count: int,
) -> None:
    """One worker, until the rank closes the connection or dies."""
    for asked in FOR_THE_RANK:
        signal.signal(asked, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, FOR_THE_RANK)
    threading.Thread(target=_die_with_rank, daemon=True).start()
    torch.set_num_threads(1)
    # Who asks torch.utils.data.get_worker_info() is told, and default_collate, which does, makes
    # batches in shared memory at once.
    torch_compat.set_worker_info(id=number, num_workers=count, seed=seed, dataset=Dataset())
    read: Read | None = None
    with suppress(EOFError, OSError):
        while True:
            split, rows, epoch = connection.recv()
            try:
                read = read or make(*arguments)
                connection.send(_seeded(read, split, rows, epoch, seed))
            except Exception as error:
                connection.send(_Failure(_sendable(error), traceback.format_exc()))


def _die_with_rank() -> None:
    """However the rank ends, and also where an item takes hours."""
    rank = parent_process()
    assert rank is not None
    rank.join()
    os._exit(1)


def _seeded(read: Read, split: Any, rows: list[int], epoch: int, seed: int) -> Any:
    bits = sample_bits(Purpose.ITEM, seed, epoch, np.asarray(rows)).tolist()
    with seeded(bits[0]) as again:
        return read(split, _Seeding(rows, bits, again), epoch)


class _Seeding(list[int]):
    """Rows; whoever goes over them has the random numbers of each when it comes."""

    def __init__(self, rows: list[int], bits: list[int], again: Callable[[int], None]) -> None:
        super().__init__(rows)
        self._bits, self._again = bits, again

    def __iter__(self) -> Iterator[int]:
        for row, bits in zip(super().__iter__(), self._bits, strict=True):
            self._again(bits)
            yield row


def _sendable(error: Exception) -> Exception:
    """The error, or its text where it cannot travel."""
    import pickle

    try:
        pickle.loads(pickle.dumps(error))
    except Exception:
        return DataError(f"{type(error).__name__}: {error}")
    return error


@contextmanager
def _without_main() -> Iterator[None]:
    """New processes import the main module again, and a script without a guard would run twice."""
    main = sys.modules["__main__"]
    sys.modules["__main__"] = ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main
