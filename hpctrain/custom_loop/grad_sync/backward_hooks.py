"""Coordinates the ranks at the end of every backward pass of a custom training loop.

After autograd has accumulated the last gradient, and before `backward()` returns, all ranks
rendezvous and average the new gradients of every attached model. So ranks may differ in which
models their loss reaches, and in which order. A rank without a loss contributes zeros, from
`sync.step()` or, after it has left its loop, from `sync.join()`.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from functools import partial
from itertools import islice
from threading import get_ident
from typing import Any

import numpy as np
import torch
from torch import nn

from hpctrain import torch_compat
from hpctrain.custom_loop.collectives import fingerprint
from hpctrain.custom_loop.grad_sync.double_backward import differentiable, with_graph
from hpctrain.custom_loop.grad_sync.loss_checks import remark_on_loss
from hpctrain.custom_loop.grad_sync.reducer import AttachedModel
from hpctrain.custom_loop.rng import seed_apart
from hpctrain.custom_loop.watchdog import NEXT_BATCH
from hpctrain.data.shared_rng import HERE
from hpctrain.errors import UsageError, say
from hpctrain.transport.communicator import Communicator


class At(enum.IntEnum):
    """The point in the training loop at which a rank enters a rendezvous with the others."""

    words: str
    """Human-readable name of the point, for error messages and the watchdog."""

    def __new__(cls, description: str) -> At:
        """Create a member whose integer value is its position in the class body."""
        point = int.__new__(cls, len(cls.__members__))
        point._value_, point.words = int(point), description
        return point

    BACKWARD = "backward()"
    STEP = "sync.step()"
    LEAVING = "sync.join()"
    VALUE = "sync.mean(), sum(), gather() or broadcast()"
    CHECK = "optimizer.step()"
    NEXT = NEXT_BATCH
    GATHERED = "the gradient of sync.gather()"
    DERIVING = "a derivative of the gradients"


_WEIGHTED, _SAMPLES, _SEEN, _SEEN_SQ, _DRAWN = range(len(At), len(At) + 5)
"""Positions in the int64 message of a rendezvous, after one slot for each `SyncPoint`."""
_MODELS = _DRAWN + 6
_LOOKS = 3
"""Number of initial backward passes that are checked for duplicate batches and a summed loss."""


class Passes:
    """Runs the gradient reduction of all attached models at the end of each backward pass.

    There is one coordinator per communicator, and creating it is collective. It also detects ranks
    that are at different points of the loop, which would otherwise deadlock.

    Args:
        comm: The ranks that hold the same parameters.
        heartbeat: Reports a step number and a phase to the watchdog.
        world: All ranks of the loop; larger than `comm` if the model is sharded.
        sums_grads: Sum the gradients over ranks instead of averaging them.
    """

    def __init__(
        self,
        comm: Communicator,
        heartbeat: Callable[[int, str], None],
        world: Communicator,
        *,
        sums: bool = False,
    ) -> None:
        self._comm, self.sums = comm.duplicate(), sums
        self._whole = world.size / comm.size
        """Ranks per sharded model. FSDP averages over them, so a sum is multiplied by this."""
        self._thread = get_ident()
        self._end_draws = seed_apart(world)
        # Read the thread-local shared RNG now: on a GPU the hooks run in autograd's threads.
        self._equal = HERE.equal if comm is world else None
        self._beat = heartbeat
        self.models: list[AttachedModel] = []
        self.rounds = 0
        """Number of gradient reductions so far."""
        self.unfinished = False
        """True from the first gradient of a backward pass until its reduction starts."""
        self.factor = 1.0
        """Weight of this rank's loss in the mean over ranks, unless it is weighted by samples."""
        self.weight = 1.0
        """Weight that this rank's loss had in the last backward pass."""
        self.in_step_only = False
        """True if this rank's batch is a padding sample that only keeps its collectives aligned."""
        self.accumulating = False
        """True inside `sync.accumulate()`, where backward passes do not communicate."""
        self.divided = False
        """True once a loader from `hpctrain.share` splits the batches across the ranks."""
        self.looks_at_loss = not sums and comm.size > 1 and comm.rank == 0
        """True while this rank should warn about a loss that differs from a single process's."""
        self._samples: int | None = None
        self._graph: dict[nn.Parameter, torch.Tensor] = {}
        """This rank's unreduced gradients with their autograd graphs (`create_graph=True`)."""
        self._seen = 0
        """24-bit hash of the first gradient of this pass; 0 if it is zero or was not hashed."""
        self._alike = 0

    def on_gradient(self, gradient: torch.Tensor) -> float:
        """Handle a parameter's new gradient, and return the factor to scale it by.

        The first gradient of a backward pass queues the reduction at the end of that pass.
        """
        if not self.unfinished and not self.accumulating:
            self.unfinished = True
            should_hash = self.rounds < _LOOKS and not self.divided and not gradient.is_sparse
            if should_hash and gradient.any():
                self._seen = int.from_bytes(fingerprint([gradient])[:3], "little")
            self._beat(self.rounds, "backward()")
            check_loss = self.looks_at_loss and self.rounds < _LOOKS
            if check_loss and (warning := remark_on_loss(self._thread, self._comm.size)):
                self.looks_at_loss = False
                say(warning)
            at_end_of_pass(self._end)
        if torch.is_grad_enabled():  # only with create_graph=True
            with_graph(self._graph, gradient * self.pending)
        return self.pending

    @property
    def pending(self) -> float:
        """Factor applied to this rank's gradients as autograd produces them.

        It is 1 after `sync.backward(loss, samples)`, which has already weighted the loss.
        """
        if self.sums:
            return self._whole if self.factor else 0.0
        return self.factor if self._samples is None else 1.0

    def counts_here(self) -> tuple[int, int]:
        """Return this rank's contribution to the gradient mean's (ranks, samples) counts. Local."""
        return int(not self.sums), self._samples or 0

    def weigh(self, samples: int) -> None:
        """Declare that the next backward pass yields gradient sums over `samples` samples. Local.

        Raises:
            UsageError: The model was attached with `loss="sum"`.
        """
        if self.sums:
            raise UsageError(
                'sync.backward(loss, samples=n) is for means, and hpctrain.attach(..., loss="sum") '
                "adds gradients up as they are: call loss.backward()"
            )
        self._samples = samples + (self._samples or 0)

    def accumulate(self, enabled: bool) -> None:
        """Turn gradient accumulation without communication on or off, like DDP's `no_sync`.

        Local.
        """
        self.accumulating = enabled
        for reducer in self.models:
            reducer.disarm() if enabled else reducer.arm()

    @torch.no_grad()
    def meet(self, point: At) -> list[int]:
        """Synchronize the ranks at `point`; reduce gradients if any rank ran backward. Collective.

        Returns:
            The number of ranks that came from each `SyncPoint`, indexed by its value.

        Raises:
            UsageError: On all ranks, if their points are incompatible or their shuffles differ.
        """
        self._beat(self.rounds, point.words)
        # One all-reduce carries a one-hot sync point, the sample count, the gradient hash, the
        # shared RNG's checksum and every model's gradient flags.
        message = np.zeros(_MODELS, dtype=np.int64)
        message[point] = 1
        message[_SEEN], message[_SEEN_SQ] = self._seen, self._seen**2
        if point is At.BACKWARD and self._samples is not None:
            message[_WEIGHTED], message[_SAMPLES] = 1, self._samples
        if self._equal is not None:
            message[_DRAWN:_MODELS] = self._equal.told()
        message = np.concatenate([message, *(reducer.told() for reducer in self.models)])
        self._comm.allreduce(message)
        self._require_fit(point, message)
        checksums = message[_DRAWN:_MODELS].tolist()
        same_shuffle = self._equal is None or self._equal.heard(checksums, self._comm.size)
        if not same_shuffle and not self.divided:
            raise UsageError(
                "the ranks have shuffled the data differently, and would take some samples twice: "
                "before that a rank was seeded differently, or had shuffled something alone. Let "
                "all do the same, or give that a generator of its own: DataLoader(generator=...)"
            )
        arrivals: list[int] = message[: len(At)].tolist()
        local_counts = self.counts_here() if point is At.BACKWARD else (0, 0)
        if point is At.BACKWARD:
            self.weight = self.pending if self._samples is None else float(self._samples)
            self._samples = None
        if arrivals[At.BACKWARD]:
            totals = 1 if self.sums else arrivals[At.BACKWARD], int(message[_SAMPLES])
            self._average(totals, local_counts, message[_MODELS:].tolist())
            self.rounds += 1
            self._compare(int(message[_SEEN]), int(message[_SEEN_SQ]))
        self._beat(self.rounds, "the loop")
        return arrivals

    def finish_step(self) -> None:
        """Contribute zero gradients to other ranks' backward passes until all step. Collective."""
        if any(reducer.open for reducer in self.models):
            self.meet(At.BACKWARD)  # reduce gradients left by accumulate()
        while self.meet(At.STEP)[At.BACKWARD]:
            pass

    def leave(self) -> int:
        """Contribute zero gradients until all ranks have left their loops. Collective.

        Returns:
            The number of rendezvous in which other ranks were still training.
        """
        missed = 0
        while self.meet(At.LEAVING)[At.LEAVING] < self._comm.size:
            missed += 1
        return missed

    def close(self, *, together: bool) -> None:
        """Unregister this coordinator; with `collective`, all ranks take rank 0's RNG state."""
        RUNNING[:] = [pair for pair in RUNNING if pair[1] is not self]
        self._end_draws(together)

    def _end(self) -> None:
        self.unfinished = False
        self.meet(At.BACKWARD)

    def _average(
        self, totals: tuple[int, int], local_counts: tuple[int, int], flags: list[int]
    ) -> None:
        """Average the gradients of every model that the pass reached on any rank. Collective.

        `flags` holds the sums over ranks of the reducers' `grad_flags`, concatenated.
        """
        accumulated, reached, rest = any(reducer.adds for reducer in self.models), [], iter(flags)
        for reducer in self.models:
            has_grads, *ranks = islice(rest, 1 + len(reducer.parameters))
            if has_grads:
                reducer.average(totals, local_counts, ranks)
                reached += [p for p in reducer.flat.parameters if p.grad is not None]
        graph, self._graph = self._graph, {}
        if graph:
            divisor = max(1, totals[1] or totals[0])
            differentiable(graph, reached, divisor, self._comm, partial(self._derive, accumulated))

    def _derive(self, accumulated: bool) -> None:
        """Rendezvous before differentiating averaged gradients; reject accumulated ones.

        Collective.
        """
        if accumulated:
            raise UsageError(
                "these gradients are the sum of several backward passes, but only the last one can "
                "be differentiated: put the others inside `with sync.accumulate():`"
            )
        self.meet(At.DERIVING)

    def _compare(self, hash_sum: int, squares: int) -> None:
        """Warn if the first gradients were equal on all ranks, a sign of unsharded data."""
        size, self._seen = self._comm.size, 0
        self._alike += size > 1 and hash_sum > 0 and size * squares == hash_sum**2  # zero variance
        if self._alike == _LOOKS == self.rounds and self._comm.rank == 0:
            say(
                f"all ranks had the same gradients in the first {_LOOKS} passes. Do they read the "
                "same batches? loader = hpctrain.share(loader) gives each rank its part"
            )

    def _require_fit(self, point: At, message: np.ndarray) -> None:
        """Raise `UsageError` on all ranks if they came from incompatible points of the loop."""
        size, joined = self._comm.size, int(message[At.LEAVING])
        unanimous = At.VALUE, At.NEXT, At.GATHERED, At.DERIVING
        mismatch = any(0 < message[place] < size for place in unanimous)
        if mismatch or 0 < message[At.CHECK] < size - joined:
            names = [list(At)[text[0]].words for text in self._comm.allgather_bytes(bytes([point]))]
            where = ", ".join(f"rank {rank} in {place}" for rank, place in enumerate(names))
            if message[At.GATHERED] or message[At.DERIVING]:
                raise UsageError(
                    f"the ranks are at different places: {where}. If a value depends on "
                    "sync.gather(x) or on backward(create_graph=True), all must differentiate it"
                )
            raise UsageError(
                f"the ranks are at different places: {where}. All need equally many batches, which "
                "hpctrain.share(loader) gives them, and must agree on when to skip one or to "
                "stop: use sync.mean(x) or sync.broadcast(x). In an evaluation they may have "
                "different numbers of batches: call sync.mean(x) or sync.sum(x) after it"
            )
        if 0 < message[_WEIGHTED] < message[At.BACKWARD]:
            raise UsageError(
                "some ranks called sync.backward(loss, samples=n) and others loss.backward() in "
                "the same pass; use one of them on all ranks"
            )


RUNNING: list[tuple[Communicator, Passes]] = []
"""This process's coordinators; all models attached on one communicator share one."""


def passes_over(comm: Communicator) -> Passes | None:
    """Return the communicator's backward coordinator, or None if no model is attached. Local."""
    return next((coordinator for known, coordinator in RUNNING if known is comm), None)


def at_end_of_pass(callback: Any) -> None:
    """Run `callback` once the outermost running backward pass has accumulated all gradients.

    Must be called from an autograd hook.
    """

    def end() -> None:
        node = torch_compat.current_autograd_node()
        if node is None:
            # Queue again to run last: fully_shard finalizes its gradients in such a callback.
            torch_compat.queue_backward_callback(callback)
            return
        # Only the inner pass of a reentrant activation checkpoint has ended: wait for the outer.

        def requeue(*_: object) -> None:
            handle.remove()
            at_end_of_pass(callback)

        handle = node.register_hook(requeue)

    torch_compat.queue_backward_callback(end)
