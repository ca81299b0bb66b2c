"""Data-loading worker processes for custom datasets, like those of torch's DataLoader.

They are forked from a fork server that never initialized MPI, because a fork of an MPI rank can
hang or crash. RNGs are seeded per item from (seed, epoch, index), so results do not depend on the
number of workers or on a resume.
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
"""A function (split, sample indices, epoch) -> batch."""


@dataclass(frozen=True)
class _Failure:
    """An exception raised in a data worker, with its formatted traceback."""

    error: Exception
    trace: str


class Workers:
    """A pool of data-loading processes, each of which reads one whole batch at a time.

    Args:
        count: The number of processes.
        make: A module-level function, called in each worker, that returns a batch reader.
        arguments: The arguments of `make`.
        seed: The run's seed.
        kind: The value of `data.kind`, for error messages.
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
        # Runs at exit at the latest, before multiprocessing joins its children.
        self._end = Finalize(self, _end, (self._idle, self._processes), exitpriority=0)
        with _without_main():
            for helper in (resource_tracker, forkserver):
                with held_back():  # per helper: starting the first one unblocks them
                    helper.ensure_running()
            for number in range(count):
                parent_end, child_end = context.Pipe()
                args = (child_end, make, tuple(arguments), seed, number, count)
                process = context.Process(target=_serve, args=args, daemon=True)
                process.start()
                child_end.close()
                self._idle.put(parent_end)
                self._processes.append(process)

    def read(self, split: Any, rows: Sequence[int], epoch: int) -> Any:
        """Read one batch in an idle worker and return it. Thread-safe. Local.

        Raises:
            DataError: The worker died.
            Exception: Whatever the dataset raised in the worker.
        """
        connection = self._idle.get()
        try:
            connection.send((split, list(rows), epoch))
            reply = connection.recv()
        except (EOFError, OSError) as error:
            self._idle.put(connection)  # later callers get the same error and do not block
            raise WorkerLost(
                f'data.kind = "{self._kind}": a worker died while it read items {rows[0]} to '
                f"{rows[-1]}; the node may have run out of memory. Set data.workers lower"
            ) from error
        self._idle.put(connection)
        if isinstance(reply, _Failure):
            raise reply.error from RuntimeError(f"in a worker:\n{reply.trace}")
        return reply

    def close(self) -> None:
        """Shut down the worker processes, letting them clean up first. Local."""
        self._end()


def _end(idle: queue.SimpleQueue[Connection], processes: list[BaseProcess]) -> None:
    """Close the workers' pipes, wait for them to exit, and kill those that do not."""
    while not idle.empty():
        idle.get().close()
    deadline = time.monotonic() + _PATIENCE_S
    for process in processes:
        process.join(max(deadline - time.monotonic(), 0.0))
        process.kill()  # in case it is still reading
        process.join(_PATIENCE_S)  # a hung file system can block even a kill


def _serve(
    connection: Connection,
    make: Callable[..., Read],
    arguments: tuple[Any, ...],
    seed: int,
    worker_id: int,
    count: int,
) -> None:
    """Serve batch requests in a data worker until the rank closes the pipe or dies."""
    for signum in FOR_THE_RANK:
        signal.signal(signum, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, FOR_THE_RANK)
    threading.Thread(target=_die_with_rank, daemon=True).start()
    torch.set_num_threads(1)
    # Make torch.utils.data.get_worker_info() work. default_collate checks it, and then collates
    # directly into shared memory.
    torch_compat.set_worker_info(id=worker_id, num_workers=count, seed=seed, dataset=Dataset())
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
    """Exit this worker as soon as its parent rank ends, even in the middle of a slow read."""
    rank = parent_process()
    assert rank is not None
    rank.join()
    os._exit(1)


def _seeded(read: Read, split: Any, rows: list[int], epoch: int, seed: int) -> Any:
    """Read a batch with the global RNGs reseeded for each item."""
    bits = sample_bits(Purpose.ITEM, seed, epoch, np.asarray(rows)).tolist()
    with seeded(bits[0]) as reseed:
        return read(split, _Seeding(rows, bits, reseed), epoch)


class _Seeding(list[int]):
    """A list of sample indices that reseeds the global RNGs before it yields each one."""

    def __init__(self, rows: list[int], bits: list[int], reseed: Callable[[int], None]) -> None:
        super().__init__(rows)
        self._bits, self._again = bits, reseed

    def __iter__(self) -> Iterator[int]:
        for row, bits in zip(super().__iter__(), self._bits, strict=True):
            self._again(bits)
            yield row


def _sendable(error: Exception) -> Exception:
    """Return the exception if it survives pickling, else a `DataError` with its text."""
    import pickle

    try:
        pickle.loads(pickle.dumps(error))
    except Exception:
        return DataError(f"{type(error).__name__}: {error}")
    return error


@contextmanager
def _without_main() -> Iterator[None]:
    """Hide `__main__` so that new processes do not re-run a script that lacks a main guard."""
    main = sys.modules["__main__"]
    sys.modules["__main__"] = ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main
