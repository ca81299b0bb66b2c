"""Deterministic cooperative scheduler that runs the thread of one simulated rank at a time.

A rank runs until it calls the communicator, and then yields to the next runnable rank in rank
order. The global RNG states of torch, Python and numpy are switched with it, so each rank draws the
random numbers that it would draw in its own process.
"""

from __future__ import annotations

import copy
import ctypes
import random
from collections.abc import Callable
from dataclasses import dataclass
from threading import Event, Lock, Thread
from typing import Any

import numpy as np
import torch
from numpy.random import mtrand


class RankError(RuntimeError):
    """Raised when a simulated rank raised an exception, which is this error's cause."""

    def __init__(self, rank: int, size: int, cause: BaseException) -> None:
        super().__init__(f"rank {rank} of {size} raised {type(cause).__name__}: {cause}")
        self.rank = rank


class DeadlockError(RuntimeError):
    """Raised when every simulated rank waits for another one; the message lists the waits."""


class RankCanceled(BaseException):
    """Raised in a simulated rank to unwind it after another rank has failed.

    It does not derive from `Exception`, so that user code does not catch it.
    """


class _NumpyRngState:
    """One simulated rank's global numpy RNG state, initially a copy of the current one.

    Getting and setting numpy's state takes 0.2 ms, much longer than a rank's turn. So every rank
    has its own bit generator, which is swapped in. numpy also caches a Gaussian sample at every
    second call; that cache has to be read only if numbers were drawn.
    """

    _MT19937_BYTES = 625 * 4  # 624 words of state, and the position in them

    def __init__(self) -> None:
        self._generator = copy.deepcopy(mtrand.get_bit_generator())
        self._gauss_state: dict[str, Any] | None = None
        self._last_bytes: bytes | None = None
        self._save_cached_gaussian()

    def save(self) -> None:
        """Save numpy's global RNG state before the scheduler runs another simulated rank."""
        self._generator = mtrand.get_bit_generator()
        bits = self._mt19937_state_bytes()
        if bits is None or bits != self._last_bytes or self._gauss_state is not None:
            self._save_cached_gaussian()

    def restore(self) -> None:
        """Make this simulated rank's saved numpy RNG state the global one, before it runs."""
        mtrand.set_bit_generator(self._generator)
        if self._gauss_state is not None:
            np.random.set_state(self._gauss_state)  # noqa: NPY002 - user code may use it

    def _save_cached_gaussian(self) -> None:
        """Save numpy's full RNG state if it includes a cached Gaussian sample.

        That sample would be lost when the bit generator is swapped for another rank's.
        """
        state: dict[str, Any] = np.random.get_state(legacy=False)  # noqa: NPY002
        self._gauss_state = state if state["has_gauss"] else None
        self._last_bytes = self._mt19937_state_bytes()

    def _mt19937_state_bytes(self) -> bytes | None:
        """Return the raw state of numpy's random generator, to detect if numbers were drawn.

        Returns None if the generator is not an MT19937.
        """
        if not isinstance(self._generator, np.random.MT19937):
            return None
        return ctypes.string_at(self._generator.ctypes.state_address, self._MT19937_BYTES)


class _PerRankRngStates:
    """One simulated rank's global RNG states of torch (CPU only), Python and numpy."""

    def __init__(self) -> None:
        self._torch = torch.get_rng_state()
        self._python = random.getstate()
        self._numpy = _NumpyRngState()

    def save(self) -> None:
        """Save the torch, Python and numpy RNG states before another simulated rank runs."""
        self._torch = torch.get_rng_state()
        self._python = random.getstate()
        self._numpy.save()

    def restore(self) -> None:
        """Restore a simulated rank's torch, Python and numpy RNG states before it runs."""
        torch.set_rng_state(self._torch)
        random.setstate(self._python)
        self._numpy.restore()


def _make_acquired_lock() -> Lock:
    """Return an acquired lock for another thread to release; a semaphore would be slower."""
    gate = Lock()
    gate.acquire()
    return gate


@dataclass
class _RankWakeupCondition:
    """The condition under which a blocked simulated rank may run again.

    It includes a description of what the rank waits for, which is shown if the ranks deadlock.
    """

    ready: Callable[[], bool]
    describe: Callable[[], str]


