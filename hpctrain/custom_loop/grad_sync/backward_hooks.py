"""Coordinates the ranks at the end of every backward pass of a custom training loop.

After autograd has accumulated the last gradient, and before `backward()` returns, all ranks
rendezvous and average the new gradients of every attached model. So ranks may differ in which
models their loss reaches, and in which order. A rank without a loss contributes zeros, from
`sync.step()` or, after it has left its loop, from `sync.join()`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import islice
from threading import get_ident

import numpy as np
import torch
from torch import nn

from hpctrain import torch_compat
from hpctrain.custom_loop.checks.loss_reduction_checks import detect_unsplittable_loss
from hpctrain.custom_loop.core.collectives import hash_tensors
from hpctrain.custom_loop.core.watchdog import SyncPoint
from hpctrain.custom_loop.grad_sync import second_order_gradients
from hpctrain.custom_loop.grad_sync.gradient_reducer import Counts, GradientReducer
from hpctrain.custom_loop.model.rng import seed_per_rank
from hpctrain.data.shared_rng import ACTIVE_RNG
from hpctrain.errors import UsageError, warn_user
from hpctrain.transport.communicator import Communicator

_WEIGHTED_SLOT = len(SyncPoint)
_SAMPLES_SLOT = len(SyncPoint) + 1
"""Positions in the int64 message of a rendezvous, after one slot for each `SyncPoint`."""
_HASH_SLOT = _SAMPLES_SLOT + 1
_HASH_SQ_SLOT = _HASH_SLOT + 1
_RNG_SLOT = _HASH_SQ_SLOT + 1
_FLAGS_SLOT = _RNG_SLOT + 6  # the shared RNG sends three checksums and their squares
_CHECKED_PASSES = 3
"""Number of initial backward passes that are checked for duplicate batches and a summed loss."""


class BackwardCoordinator:
    """Averages the gradients of all data-parallel models at the end of each backward pass.

    These are the models that were passed to `hpctrain.attach`. There is one coordinator per
    communicator, and creating it is collective. It also detects ranks that are at different points
    of the loop, which would otherwise deadlock.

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
        sums_grads: bool = False,
    ) -> None:
        self._comm = comm.duplicate()
        self.sums_grads = sums_grads
        self._num_shards = world.size / comm.size
        """Ranks per sharded model. FSDP averages over them, so a sum is multiplied by this."""
        self._thread = get_ident()
        self._restore_rng = seed_per_rank(world)
        # Read the thread-local shared RNG now: on a GPU the hooks run in autograd's threads.
        self._shared_rng = ACTIVE_RNG.shared if comm is world else None
        self._heartbeat = heartbeat
        self.reducers: list[GradientReducer] = []
        self.num_reductions = 0
        """Number of gradient reductions so far."""
        self.in_backward = False
        """True from the first gradient of a backward pass until its reduction starts."""
        self.loss_weight = 1.0
        """Weight of this rank's loss in the mean over ranks, unless it is weighted by samples."""
        self.last_weight = 1.0
        """Weight that this rank's loss had in the last backward pass."""
        self.is_padding_batch = False
        """True if this rank's batch is a padding sample that only keeps its collectives aligned."""
        self.accumulating = False
        """True inside `sync.accumulate()`, where backward passes do not communicate."""
        self.data_is_split = False
        """True once a loader from `hpctrain.share` splits the batches across the ranks."""
        self.checks_loss = not sums_grads and comm.size > 1 and comm.rank == 0
        """True while this rank should warn about a loss that differs from a single process's."""
        self._samples: int | None = None
        self._latest_samples = 0
        self._graph_grads: dict[nn.Parameter, torch.Tensor] = {}
        """This rank's unreduced gradients with their autograd graphs (`create_graph=True`)."""
        self._grad_hash = 0
        """24-bit hash of the first gradient of this pass; 0 if it is zero or was not hashed."""
        self._identical_passes = 0
        _ACTIVE_COORDINATORS.append((world, self))

    @staticmethod
    def for_communicator(world: Communicator) -> BackwardCoordinator | None:
        """Return the object that coordinates gradient averaging on a communicator. Local.

        Returns None if no model has been passed to `hpctrain.attach` with that communicator.
        """
        return next((active for comm, active in _ACTIVE_COORDINATORS if comm is world), None)

    def on_gradient(self, gradient: torch.Tensor) -> float:
        """Return this rank's weight in the gradient average, for a gradient autograd just made.

        It is called from an autograd hook, which multiplies the gradient by the result. The first
        gradient of a backward pass queues the reduction at the end of that pass.
        """
        if not self.in_backward and not self.accumulating:
            self.in_backward = True
            is_early = self.num_reductions < _CHECKED_PASSES
            if is_early and not self.data_is_split and not gradient.is_sparse and gradient.any():
                # Three bytes, so that the sum of the ranks' squares fits into int64.
                self._grad_hash = int.from_bytes(hash_tensors([gradient])[:3], "little")
            self._heartbeat(self.num_reductions, "backward()")
            check_loss = self.checks_loss and is_early
            if check_loss and (warning := detect_unsplittable_loss(self._thread, self._comm.size)):
                self.checks_loss = False
                warn_user(warning)
            torch_compat.queue_post_backward_callback(self._reduce_after_backward)
        if torch.is_grad_enabled():  # only with create_graph=True
            scaled = gradient * self.grad_scale
            second_order_gradients.accumulate_grad_with_graph(self._graph_grads, scaled)
        return self.grad_scale

    @property
    def grad_scale(self) -> float:
        """The weight of this rank's gradients in the average over ranks.

        Autograd hooks multiply every gradient by it, so that a rank with a smaller batch counts
        less. It is 1 after `sync.backward(loss, samples)`, which has already weighted the loss.
        """
        if self.sums_grads:
            return self._num_shards if self.loss_weight else 0.0
        return self.loss_weight if self._samples is None else 1.0

    def forget_accumulated_samples(self) -> None:
        """Count only the samples of the latest pass, since earlier gradients are gone. Local."""
        if self._samples is not None:
            self._samples = self._latest_samples

    def local_rank_sample_counts(self) -> Counts:
        """Return this rank's contribution to the divisor of the gradient average. Local.

        The pair is (ranks, samples): 1, or 0 if gradients are summed, and its number of samples if
        losses are weighted by samples, else 0.
        """
        ranks = 0 if self.sums_grads else 1
        return ranks, self._samples or 0

    def add_to_sample_count(self, samples: int) -> None:
        """Add to this rank's count of samples, by which the summed gradients are divided. Local.

        The next backward pass must yield gradients that are sums over these `samples` samples.

        Raises:
            UsageError: The model was attached with `loss="sum"`.
        """
        if self.sums_grads:
            raise UsageError(
                "sync.backward(loss, samples=n) is for means, but this model has a summed loss, "
                'from hpctrain.attach(..., loss="sum"): call loss.backward() instead'
            )
        self._samples = samples + (self._samples or 0)
        self._latest_samples = samples

    def set_no_sync(self, enabled: bool) -> None:
        """Turn gradient accumulation without communication on or off, like DDP's `no_sync`.

        Local.
        """
        self.accumulating = enabled
        for reducer in self.reducers:
            if enabled:
                reducer.disable_grad_sync()
            else:
                reducer.enable_grad_sync()

    @torch.no_grad()
    def sync_ranks_at(self, point: SyncPoint) -> list[int]:
        """Wait for all ranks, and average the gradients if any has just run `backward()`.

        `point` is the place in the training loop from which this rank calls. Collective.

        Returns:
            The number of ranks that came from each `SyncPoint`, indexed by its value.

        Raises:
            UsageError: On all ranks, if their points are incompatible or their shuffles differ.
        """
        self._heartbeat(self.num_reductions, point.description)
        # One all-reduce carries a one-hot sync point, the sample count, the gradient hash, the
        # shared RNG's checksum and every model's gradient flags.
        message = np.zeros(_FLAGS_SLOT, dtype=np.int64)
        message[point] = 1
        message[_HASH_SLOT] = self._grad_hash
        message[_HASH_SQ_SLOT] = self._grad_hash**2
        if point is SyncPoint.BACKWARD and self._samples is not None:
            message[_WEIGHTED_SLOT] = 1
            message[_SAMPLES_SLOT] = self._samples
        if self._shared_rng is not None:
            message[_RNG_SLOT:_FLAGS_SLOT] = self._shared_rng.checksums_to_allreduce()
        flags = [reducer.has_grad_flags() for reducer in self.reducers]
        message = np.concatenate([message, *flags])
        self._comm.iallreduce(message).wait()  # unlike allreduce, this sleeps while it waits
        self._check_ranks_at_same_point(point, message)
        checksums = message[_RNG_SLOT:_FLAGS_SLOT].tolist()
        rng = self._shared_rng
        same_shuffle = rng is None or rng.verify_checksums(checksums, self._comm.size)
        if not same_shuffle and not self.data_is_split:
            raise UsageError(
                "the ranks have shuffled the data differently, and would take some samples twice. "
                "Either their seeds differ, or one rank has made an extra shuffle. Use the same "
                "seed on all ranks, and give an extra shuffle a generator of its own: "
                "DataLoader(generator=...)"
            )
        arrivals: list[int] = message[: len(SyncPoint)].tolist()
        local_counts = self.local_rank_sample_counts() if point is SyncPoint.BACKWARD else (0, 0)
        if point is SyncPoint.BACKWARD:
            self.last_weight = self.grad_scale if self._samples is None else float(self._samples)
            self._samples = None
        if arrivals[SyncPoint.BACKWARD]:
            ranks = 1 if self.sums_grads else arrivals[SyncPoint.BACKWARD]
            totals = ranks, int(message[_SAMPLES_SLOT])
            self._reduce_all_models(totals, local_counts, message[_FLAGS_SLOT:].tolist())
            self.num_reductions += 1
            self._warn_if_same_batches(int(message[_HASH_SLOT]), int(message[_HASH_SQ_SLOT]))
        self._heartbeat(self.num_reductions, "the loop")
        return arrivals

    def wait_for_all_ranks_to_step(self) -> None:
        """Wait until all ranks are ready for the optimizer step. Collective.

        Meanwhile this rank contributes zero gradients to the backward passes that others still run.
        """
        if any(reducer.is_accumulating for reducer in self.reducers):
            self.sync_ranks_at(SyncPoint.BACKWARD)  # reduce gradients left by accumulate()
        # Repeat for as long as any rank arrives from a backward pass.
        while self.sync_ranks_at(SyncPoint.STEP)[SyncPoint.BACKWARD]:
            pass

    def join(self) -> int:
        """Wait until all ranks have left their training loops, like DDP's `join`. Collective.

        Meanwhile this rank contributes zero gradients to the others' backward passes.

        Returns:
            The number of rendezvous in which other ranks were still training.
        """
        missed = 0
        # Repeat until all ranks arrive from `join`.
        while self.sync_ranks_at(SyncPoint.JOIN)[SyncPoint.JOIN] < self._comm.size:
            missed += 1
        return missed

    def close(self, *, collective: bool) -> None:
        """Stop coordinating backward passes, and end the per-rank random seeding.

        With `collective`, all ranks make the call and continue from rank 0's RNG state.
        """
        _ACTIVE_COORDINATORS[:] = [pair for pair in _ACTIVE_COORDINATORS if pair[1] is not self]
        self._restore_rng(collective)

    def _reduce_after_backward(self) -> None:
        """Reduce the gradients when autograd has finished the backward pass. Collective."""
        self.in_backward = False
        self.sync_ranks_at(SyncPoint.BACKWARD)

    def _reduce_all_models(self, totals: Counts, local_counts: Counts, flags: list[int]) -> None:
        """Average the gradients of every model that the pass reached on any rank. Collective.

        `flags` holds the sums over ranks of the reducers' `has_grad_flags`, concatenated.
        """
        accumulated = any(reducer.adds_to_grads for reducer in self.reducers)
        reached = []
        rest = iter(flags)
        for reducer in self.reducers:
            # Each model has one flag for itself, followed by one for each parameter.
            has_grads, *ranks = islice(rest, 1 + len(reducer.parameters))
            if has_grads:
                reducer.reduce_gradients(totals, local_counts, ranks)
                reached += [p for p in reducer.flat.parameters if p.grad is not None]
        graph = self._graph_grads
        self._graph_grads = {}
        if not graph:
            return
        n_ranks, n_samples = totals
        divisor = max(1, n_samples or n_ranks)
        hook = partial(self._before_double_backward, accumulated)
        second_order_gradients.make_grads_differentiable(graph, reached, divisor, self._comm, hook)

    def _before_double_backward(self, accumulated: bool) -> None:
        """Wait for all ranks before a second derivative of the averaged gradients is taken.

        Raises `UsageError` if the gradients are the sum of several averaged backward passes.
        Collective.
        """
        if accumulated:
            raise UsageError(
                "these gradients are the sum of several backward passes, but only the last one can "
                "be differentiated: put the others inside `with sync.accumulate():`"
            )
        self.sync_ranks_at(SyncPoint.DOUBLE_BACKWARD)

    def _warn_if_same_batches(self, hash_sum: int, squares: int) -> None:
        """Warn if the first gradients were equal on all ranks, a sign of unsharded data."""
        size = self._comm.size
        self._grad_hash = 0
        # The hashes are all equal if their variance is zero.
        are_equal = size * squares == hash_sum**2
        if size > 1 and hash_sum > 0 and are_equal:
            self._identical_passes += 1
        is_last_check = self.num_reductions == _CHECKED_PASSES
        always_equal = is_last_check and self._identical_passes == _CHECKED_PASSES
        if always_equal and self._comm.rank == 0:
            warn_user(
                f"all ranks had the same gradients in the first {_CHECKED_PASSES} passes. Do they "
                "read the same batches? loader = hpctrain.share(loader) gives each rank its part"
            )

    def _check_ranks_at_same_point(self, point: SyncPoint, message: np.ndarray) -> None:
        """Raise `UsageError` on all ranks if they came from incompatible points of the loop."""
        size = self._comm.size
        joined = int(message[SyncPoint.JOIN])
        in_autograd = SyncPoint.GATHER_BACKWARD, SyncPoint.DOUBLE_BACKWARD
        unanimous = SyncPoint.COLLECTIVE, SyncPoint.NEXT_BATCH, *in_autograd
        # Each slot counts the ranks at one point. These points need all ranks or none, and the
        # parameter check needs all that are still training.
        mismatch = any(0 < message[place] < size for place in unanimous)
        if mismatch or 0 < message[SyncPoint.PARAM_CHECK] < size - joined:
            points = self._comm.allgather_bytes(bytes([point]))
            by_number = list(SyncPoint)
            names = [by_number[number].description for (number,) in points]
            where = ", ".join(f"rank {rank} in {place}" for rank, place in enumerate(names))
            if message[SyncPoint.GATHER_BACKWARD] or message[SyncPoint.DOUBLE_BACKWARD]:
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
        if 0 < message[_WEIGHTED_SLOT] < message[SyncPoint.BACKWARD]:
            raise UsageError(
                "some ranks called sync.backward(loss, samples=n) and others loss.backward() in "
                "the same pass; use one of them on all ranks"
            )


_ACTIVE_COORDINATORS: list[tuple[Communicator, BackwardCoordinator]] = []
"""This process's coordinators; all models attached on one communicator share one."""
