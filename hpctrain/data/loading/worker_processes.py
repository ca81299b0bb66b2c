"""Data-loading worker processes for custom datasets, like those of torch's DataLoader.

They are forked from a fork server that never initialized MPI, because a fork of an MPI rank can
hang or crash. RNGs are seeded per item from (seed, epoch, index), so results do not depend on the
number of workers or on a resume.
"""

from __future__ import annotations

import queue
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from multiprocessing import forkserver, resource_tracker
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from multiprocessing.util import Finalize
from types import ModuleType
from typing import Any

import numpy as np
import torch.multiprocessing
from torch.utils.data import Dataset

from hpctrain import torch_compat
from hpctrain.data.loading.per_sample_seeding import temporary_seed
from hpctrain.data.loading.worker_signals import STOP_SIGNALS, stop_signals_blocked
from hpctrain.data.stateless_rng import RngPurpose, per_sample_seeds
from hpctrain.errors import DataError, DataWorkerLostError
from hpctrain.host.exit_handlers import exit_with_parent
from hpctrain.host.worker_sockets import check_tmpdir_path_length

_JOIN_TIMEOUT_S = 5.0

BatchReader = Callable[[Any, Sequence[int], int], Any]
"""A function (split, sample indices, epoch) -> batch."""
ReaderFactory = Callable[..., BatchReader]


@dataclass(frozen=True)
class _WorkerError:
    """An exception raised in a data worker, with its formatted traceback."""

    error: Exception
    trace: str


class DataWorkerPool:
    """A pool of data-loading processes, each of which reads one whole batch at a time.

    Args:
        count: The number of processes.
        make: A module-level function, called in each worker, that returns a batch reader.
        arguments: The arguments of `make`.
        seed: The run's seed.
        kind: The value of `data.kind`, for error messages.
    """

    def __init__(
        self, count: int, make: ReaderFactory, arguments: Sequence[Any], seed: int, kind: str
    ) -> None:
        check_tmpdir_path_length()
        self._kind = kind
        self._idle: queue.SimpleQueue[Connection] = queue.SimpleQueue()
        context = torch.multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(["hpctrain.data.loading.worker_processes"])
        self._processes: list[BaseProcess] = []
        # The finalizer stops the workers at exit at the latest, before multiprocessing joins them.
        pool = (self._idle, self._processes)
        self._finalizer = Finalize(self, _stop_workers, pool, exitpriority=0)
        with _hide_main_module():
            for helper in (resource_tracker, forkserver):
                # Block the signals again for each process, because starting the resource tracker
                # unblocks them.
                with stop_signals_blocked():
                    helper.ensure_running()
            for number in range(count):
                parent_end, child_end = context.Pipe()
                args = (child_end, make, tuple(arguments), seed, number, count)
                process = context.Process(target=_worker_loop, args=args, daemon=True)
                process.start()
                child_end.close()
                self._idle.put(parent_end)
                self._processes.append(process)

    def read_batch(self, split: Any, rows: Sequence[int], epoch: int) -> Any:
        """Have an idle data-loading process read one batch, and return it. Thread-safe.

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
            raise DataWorkerLostError(
                f'data.kind = "{self._kind}": a worker died while it read items {rows[0]} to '
                f"{rows[-1]}; the node may have run out of memory. Set data.workers lower"
            ) from error
        self._idle.put(connection)
        if isinstance(reply, _WorkerError):
            raise reply.error from RuntimeError(f"in a worker:\n{reply.trace}")
        return reply

    def close(self) -> None:
        """Shut down the worker processes, letting them clean up first."""
        self._finalizer()


def _stop_workers(idle: queue.SimpleQueue[Connection], processes: list[BaseProcess]) -> None:
    """Shut down the data-loading processes: close their pipes, wait, and kill any that remain."""
    while not idle.empty():
        idle.get().close()
    deadline = time.monotonic() + _JOIN_TIMEOUT_S
    for process in processes:
        process.join(max(deadline - time.monotonic(), 0.0))
        process.kill()  # The worker may still be reading.
        process.join(_JOIN_TIMEOUT_S)  # a hung file system can block even a kill


def _worker_loop(
    connection: Connection, make: ReaderFactory, args: Any, seed: int, worker_id: int, count: int
) -> None:
    """Run a data-loading process: receive sample indices and send back the batches.

    It ends when the training process closes the pipe or dies.
    """
    for signum in STOP_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    exit_with_parent()
    torch.set_num_threads(1)
    # Make torch.utils.data.get_worker_info() work. default_collate checks it, and then collates
    # directly into shared memory.
    torch_compat.set_dataloader_worker_info(
        id=worker_id, num_workers=count, seed=seed, dataset=Dataset()
    )
    read: BatchReader | None = None
    with suppress(EOFError, OSError):
        while True:
            split, rows, epoch = connection.recv()
            try:
                read = read or make(*args)
                connection.send(_read_with_seeds(read, split, rows, epoch, seed))
            except Exception as error:
                connection.send(_WorkerError(_make_error_picklable(error), traceback.format_exc()))


def _read_with_seeds(read: BatchReader, split: Any, rows: list[int], epoch: int, seed: int) -> Any:
    """Read a batch, reseeding the global RNGs before each sample.

    Random augmentations then depend only on the seed, the epoch and the sample's index.
    """
    bits = per_sample_seeds(RngPurpose.ITEM, seed, epoch, np.asarray(rows)).tolist()
    with temporary_seed(bits[0]) as reseed:
        return read(split, _RngReseedingIndexList(rows, bits, reseed), epoch)


class _RngReseedingIndexList(list[int]):
    """A list of sample indices that reseeds the global RNGs before it yields each one."""

    def __init__(self, rows: list[int], bits: list[int], reseed: Callable[[int], None]) -> None:
        super().__init__(rows)
        self._bits = bits
        self._reseed = reseed

    def __iter__(self) -> Iterator[int]:
        for row, bits in zip(super().__iter__(), self._bits, strict=True):
            self._reseed(bits)
            yield row


def _make_error_picklable(error: Exception) -> Exception:
    """Return the exception if it survives pickling, else a `DataError` with its text."""
    import pickle

    try:
        pickle.loads(pickle.dumps(error))
    except Exception:
        return DataError(f"{type(error).__name__}: {error}")
    return error


@contextmanager
def _hide_main_module() -> Iterator[None]:
    """Hide `__main__` so that new processes do not re-run a script that lacks a main guard."""
    main = sys.modules["__main__"]
    sys.modules["__main__"] = ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main
