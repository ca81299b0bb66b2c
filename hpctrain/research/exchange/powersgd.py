"""PowerSGD exchange: all-reduces two low-rank factors instead of each gradient matrix.

Every parameter with two or more dimensions is treated as a matrix with shape[0] rows. With G_r the
(rows, columns) gradient of rank r, already divided by the global batch size, each step computes:

    A_r <- G_r + E_r                           E_r: this rank's residual
    P   <- sum over ranks of A_r orth(Q)       (rows, k): first all-reduce
    P   <- orth(P);  Q_r <- A_r^T P            (columns, k)
    Q   <- sum over ranks of Q_r               second all-reduce
    E_r <- A_r - P Q_r^T;   G <- P Q^T         the resulting gradient, identical on all ranks

k = min(`matrix_rank`, rows, columns). The next step's iteration starts from Q (warm start). 1-D
parameters, and matrices with (rows + columns) k `min_compression_rate` >= rows columns, stay dense
and share one buffer with the P factors. The first `start_step` steps all-reduce the full gradient,
and a single rank never compresses.

Error feedback conserves the sum over ranks without any scaling: sum of E_r + G = sum of G_r + sum
of the previous E_r. Residuals are in units of the gradient, as in the paper, so they are multiplied
by the learning rate of the step that sends them.

Source: Vogels, Karimireddy, Jaggi 2019 (arXiv 1905.13727), Algorithms 1 and 2, with the choices of
PyTorch's DDP hook (powerSGD_hook.py): both factors are orthogonalized, small matrices stay dense,
and compression starts after some dense steps. Differences: sums instead of means; the residual is
A_r - P Q_r^T as in the paper, not A_r minus the mean over ranks as in the hook (their sums are
equal, but the hook's grows with the differences between ranks and loses precision); Householder QR
instead of Gram-Schmidt; two all-reduces instead of three; residuals and Q are checkpointed.

Cost per step: with F = 2 + dense elements + sum of rows k and H = sum of columns k, a rank sends
2(P-1)/P * 4 (F + H) bytes on a ring, and does 4 k multiply-adds per compressed element (6 with the
residual). Extra memory: a residual for every compressed element, and F + 3 H. All work happens in
`finish` and `apply`, none during backward. On a GPU the factors are computed on the device and
all-reduced in host copies.

Limits: the model must be float32. Each rank computes orth and P Q^T itself, so ranks agree bitwise
only if their CPUs (or GPUs) and thread counts are the same.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from torch import Tensor

from hpctrain.exchange.compressed_base import (
    HEADER,
    NON_FINITE_SLOT,
    RESIDUAL_SQ_SLOT,
    CompressedExchange,
    VectorSegmentPacker,
)
from hpctrain.params import vector_ops
from hpctrain.params.flat import FlatModel, all_finite
from hpctrain.params.memory_format import view_weight_as_matrix
from hpctrain.research.exchange.lowrank import LowRankFactors, choose_factor_rank
from hpctrain.state import Placed, State
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from hpctrain.exchange.config import PowerSgd


# Indices into `bucket_names`, by which the watchdog reports where a job hangs.
_P_BUCKET = 0
_Q_BUCKET = 1


class PowerSgdExchange(CompressedExchange):
    """Sums gradients across ranks with PowerSGD, by all-reducing two low-rank factors of each.

    The model must be float32. It communicates on a duplicate of the communicator.
    """

    def __init__(self, config: PowerSgd, flat: FlatModel, comm: Communicator) -> None:
        self.bucket_names = ["dense parameters and P factors", "Q factors"]
        super().__init__(config.kind, flat, comm)
        self._start_step = config.start_step
        max_rank = config.matrix_rank
        rate = config.min_compression_rate
        # The rank k of each parameter's factors, which is 0 if it stays uncompressed.
        factor_ranks = [choose_factor_rank(shape, max_rank, rate) for shape in flat.shapes]
        pairs = list(zip(flat.views(flat.grads_P), factor_ranks, strict=True))
        grads = [view_weight_as_matrix(grad) for grad, k in pairs if k]
        ks = [k for k in factor_ranks if k]
        compressed = (position for position, k in enumerate(factor_ranks) if k)
        self._matrix_index = {position: matrix for matrix, position in enumerate(compressed)}
        regions = list(zip(flat.slices, factor_ranks, strict=True))
        self._dense = VectorSegmentPacker(part for part, k in regions if not k)
        self._matrices = VectorSegmentPacker(part for part, k in regions if k)
        n_p = sum(grad.shape[0] * k for grad, k in zip(grads, ks, strict=True))
        self._p_buffer = flat.grads_P.new_zeros(HEADER + self._dense.n + n_p)
        self._dense_N, p_N = self._p_buffer[HEADER:].split([self._dense.n, n_p])
        self._factors = LowRankFactors(grads, ks, p_N)
        self.algorithm = (
            f"factors of rank {max_rank} for {len(ks)} matrices, {self._dense.n:,} elements "
            f"uncompressed, after {self._start_step} dense steps; {comm.algorithm}"
        )

    def finish(self) -> bool:
        """All-reduce the gradients' low-rank factors P and Q; return True if finite. Collective.

        The residuals and the warm-start Q do not change until `apply`.
        """
        self._flat.adopt_gradients()
        grads_P = self._flat.grads_P
        factors = self._factors
        residual_sq = vector_ops.dot(factors.residual_N, factors.residual_N)
        factors.add_residuals_to_gradients()
        if self._is_uncompressed_step:
            self._allreduce(_P_BUCKET, grads_P)
            return all_finite(grads_P)
        self._dense.pack(grads_P, self._dense_N)
        factors.compute_p_factors()
        # Check explicitly: a matrix product may skip an inf where Q is zero.
        self._p_buffer[NON_FINITE_SLOT] = float(not all_finite(grads_P))
        self._p_buffer[RESIDUAL_SQ_SLOT] = residual_sq
        self._allreduce(_P_BUCKET, self._p_buffer)
        if not self._read_finite_flag_and_norm(self._p_buffer):
            return False
        factors.compute_q_factors()
        self._allreduce(_Q_BUCKET, factors.q_sum_N)
        return all_finite(factors.q_sum_N)

    def apply(self, *, keep: bool, unreached: Sequence[int] = ()) -> Sequence[int]:
        """Reconstruct the summed gradient from its all-reduced low-rank factors. Local.

        This also updates the error-feedback residual, and the Q that the next step starts from.

        Without `keep`, the residual and Q are unchanged, and the flat gradient is left invalid.
        """
        if not keep:
            return unreached
        unused = [self._matrix_index[p] for p in unreached if p in self._matrix_index]
        with self._factors.preserve_residuals_and_q(unused):
            if self._is_uncompressed_step:
                self._factors.residual_N.zero_()
            else:
                self._factors.reconstruct_gradients()
                self._dense.unpack(self._dense_N, self._flat.grads_P)
        self._steps += 1
        return unreached

    def state(self) -> State:
        """Return this rank's residuals, the Q factors and the step count for a checkpoint.

        The sum of the residuals is conserved on a resume with another world size.
        """
        residual = self._residual_checkpoint(self._factors.residual_N, self._matrices)
        return State({"residual": residual, "q": Placed(self._factors.q_N)}, {"steps": self._steps})

    def parameter_state(self, position: int) -> dict[str, slice]:
        matrix = self._matrix_index.get(position)
        return {} if matrix is None else {"q": self._factors.q_slices[matrix]}

    @property
    def _is_uncompressed_step(self) -> bool:
        """True if this step all-reduces the uncompressed gradient."""
        return self._steps < self._start_step or self._comm.size == 1

    def _allreduce(self, index: int, vector: Tensor) -> None:
        """All-reduce a vector in place, through host memory if it is on a GPU. Collective."""
        self.awaited_bucket_index = index
        host = vector.cpu()
        self._comm.allreduce(host.numpy())
        if host is not vector:
            vector.copy_(host)
        self.awaited_bucket_index = -1
