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
keeps all of it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce

import torch
from torch import Tensor

from hpctrain.compress.residual_buffers import ResidualBuffers, allocate_zeros
from hpctrain.compress.topk.accumulator_terms import AccumulatorTerms, BorrowedGradient
from hpctrain.compress.topk.adam_second_moment import AdamSecondMoment
from hpctrain.compress.topk.kernels import Accumulator, TopkKernels
from hpctrain.transport.pinned_memory import AsyncHostCopy

_NORM_BLOCK = 1 << 20
"""Elements whose squares a CPU sums in float32; enough to give work to all of torch's threads."""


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


class ErrorFeedback(ResidualBuffers):
    """The residual (the values not yet sent) and the momentum of one gradient shard, on any device.

    A step calls `begin_step`, lets the kernels take what is sent out of `accumulator`, and calls
    `commit_step`. All methods are local.

    Args:
        rule: The update rule applied before selection.
        grad_N: float32; this rank's gradient of the current step, overwritten.
        peer_grads: The same shard of the gradients of the node's other ranks, which are added.
        params_N: The parameters, for weight decay.
        dense_N: Buffer for the accumulator of a shard that is sent densely at every step. Such a
            shard has no residual, but one loaded from a checkpoint is sent in the first step.
        second_moment: AdamW's second moment; `rule.momentum` is then AdamW's beta1.
        residual_N: A zeroed buffer in which the residual must stay; by default one is allocated.

    Attributes:
        decay: The factor by which this step multiplies the shard's residuals; 1 with momentum.
        overwrites_residual: True if this step computes in the residuals themselves.
    """

    def __init__(
        self,
        rule: PreTopkUpdateRule,
        grad_N: Tensor,
        peer_grads: Sequence[Tensor],
        params_N: Tensor,
        dense_N: Tensor | None = None,
        second_moment: AdamSecondMoment | None = None,
        residual_N: Tensor | None = None,
    ) -> None:
        self.n = len(grad_N)
        self.second_moment = second_moment
        self._rule = rule
        self._grad_N = grad_N
        self._peer_grads = peer_grads
        self._unused = grad_N.new_empty(0)
        self._params_N = params_N if rule.weight_decay else self._unused

        self._has_residual = dense_N is None
        self._in_place = self._has_residual and residual_N is not None
        """True if the accumulator overwrites the gradient, and is then copied to the residual."""
        if residual_N is None:
            residual_N = allocate_zeros(self.n if self._has_residual else 0, grad_N.device)
        self.residual_N = residual_N
        self._residual_sq: AsyncHostCopy | float = 0.0
        self.velocity_N = allocate_zeros(self.n if rule.momentum else 0, grad_N.device)
        """The momentum buffer after the last committed step; empty without momentum."""
        self._next_velocity_N = allocate_zeros(len(self.velocity_N), grad_N.device)
        alternates_buffers = self._has_residual and not self._in_place
        self._buffers = [self.residual_N] if alternates_buffers else []
        self.acc_N = grad_N if dense_N is None else dense_N

        self.receive_gradient(None)
        self.decay = 1.0
        self._track_norm = True
        self._terms: AccumulatorTerms | None = None
        """This step's terms, until `accumulator` hands them out."""

    def receive_gradient(
        self, borrowed: BorrowedGradient | None, *, overwrites_residual: bool = False
    ) -> None:
        """Say how the next step gets its gradient.

        Args:
            borrowed: The gradient, unless it is in `grad_N`.
            overwrites_residual: True if no part of that step will be discarded.
        """
        self._gradient = borrowed or BorrowedGradient({0: self._grad_N})
        self.overwrites_residual = overwrites_residual

    def begin_step(
        self, lr: float, clip: float = 1.0, decay: float = 1.0, *, track_norm: bool = True
    ) -> None:
        """Prepare a step's accumulator, without computing it.

        Args:
            lr: The learning rate.
            clip: The factor by which gradient clipping scales this step's gradient.
            decay: The value of that attribute.
            track_norm: Compute `residual_norm_sq`, which takes one pass over the residual.
        """
        self.decay = decay
        self._track_norm = track_norm
        if self._buffers and self.overwrites_residual:
            self.acc_N = self.residual_N
        elif self._buffers:  # the last accumulator may have become the residual
            self.acc_N = self._unused_residual_buffer()
        if self.second_moment:
            self.second_moment.compute_bias_corrections()
        rule = self._rule
        self._terms = AccumulatorTerms(
            gradient=self._gradient,
            peer_grads=self._peer_grads,
            params_N=self._params_N,
            velocity_N=self.velocity_N,
            next_velocity_N=self._next_velocity_N,
            residual_N=self.residual_N if rule.feedback else self._unused,
            clip=clip,
            weight_decay=rule.weight_decay,
            momentum=rule.momentum,
            nesterov=rule.nesterov,
            lr=lr,
            decay=decay,
            second_moment=self.second_moment,
        )

    def accumulator(self) -> Accumulator:
        """Return this step's accumulator. The first caller must compute it from its terms."""
        terms, self._terms = self._terms, None
        # Lin et al.: stale momentum would push the sent elements further.
        return Accumulator(self.acc_N, terms, self._next_velocity_N if self._rule.masking else None)

    def compute_accumulator(self, kernels: TopkKernels) -> bool:
        """Compute `acc_N` unless that is done, and return True if it was seen to be finite."""
        terms = self.accumulator().terms
        return terms is not None and kernels.accumulate(self.acc_N, terms)

    def sample_accumulator(self, region: slice) -> Tensor:
        """Return a slice of the accumulator, without side effects."""
        return self._terms.compute(region) if self._terms else self.acc_N[region]

    @property
    def residual_norm_sq(self) -> float:
        """The residual's squared norm after the last step, or NaN if that did not track it."""
        if isinstance(self._residual_sq, AsyncHostCopy):
            self._residual_sq = float(self._residual_sq.wait_and_get_tensor())
        return self._residual_sq

    def grad_norm_sq(self) -> Tensor:
        """Return the float64 squared norm of this shard of the node's gradient, for clipping."""
        if not self._peer_grads:
            squares = map(_sum_squares, self._gradient.parts.values())
            return reduce(torch.add, squares) * self._gradient.scale**2
        return _sum_squares(self._grad_N, self._peer_grads)

    def commit_step(self, *, sent_all: bool = False, frozen: Sequence[slice] = ()) -> None:
        """Store this step's unsent values as the residual for the next step.

        With `sent_all`, after a dense all-reduce, the residual becomes zero. The residual and the
        moments keep their old values in the regions `frozen`.
        """
        kept = []
        for region in frozen:
            kept.append((region, self.residual_N[region].clone(), self.velocity_N[region].clone()))

        keeps_unsent = self._rule.feedback and self._has_residual and not sent_all
        self._commit_residual(keeps_unsent=keeps_unsent)
        if self._rule.momentum:
            self.velocity_N, self._next_velocity_N = self._next_velocity_N, self.velocity_N
        for region, residual, velocity in kept:
            if len(self.residual_N):  # an always dense shard has just dropped its residual
                self.residual_N[region] = residual
            self.velocity_N[region] = velocity
        if self.second_moment:
            self.second_moment.commit_second_moment(frozen)

        if not keeps_unsent and not frozen:
            self._residual_sq = 0.0
        elif self._track_norm:
            self._residual_sq = AsyncHostCopy(_sum_squares(self.residual_N))
        else:
            self._residual_sq = math.nan

    def _commit_residual(self, *, keeps_unsent: bool) -> None:
        """Set the residual to the unsent values in the accumulator, or to zero."""
        if not self._has_residual:
            # An always dense shard has a residual only from a checkpoint; this step has sent it.
            self.residual_N = self._unused
            return
        if not self._in_place:
            self.residual_N = self.acc_N  # the buffers change roles, and nothing is copied
        elif keeps_unsent:
            self.residual_N.copy_(self.acc_N)
        if not keeps_unsent:
            self.residual_N.zero_()

    def residual_and_momentum(self) -> tuple[Tensor, Tensor]:
        """Return the (N,) residual and momentum for a checkpoint. Both may be live memory.

        The residual is the one that a rollback would restore.
        """
        residual_N = self.snapshot_residual_N
        if not len(residual_N):  # a checkpoint also covers the shards that are always dense
            residual_N = allocate_zeros(self.n, residual_N.device)
        return residual_N, self.velocity_N

    def load_residual_and_momentum(
        self, residual_N: Tensor, velocity_N: Tensor | None, *, norm_tracked: bool = True
    ) -> None:
        """Restore what `residual_and_momentum` has returned.

        `norm_tracked` is the `track_norm` of the last step before the checkpoint.
        """
        if not self._has_residual:
            # The shard may have been sparse in the saved run, for example on more nodes.
            self.residual_N = self._unused.new_empty(self.n if residual_N.any() else 0)
        self.residual_N.copy_(residual_N[: len(self.residual_N)])
        self._residual_sq = float(_sum_squares(self.residual_N))
        if self._residual_sq and not norm_tracked:  # an uninterrupted run would have NaN here
            self._residual_sq = math.nan
        if velocity_N is not None:
            self.velocity_N.copy_(velocity_N)


def _sum_squares(vector_N: Tensor, summands: Sequence[Tensor] = ()) -> Tensor:
    """Return the squared norm of a vector plus any summands, as a float64 scalar on its device."""
    if not vector_N.is_cpu:
        norm: Tensor = torch.linalg.vector_norm(vector_N)
        return norm.double().square()
    total = 0.0
    for start in range(0, len(vector_N), _NORM_BLOCK):
        block = vector_N[start : start + _NORM_BLOCK]
        for summand_N in summands:
            block = block + summand_N[start : start + _NORM_BLOCK]
        total += float(torch.dot(block, block))
    return torch.tensor(total, dtype=torch.float64, device="cpu")
