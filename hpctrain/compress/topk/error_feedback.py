"""Error feedback for top-k: unsent gradient elements are kept in a residual for later steps.

For one gradient shard, let g be this step's gradient sum (already divided by the global batch
size), M the number of compression groups (nodes or ranks), and c <= 1 the clipping factor:

    g   <- c g + weight_decay / M * w
    u   <- momentum * u + g;   d = g + momentum * u if nesterov else u;   d = g without momentum
    d   <- AdamW's direction from u and g, if there is a second moment (`adam_second_moment.py`)
    acc <- decay * residual + lr * d        (the accumulator; decay is 1 in plain top-k)
    sent is selected from acc, and the sum of all groups' sent is subtracted from w
    residual <- acc - sent;   with `masking`, u <- 0 at the elements that were sent

The residual and the velocity only change in `commit_step`, so a step in which any group saw inf or
NaN has no effect. Without momentum, acc is computed in a second buffer, which then becomes the
residual, and `roll_back_residual` returns to the first. With momentum, there are two velocity
buffers instead, and acc is computed in the memory of g and copied. This takes 2 or 3 vectors.

The residual is in units of the parameter update, because lr multiplies the gradient before it is
added. This follows Alistarh et al. 2018 (arXiv 1809.10505, Algorithm 1), with the sum over groups
instead of the mean (the gradient is already divided by the number of samples). A residual is
therefore never rescaled, and the sum of all residuals is conserved for any number of groups.

Momentum before selection and the masking of u come from Deep Gradient Compression (Lin et al. 2018,
arXiv 1712.01887, sections 3.1 and 3.3), as does clipping each group's gradient to clip_norm /
sqrt(M) (section 3.2). Unlike there, the velocity is not accumulated without lr, and masking is
optional. Without masking, w minus all residuals moves exactly as under momentum SGD. With it, an
element that is sent at every step has no momentum at all, while one that is all-reduced densely
(`dense_accumulator`) keeps all of it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.residual_buffers import ResidualBuffers
from hpctrain.compress.topk.accumulator_terms import BorrowedGradient, ScaledSum
from hpctrain.compress.topk.adam_second_moment import AdamSecondMoment
from hpctrain.compress.topk.select import BLOCK_ELEMENTS, SparseEntries, TopkSelector
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.transport.communicator import AsyncOpHandle

_Handles = Sequence[AsyncOpHandle]


@dataclass(frozen=True)
class PreTopkUpdateRule:
    """Momentum and weight decay settings that are applied to a gradient before top-k selection."""

    momentum: float = 0.0
    nesterov: bool = False
    weight_decay: float = 0.0
    """L2 weight decay, already divided by the number of compression groups."""
    feedback: bool = True
    """Keep unsent elements in the residual; if False, they are dropped."""
    masking: bool = False
    """Zero the velocity of the elements that are sent; requires momentum."""


class ErrorFeedback(ResidualBuffers[np.ndarray]):
    """Error feedback for top-k on the CPU: unsent gradient elements are kept for later steps.

    It holds the residual (the values not yet sent) and the momentum of one gradient shard. Each
    step selects from the accumulator, residual + lr * update direction. Local.

    A sparse step calls `begin_step`, `select_topk`, `subtract_sent_values` and `commit_step`. The
    accumulator is computed during the selection, which reads each block while it is in the cache.

    Args:
        rule: The update rule applied before selection.
        grad_N: float32; this rank's gradient of the current step, overwritten.
        peer_grads: The same shard of the gradients of the node's other ranks, which are added.
        params_N: The parameters, for weight decay.
        dense_N: Buffer for the accumulator of a shard that is sent densely at every step. Such a
            shard has no residual, but one loaded from a checkpoint is sent in the first step.
        second_moment: AdamW's second moment; `rule.momentum` is then AdamW's beta1.
        residual_N: A zeroed buffer in which the residual must stay; by default one is allocated.
        block: Elements per call of `compute_accumulator_block`.
    """

    weights: SelectionWeights | None = None
    """The weights of this step's selections; None ranks by magnitude."""
    decay = 1.0
    """The factor by which this step multiplies the shard's residuals; must be 1 with momentum."""
    borrowed: BorrowedGradient | None = None
    """This step's gradient, if it has not been copied to `grad_N`."""

    def __init__(
        self,
        rule: PreTopkUpdateRule,
        grad_N: np.ndarray,
        peer_grads: Sequence[np.ndarray],
        params_N: np.ndarray,
        dense_N: np.ndarray | None = None,
        second_moment: AdamSecondMoment | None = None,
        residual_N: np.ndarray | None = None,
        *,
        block: int = BLOCK_ELEMENTS,
    ) -> None:
        self.n = len(grad_N)
        self.second_moment = second_moment
        self._rule = rule
        self._block_size = block
        self._grad_N = grad_N
        self._peer_grads = peer_grads
        self._params_N = params_N

        self._has_residual = dense_N is None
        preallocated = residual_N is not None
        if residual_N is None:
            residual_N = np.zeros(self.n if self._has_residual else 0, np.float32)
        self.residual_N = residual_N
        self._residual_sq = 0.0
        self.velocity_N = np.zeros(self.n if rule.momentum else 0, np.float32)
        """The momentum buffer after the last committed step; empty without momentum."""
        self._next_velocity_N = np.zeros_like(self.velocity_N)

        self._in_place = self._has_residual and (bool(rule.momentum) or preallocated)
        """True if the accumulator overwrites the gradient, and is then copied to the residual."""
        alternates_buffers = self._has_residual and not self._in_place
        self._buffers = [self.residual_N] if alternates_buffers else []
        self.acc_N = grad_N if dense_N is None else dense_N

        # `begin_step` resets the following attributes.
        self._lr = 0.0
        self._clip = 1.0
        self._track_norm = True
        self._accumulated = False
        """True once `compute_accumulator` has run in this step."""
        self._finite = True
        self._check_finite = False
        """True if `compute_accumulator_block` checks for inf and NaN."""

        # The views are made in advance, so that the loop over the blocks does not slice tensors.
        self._grad_blocks = self._split_into_blocks(self._grad_N)
        self._acc_blocks = self._split_into_blocks(self.acc_N)
        self._residual_blocks = self._split_into_blocks(self.residual_N)
        """Blocks of the residual as it was at the start of the step."""
        self._velocities = self._split_into_blocks(self.velocity_N)
        self._next_velocities = self._split_into_blocks(self._next_velocity_N)
        self._param_blocks = self._split_into_blocks(params_N)
        blocks_by_peer = [self._split_into_blocks(peer_grad) for peer_grad in peer_grads]
        self._peer_blocks: list[list[Tensor]] = []
        """The other ranks' gradients by block, then by rank."""
        for index in range(len(self._grad_blocks)):
            self._peer_blocks.append([blocks[index] for blocks in blocks_by_peer])

    def begin_step(self, lr: float, clip: float = 1.0, *, track_norm: bool = True) -> None:
        """Prepare error feedback for a new step, with its learning rate and clipping factor.

        The accumulator (residual + lr * update direction) is marked as not yet computed.

        Args:
            lr: The learning rate.
            clip: The factor by which gradient clipping scales this step's gradient.
            track_norm: Compute `residual_norm_sq`, which takes one pass over the residual.
        """
        self._lr = lr
        self._clip = clip
        self._track_norm = track_norm
        self._accumulated = False
        self._check_finite = False
        self._finite = True
        if self._buffers:  # the last accumulator may have become the residual
            self.acc_N = self._unused_residual_buffer()
            self._acc_blocks = self._split_into_blocks(self.acc_N)
        self._residual_blocks = self._split_into_blocks(self.residual_N)
        if self.second_moment:
            self.second_moment.compute_bias_corrections()

    @property
    def residual_norm_sq(self) -> float:
        """The squared norm of the error-feedback residual after the last completed step.

        It is NaN if that step did not measure it (`track_norm` was False).
        """
        return float(self._residual_sq)

    def grad_norm_sq(self) -> float:
        """Return the squared norm of this gradient shard, summed over the node's ranks.

        It is used for gradient clipping. Call it before `begin_step`.
        """
        norm_sq = 0.0
        for grad, peer_grads in zip(self._grad_blocks, self._peer_blocks, strict=True):
            total = sum(peer_grads, start=grad)
            norm_sq += float(torch.dot(total, total))
        return norm_sq

    @np.errstate(all="ignore")
    def sample_accumulator(self, region: slice) -> np.ndarray:
        """Compute residual + lr * update direction for the slice `region`, without side effects.

        Top-k selection estimates its threshold from such a sample. The formulas are those of
        `compute_accumulator_block`, applied to a copy.
        """
        if self._accumulated:
            return self.acc_N[region]
        rule = self._rule
        grad: np.ndarray = (
            self.borrowed.read(region) if self.borrowed else self._grad_N[region].copy()
        )
        for peer_grad in self._peer_grads:
            grad += peer_grad[region]
        if self._clip != 1.0:
            grad *= self._clip
        if rule.weight_decay:
            grad += rule.weight_decay * self._params_N[region]
        direction = grad
        if rule.momentum:
            velocity = rule.momentum * self.velocity_N[region] + grad
            if rule.nesterov:
                direction = grad + rule.momentum * velocity
            else:
                direction = velocity
        if self.second_moment:
            direction = self.second_moment.adam_direction(
                torch.from_numpy(direction), torch.from_numpy(grad), region, dry_run=True
            ).numpy()
        direction *= np.float32(self._lr)
        if self._uses_residual:
            direction += np.float32(self.decay) * self.residual_N[region]
        return direction

    def compute_accumulator_block(self, start: int, stop: int) -> None:
        """Compute residual + lr * update direction for one cache-sized block of the gradient.

        The result, from which top-k selects, is written to the accumulator once per step.
        """
        if self._accumulated:
            return
        rule = self._rule
        index = start // self._block_size
        grad = self._grad_blocks[index]
        acc = self._acc_blocks[index]
        if self.borrowed:
            grad = torch.from_numpy(self.borrowed.read(slice(start, stop)))

        # g <- c * (sum of the node's gradients) + weight_decay / M * w
        for peer_grad in self._peer_blocks[index]:
            grad.add_(peer_grad)
        if self._clip != 1.0:
            grad.mul_(self._clip)
        if rule.weight_decay:
            grad.add_(self._param_blocks[index], alpha=rule.weight_decay)

        direction = grad
        if rule.momentum:
            # The momentum correction of Lin et al.: u <- momentum * u + g, before the selection.
            # The old u stays intact, because the step may still be discarded.
            velocity = self._next_velocities[index]
            torch.add(grad, self._velocities[index], alpha=rule.momentum, out=velocity)
            if rule.nesterov:
                direction = grad.add_(velocity, alpha=rule.momentum)
            else:
                direction = velocity
        if self.second_moment:
            direction = self.second_moment.adam_direction(direction, grad, slice(start, stop))

        # Algorithm 1 of Alistarh et al.: acc <- residual + lr * d
        if self._uses_residual:
            residual = self._residual_blocks[index]
            if self.decay != 1.0:
                residual = torch.mul(residual, self.decay, out=acc)
            torch.add(residual, direction, alpha=self._lr, out=acc)
        else:
            torch.mul(direction, self._lr, out=acc)

        # The dot product is the faster test, but it can also overflow from finite elements.
        if self._check_finite and not math.isfinite(float(torch.dot(acc, acc))):
            self._finite = self._finite and bool(torch.isfinite(acc).all())

    def compute_accumulator(self) -> bool:
        """Compute residual + lr * update direction for all elements; return True if finite."""
        self._check_finite = True
        for start in range(0, self.n, self._block_size):
            self.compute_accumulator_block(start, min(start + self._block_size, self.n))
        self._accumulated = True
        return self._finite

    def select_topk(
        self, selector: TopkSelector, k: int, start: int = 0, stop: int | None = None
    ) -> SparseEntries:
        """Select the k largest-magnitude elements of the error-corrected gradient to send.

        Only the range [start, stop) is searched, and the returned indices count from `start`. A
        partial range requires `compute_accumulator` first.
        """
        if self._accumulated:
            weights = self.weights.narrow(start, stop) if self.weights else None
            return selector.select_topk(self.acc_N[start:stop], k, weights=weights)
        assert (start, stop) == (0, None), "a range needs compute_accumulator() first"
        terms = None
        if self._uses_residual and self._direction_is_gradient:
            # acc is just residual + lr * g, which the numba kernel can compute as it selects.
            terms = ScaledSum(self.residual_N, self.borrowed or self._grad_N, self._lr, self.decay)
        return selector.select_topk(
            self.acc_N,
            k,
            sample=self.sample_accumulator,
            prepare=self.compute_accumulator_block,
            terms=terms,
            weights=self.weights,
        )

    def accumulator_values_at(self, indices_K: np.ndarray) -> np.ndarray:
        """Return the values of the error-corrected gradient (the accumulator) at given indices."""
        return np.asarray(self.acc_N[indices_K])

    def dense_accumulator(self) -> tuple[np.ndarray, bool]:
        """Return the whole error-corrected gradient, and whether it is free of inf and NaN.

        The caller all-reduces the array in place, in a step without sparsification.
        """
        finite = self.compute_accumulator()
        return self.acc_N, finite

    def subtract_sent_values(self, indices_K: np.ndarray, sent_K: np.ndarray) -> None:
        """Subtract the transmitted values, so that only the unsent rest becomes the residual.

        With momentum masking, the momentum of the transmitted elements is also set to zero.

        No index may occur twice.
        """
        np.subtract.at(self.acc_N, indices_K, sent_K)
        if self._rule.masking:  # Lin et al.: stale momentum would push these elements further
            self._next_velocity_N[indices_K] = 0.0

    def copy_accumulator_to_shm(self) -> None:
        """Put the all-reduced update in shared memory, where the node's other ranks read it.

        That is the buffer `dense_N` if it was given, else this rank's gradient.
        """
        if self._has_residual and not self._in_place:  # otherwise the accumulator is there already
            self._grad_N[:] = self.acc_N

    def commit_step(self, *, sent_all: bool = False, frozen: Sequence[slice] = ()) -> None:
        """Store this step's unsent values as the error-feedback residual for the next step.

        With `sent_all`, after a dense all-reduce, the residual becomes zero.

        The residual and the velocity keep their old values in the regions `frozen`.
        """
        frozen_residuals = [self.residual_N[region].copy() for region in frozen]
        frozen_velocities = [self.velocity_N[region].copy() for region in frozen]

        self._commit_residual(keep_unsent=self._rule.feedback and not sent_all)
        if self._rule.momentum:
            self.velocity_N, self._next_velocity_N = self._next_velocity_N, self.velocity_N
            self._velocities, self._next_velocities = self._next_velocities, self._velocities
        _restore_regions(self.residual_N, frozen, frozen_residuals)
        _restore_regions(self.velocity_N, frozen, frozen_velocities)
        if self.second_moment:
            self.second_moment.commit_second_moment(frozen)

        was_cleared = sent_all or not self._uses_residual
        if was_cleared and not frozen:
            self._residual_sq = 0.0
        elif self._track_norm:
            self._residual_sq = self._compute_residual_norm_sq()
        else:
            self._residual_sq = math.nan

    def _commit_residual(self, *, keep_unsent: bool) -> None:
        """Set the residual to the unsent values in the accumulator, or to zero."""
        if not self._has_residual:
            # An always dense shard has a residual only from a checkpoint; this step has sent it.
            self.residual_N = self.residual_N[:0]
        elif self._in_place:
            self.residual_N[:] = self.acc_N if keep_unsent else 0.0
        else:
            self.residual_N = self.acc_N  # the buffers change roles, and nothing is copied
            if not keep_unsent:
                self.residual_N[:] = 0.0

    def residual_and_momentum(self) -> tuple[Tensor, Tensor]:
        """Return the error-feedback residual (N,) and the momentum buffer (N,) for a checkpoint.

        The residual is the one that a rollback would restore. The velocity is empty without
        momentum. Both may alias live memory.
        """
        residual_N = self.snapshot_residual_N
        if not len(residual_N):  # a checkpoint also covers the shards that are always dense
            residual_N = np.zeros(self.n, np.float32)
        return torch.from_numpy(residual_N), torch.from_numpy(self.velocity_N)

    def load_residual_and_momentum(
        self, residual_N: Tensor, velocity_N: Tensor | None, *, norm_tracked: bool = True
    ) -> None:
        """Restore the error-feedback residual and the momentum buffer from a checkpoint.

        `norm_tracked` is the `track_norm` of the last step before the checkpoint.
        """
        if not self._has_residual:
            # The shard may have been sparse in the saved run, for example on more nodes.
            length = self.n if residual_N.any() else 0
            self.residual_N = np.zeros(length, np.float32)
        self.residual_N[:] = residual_N[: len(self.residual_N)]
        self._residual_sq = self._compute_residual_norm_sq()
        if self._residual_sq and not norm_tracked:  # an uninterrupted run would have NaN here
            self._residual_sq = math.nan
        if velocity_N is not None:
            self.velocity_N[:] = velocity_N

    def prefetch_topk(self, k: int, start: int = 0, stop: int | None = None) -> _Handles:
        """Start selecting the k largest gradient elements on the GPU; return handles to wait on.

        Once they complete, `select_topk` does not block; other buckets can proceed meanwhile. On
        the CPU there is nothing to start, and no handle.
        """
        return ()

    def prefetch_values_at_indices(self, indices_K: np.ndarray) -> _Handles:
        """Start a GPU-to-CPU copy of the error-corrected gradient's values at the given indices.

        Once the returned handles complete, `accumulator_values_at` does not block.
        """
        return ()

    def prefetch_accumulator_sample(self, where: slice) -> _Handles:
        """Start a GPU-to-CPU copy of a strided sample of the error-corrected gradient.

        The sample is used to tune the top-k density. Returns handles to wait on.
        """
        return ()

    def prefetch_full_accumulator(self) -> _Handles:
        """Start a GPU-to-CPU copy of the whole error-corrected gradient, for a dense all-reduce.

        Returns handles to wait on.
        """
        return ()

    def _compute_residual_norm_sq(self) -> float:
        """Compute the squared Euclidean norm of the error-feedback residual, block by block."""
        blocks = self._split_into_blocks(self.residual_N)
        return sum(float(torch.dot(block, block)) for block in blocks)

    @property
    def _uses_residual(self) -> bool:
        """True if error feedback is on, and there are unsent values of earlier steps to add."""
        return self._rule.feedback and len(self.residual_N) > 0

    @property
    def _direction_is_gradient(self) -> bool:
        """True if this step's update direction is this rank's gradient, unchanged."""
        rule = self._rule
        changed = self._peer_grads or rule.weight_decay or rule.momentum or self.second_moment
        return not changed and self._clip == 1.0

    def _split_into_blocks(self, vector: np.ndarray) -> Sequence[Tensor]:
        if not len(vector):
            return ()  # `split` would return one empty block
        blocks: Sequence[Tensor] = torch.from_numpy(vector).split(self._block_size)
        return blocks


def _restore_regions(
    vector_N: np.ndarray, regions: Sequence[slice], saved: Sequence[np.ndarray]
) -> None:
    """Write saved values back into a vector, unless it has become empty since."""
    for region, values in zip(regions, saved, strict=True):
        length = len(vector_N[region])
        vector_N[region] = values[:length]
