"""Error feedback for top-k: unsent gradient elements are kept in a residual for later steps.

For one gradient shard, let g be this step's gradient sum (already divided by the global batch
size), M the number of senders (nodes or ranks), and c <= 1 the clipping factor:

    g   <- c g + weight_decay / M * w
    u   <- momentum * u + g;   d = g + momentum * u if nesterov else u;   d = g without momentum
    d   <- AdamW's direction from u and g, if there is a second moment (`adam_second_moment.py`)
    acc <- decay * residual + lr * d        (the accumulator; decay is 1 in plain top-k)
    sent is selected from acc, and the sum of all senders' sent is subtracted from w
    residual <- acc - sent;   with `masking`, u <- 0 at the elements that were sent

The residual and the velocity only change in `commit_step`, so a step in which any sender saw inf or
NaN has no effect. acc and u are computed in second buffers, which then become the residual and the
velocity, so nothing is copied. This takes 2 vectors, or 4 with momentum. Only a residual that other
ranks read stays where it is: acc is then computed in the memory of g, and copied. A step that
cannot be discarded computes acc in the residual itself (`receive_gradient`).

The residual is in units of the parameter update, because lr multiplies the gradient before it is
added. This follows Alistarh et al. 2018 (arXiv 1809.10505, Algorithm 1), with the sum over senders
instead of the mean (the gradient is already divided by the number of samples). A residual is
therefore never rescaled, and the sum of all residuals is conserved for any number of senders.

Momentum before selection and the masking of u come from Deep Gradient Compression (Lin et al. 2018,
arXiv 1712.01887, sections 3.1 and 3.3), as does clipping each sender's gradient to clip_norm /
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
from hpctrain.compress.topk.accumulator_terms import AccumulatorTerms, BorrowedGradient
from hpctrain.compress.topk.adam_second_moment import AdamSecondMoment
from hpctrain.compress.topk.error_feedback_protocol import AnyErrorFeedback
from hpctrain.compress.topk.select import SparseEntries, TopkSelector
from hpctrain.compress.topk.sparse_vector import SparseVector

_NORM_BLOCK = 1 << 20
"""Elements whose squares are summed in float32; enough to give work to all of torch's threads."""


@dataclass(frozen=True)
class PreTopkUpdateRule:
    """Momentum and weight decay settings that are applied to a gradient before top-k selection."""

    momentum: float = 0.0
    nesterov: bool = False
    weight_decay: float = 0.0
    """L2 weight decay, already divided by the number of senders."""
    feedback: bool = True
    """Keep unsent elements in the residual; if False, they are dropped."""
    masking: bool = False
    """Zero the velocity of the elements that are sent; requires momentum."""