class RankThreadScheduler:
    """Cooperative scheduler that runs the threads of `size` simulated ranks one at a time.

    Args:
        size: Number of ranks.
        only_waits: Switch only when the running rank must wait for another one, or polls.
    """

    def __init__(self, size: int, *, only_waits: bool = False) -> None:
        self.size = size
        self.only_waits = only_waits
        self.failure: BaseException | None = None
        self._gates = [_make_acquired_lock() for _ in range(size)]
        self._waiting: list[_RankWakeupCondition | None] = [None] * size
        self._finished = [False] * size
        self._states = [_PerRankRngStates() for _ in range(size)]
        self._all_done = Event()

    def run_all_ranks(self, bodies: list[Callable[[], None]]) -> None:
        """Run one function per rank to completion, each in a thread; re-raise the first failure.

        Raises:
            RankError: a body raised.
            DeadlockError: all unfinished ranks waited.
        """
        before = _PerRankRngStates()
        threads = [
            Thread(target=self._run_rank, args=(rank, body), name=f"rank-{rank}", daemon=True)
            for rank, body in enumerate(bodies)
        ]
        for thread in threads:
            thread.start()
        self._gates[0].release()
        try:
            self._all_done.wait()
        except BaseException as interrupt:  # Ctrl-C must free the ranks
            self.failure = self.failure or interrupt
            self._all_done.wait()
        for thread in threads:
            thread.join()
        before.restore()
        if self.failure is not None:
            raise self.failure

    def yield_to_other_ranks(self, rank: int, *, polls: bool = False) -> None:
        """Let the other ranks run, and return when this rank is scheduled again.

        Args:
            rank: The running rank.
            polls: True if it is polling for something that other ranks may do meanwhile.
        """
        if polls or not self.only_waits:
            self._switch_to_next_rank(rank)

    def block_rank_until(
        self, rank: int, ready: Callable[[], bool], describe: Callable[[], str]
    ) -> None:
        """Block a simulated rank until `ready()` is true, and run the other ranks meanwhile.

        `describe()` says what it waits for, in the error message if the ranks deadlock.
        """
        if self.only_waits and self.failure is None and ready():
            return
        self._waiting[rank] = _RankWakeupCondition(ready, describe)
        self._switch_to_next_rank(rank)
        self._waiting[rank] = None

    def _run_rank(self, rank: int, body: Callable[[], None]) -> None:
        self._gates[rank].acquire()
        try:
            if self.failure is None:
                self._states[rank].restore()
                body()
        except RankCanceled:
            pass
        except BaseException as error:  # run_all_ranks() reports whatever a rank raises
            if self.failure is None:
                self.failure = RankError(rank, self.size, error)
                self.failure.__cause__ = error
        self._finished[rank] = True
        next_rank = self._pick_next_rank(rank)
        if next_rank is None:
            self._all_done.set()
        else:
            self._gates[next_rank].release()

    def _switch_to_next_rank(self, rank: int) -> None:
        """Pause this simulated rank's thread, and run the next rank that is not blocked.

        The global RNG states are swapped too. Returns when this rank is scheduled again.
        """
        if self.failure is not None:
            raise RankCanceled
        next_rank = self._pick_next_rank(rank)
        assert next_rank is not None
        if next_rank != rank:
            self._states[rank].save()
            self._gates[next_rank].release()
            self._gates[rank].acquire()
            if self.failure is None:
                self._states[rank].restore()
        if self.failure is not None:
            raise RankCanceled

    def _pick_next_rank(self, rank: int) -> int | None:
        """Return the simulated rank whose thread runs next, or None if all have finished.

        If all remaining ranks are blocked, a `DeadlockError` is stored in `failure`.
        """
        in_turn = [(rank + step) % self.size for step in range(1, self.size + 1)]
        alive = [other for other in in_turn if not self._finished[other]]
        if not alive:
            return None
        if self.failure is None:
            for other in alive:
                if self._is_runnable(other):
                    return other
            self.failure = DeadlockError(self._describe_deadlock())
        return alive[0]  # after a failure, blocked ranks run too, so that they unwind

    def _is_runnable(self, rank: int) -> bool:
        waiting = self._waiting[rank]
        return waiting is None or waiting.ready()

    def _describe_deadlock(self) -> str:
        lines = ["deadlock: every rank that still runs waits for another one:"]
        for rank, waiting in enumerate(self._waiting):
            if self._finished[rank]:
                lines.append(f"  rank {rank} has returned")
            elif waiting is not None:
                lines.append(f"  rank {rank} waits {waiting.describe()}")
        return "\n".join(lines)