class ErrorFeedback(ResidualBuffers[np.ndarray], AnyErrorFeedback):
    """Error feedback for top-k on the CPU: unsent gradient elements are kept for later steps.

    It holds the residual (the values not yet sent) and the momentum of one gradient shard. Each
    step selects from the accumulator, residual + lr * update direction.

    The accumulator is computed during the selection, which reads each block from the cache.

    Args:
        rule: The update rule applied before selection.
        grad_N: float32; this rank's gradient of the current step, overwritten.
        peer_grads: The same shard of the gradients of the node's other ranks, which are added.
        params_N: The parameters, for weight decay.
        dense_N: Buffer for the accumulator of a shard that is sent densely at every step. Such a
            shard has no residual, but one loaded from a checkpoint is sent in the first step.
        second_moment: AdamW's second moment; `rule.momentum` is then AdamW's beta1.
        residual_N: A zeroed buffer in which the residual must stay; by default one is allocated.
        selector: Provides the kernels outside of a selection; by default they are NumPy's.
    """

    _borrowed: BorrowedGradient | None = None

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
        selector: TopkSelector | None = None,
    ) -> None:
        self.n = len(grad_N)
        self.second_moment = second_moment
        self._rule = rule
        self._selector = selector or TopkSelector(self.n, kernel="numpy")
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
        self._next_velocity_N = np.zeros(len(self.velocity_N), np.float32)

        self._in_place = self._has_residual and preallocated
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

    def receive_gradient(
        self, borrowed: BorrowedGradient | None, *, overwrites_residual: bool = False
    ) -> None:
        """Say how the next step gets its gradient.

        Args:
            borrowed: The gradient, unless it is in `grad_N`.
            overwrites_residual: True if no part of that step will be discarded.
        """
        self._borrowed = borrowed
        self.overwrites_residual = overwrites_residual

    def begin_step(self, lr: float, clip: float = 1.0, *, track_norm: bool = True) -> None:
        self._lr = lr
        self._clip = clip
        self._track_norm = track_norm
        self._accumulated = False
        self._finite = True
        if self._buffers and self.overwrites_residual:
            self.acc_N = self.residual_N
        elif self._buffers:  # the last accumulator may have become the residual
            self.acc_N = self._unused_residual_buffer()
        if self.second_moment:
            self.second_moment.compute_bias_corrections()

    @property
    def residual_norm_sq(self) -> float:
        return float(self._residual_sq)

    def grad_norm_sq(self) -> float:
        """Return the squared norm of this gradient shard, summed over the node's ranks.

        It is used for gradient clipping.
        """
        gradient = self._gradient
        if not self._peer_grads:
            return gradient.scale**2 * sum(map(_sum_squares, gradient.parts.values()))
        norm_sq = 0.0
        for start in range(0, self.n, _NORM_BLOCK):
            block = slice(start, start + _NORM_BLOCK)
            total = torch.from_numpy(self._grad_N[block])
            for peer_grad in self._peer_grads:
                total = total + torch.from_numpy(peer_grad[block])
            norm_sq += float(torch.dot(total, total))
        return norm_sq

    def sample_accumulator(self, region: slice) -> np.ndarray:
        return self.acc_N[region] if self._accumulated else self._list_terms().compute(region)

    def compute_accumulator(self) -> bool:
        if not self._accumulated:
            self._finite = self._selector.accumulate(self.acc_N, self._list_terms())
            self._accumulated = True
        return self._finite

    def select_topk(
        self, selector: TopkSelector, k: int, start: int = 0, stop: int | None = None
    ) -> SparseEntries:
        if self._accumulated:
            weights = self.weights.narrow(start, stop) if self.weights else None
            return selector.select_topk(self.acc_N[start:stop], k, weights=weights)
        assert (start, stop) == (0, None), "a range needs compute_accumulator() first"
        return selector.select_topk(self.acc_N, k, terms=self._list_terms(), weights=self.weights)

    def device_accumulator(self) -> Tensor:
        self.compute_accumulator()
        return torch.from_numpy(self.acc_N)

    def accumulator_values_at(self, indices_K: np.ndarray) -> np.ndarray:
        return np.asarray(self.acc_N[indices_K])

    def dense_accumulator(self) -> tuple[np.ndarray, bool]:
        finite = self.compute_accumulator()
        return self.acc_N, finite

    def subtract_sent_values(self, indices_K: np.ndarray, sent_K: np.ndarray) -> None:
        indices_K = np.require(indices_K, np.int64, ["C", "W"])  # as the numba kernel takes them
        sent_K = np.require(sent_K, np.float32, ["C", "W"])
        sent = SparseVector(self.n, indices_K, sent_K, self._selector.kernel, is_distinct=True)
        sent.add_to(self.acc_N, sign=-1)
        if self._rule.masking:  # Lin et al.: stale momentum would push these elements further
            sent.zero_in(self._next_velocity_N)

    def copy_accumulator_to_shm(self) -> None:
        if self._has_residual and not self._in_place:  # otherwise the accumulator is there already
            self._grad_N[:] = self.acc_N

    def commit_step(self, *, sent_all: bool = False, frozen: Sequence[slice] = ()) -> None:
        kept = []
        for region in frozen:
            kept.append((region, self.residual_N[region].copy(), self.velocity_N[region].copy()))

        self._commit_residual(keep_unsent=self._rule.feedback and not sent_all)
        if self._rule.momentum:
            self.velocity_N, self._next_velocity_N = self._next_velocity_N, self.velocity_N
        for region, residual, velocity in kept:
            if len(self.residual_N):  # an always dense shard has just dropped its residual
                self.residual_N[region] = residual
            self.velocity_N[region] = velocity
        if self.second_moment:
            self.second_moment.commit_second_moment(frozen)

        was_cleared = sent_all or not self._uses_residual
        if was_cleared and not frozen:
            self._residual_sq = 0.0
        elif self._track_norm:
            self._residual_sq = _sum_squares(self.residual_N)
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
        residual_N = self.snapshot_residual_N
        if not len(residual_N):  # a checkpoint also covers the shards that are always dense
            residual_N = np.zeros(self.n, np.float32)
        return torch.from_numpy(residual_N), torch.from_numpy(self.velocity_N)

    def load_residual_and_momentum(
        self, residual_N: Tensor, velocity_N: Tensor | None, *, norm_tracked: bool = True
    ) -> None:
        if not self._has_residual:
            # The shard may have been sparse in the saved run, for example on more nodes.
            length = self.n if residual_N.any() else 0
            self.residual_N = np.zeros(length, np.float32)
        self.residual_N[:] = residual_N[: len(self.residual_N)]
        self._residual_sq = _sum_squares(self.residual_N)
        if self._residual_sq and not norm_tracked:  # an uninterrupted run would have NaN here
            self._residual_sq = math.nan
        if velocity_N is not None:
            self.velocity_N[:] = velocity_N

    @property
    def _uses_residual(self) -> bool:
        """True if error feedback is on, and there are unsent values of earlier steps to add."""
        return self._rule.feedback and len(self.residual_N) > 0

    @property
    def _gradient(self) -> BorrowedGradient:
        return self._borrowed or BorrowedGradient({0: self._grad_N})

    def _list_terms(self) -> AccumulatorTerms:
        rule = self._rule
        unused = self.residual_N[:0]
        return AccumulatorTerms(
            gradient=self._gradient,
            peer_grads=self._peer_grads,
            params_N=self._params_N if rule.weight_decay else unused,
            velocity_N=self.velocity_N,
            next_velocity_N=self._next_velocity_N,
            residual_N=self.residual_N if rule.feedback else unused,
            clip=self._clip,
            weight_decay=rule.weight_decay,
            momentum=rule.momentum,
            nesterov=rule.nesterov,
            lr=self._lr,
            decay=self.decay,
            second_moment=self.second_moment,
        )


def _sum_squares(vector_N: np.ndarray) -> float:
    total = 0.0
    for start in range(0, len(vector_N), _NORM_BLOCK):
        block = torch.from_numpy(vector_N[start : start + _NORM_BLOCK])
        total += float(torch.dot(block, block))
    return total
