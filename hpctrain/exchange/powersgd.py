"""PowerSGD: every weight matrix crosses the network as two thin factors.

Per step and matrix, with G_r the (rows, columns) gradient of rank r, already divided by the global
batch; every parameter of two or more dimensions is a matrix of shape[0] rows:

    A_r <- G_r + E_r                           E_r: this rank's residual
    P   <- sum over ranks of A_r orth(Q)       (rows, k): first all-reduce
    P   <- orth(P);  Q_r <- A_r^T P            (columns, k)
    Q   <- sum over ranks of Q_r               second all-reduce
    E_r <- A_r - P Q_r^T;   G <- P Q^T         the gradient given, equal on all ranks

k = min(`matrix_rank`, rows, columns). Q is where the next step's iteration starts (warm start).
Parameters of one dimension, and matrices with (rows + columns) k `min_compression_rate` >= rows
columns, stay dense and travel with the P factors in one buffer. The first `start_step` steps sum
the whole gradient; so does one rank alone, where nothing is lost.

Error feedback is on the sum over ranks, and every factor in it is 1: sum of E_r + gradient given =
sum of G_r + sum of the E_r before. Residuals are in units of the gradient, as in the paper: the lr
of the step that sends them multiplies them.

Source: Vogels, Karimireddy, Jaggi 2019 (arXiv 1905.13727), Algorithms 1 and 2, with the choices of
PyTorch's DDP hook (powerSGD_hook.py): both factors orthogonalised, which matrices are worth it,
start after some dense steps. Differences: sums instead of means; the residual is A_r - P Q_r^T as
in the paper, not A_r minus the mean over ranks as in the hook (equal in sum, but the hook's grows
with the ranks' differences and loses bits); Householder QR instead of Gram-Schmidt; two all-reduces
instead of three; residuals and Q are checkpointed.

Cost per step: with F = 2 + dense entries + sum of rows k and H = sum of columns k, a rank sends
2(P-1)/P * 4 (F + H) bytes on a ring, and multiplies and adds 4 k times per compressed entry (6 with
the residual). Extra memory: the residual of every compressed entry, and F + 3 H. Everything is done
in `finish` and `apply`, nothing during backward. On a GPU the factors are computed there and
summed in host copies.

Limits: the model is float32. Ranks agree bitwise where their CPUs (or GPUs) and thread counts are
equal, since each computes orth and P Q^T for itself.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from torch import Tensor

from hpctrain.compress.lowrank import LowRank, factor_columns
from hpctrain.exchange.compressed_base import (
    HEADER,
    CompressedExchange,
    Parts,
)
from hpctrain.models import vector_ops
from hpctrain.models.flat import FlatModel, all_finite
from hpctrain.models.memory_format import as_matrix
from hpctrain.state import Placed, State
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from hpctrain.exchange.config import PowerSgd


class PowerSgdExchange(CompressedExchange):
    """Runs PowerSGD for one float32 model, over a communicator of its own."""

    def __init__(self, config: PowerSgd, flat: FlatModel, comm: Communicator) -> None:
        self.bucket_names = ["dense parameters and P factors", "Q factors"]
        super().__init__(config.kind, flat, comm)
        self._start_step = config.start_step
        most, rate = config.matrix_rank, config.min_compression_rate
        columns = [factor_columns(shape, most, rate) for shape in flat.shapes]
        pairs = list(zip(flat.views(flat.grads_P), columns, strict=True))
        grads = [as_matrix(grad) for grad, k in pairs if k]
        kept = [k for k in columns if k]
        compressed = (position for position, k in enumerate(columns) if k)
        self._matrix_of = {position: matrix for matrix, position in enumerate(compressed)}
        where = list(zip(flat.slices, columns, strict=True))
        self._dense = Parts(part for part, k in where if not k)
        self._matrices = Parts(part for part, k in where if k)
        n_p = sum(grad.shape[0] * k for grad, k in zip(grads, kept, strict=True))
        self._first = flat.grads_P.new_zeros(HEADER + self._dense.n + n_p)
        self._dense_N, p_N = self._first[HEADER:].split([self._dense.n, n_p])
        self._factors = LowRank(grads, kept, p_N)
        self.algorithm = (
            f"factors of rank {most} for {len(kept)} matrices, {self._dense.n:,} entries dense, "
            f"after {self._start_step} dense steps; {comm.algorithm}"
        )

    def finish(self) -> bool:
        """Collective. Sum what the step sends; residuals and Q stay as they are until `apply`."""
        self._flat.adopt_gradients()
        grads_P, factors = self._flat.grads_P, self._factors
        squares = vector_ops.dot(factors.residual_N, factors.residual_N)
        factors.begin()
        if self._whole:
            self._sum(0, grads_P)
            return all_finite(grads_P)
        self._dense.gather(grads_P, self._dense_N)
        factors.project()
        # Not left to the products: where Q is zero they may skip an inf.
        self._first[0], self._first[1] = float(not all_finite(grads_P)), squares
        self._sum(0, self._first)
        if not self._take_header(self._first):
            return False
        factors.iterate()
        self._sum(1, factors.q_sum_N)
        return all_finite(factors.q_sum_N)

    def apply(self, *, keep: bool, unreached: Sequence[int] = ()) -> Sequence[int]:
        """Local. Make the gradient, the residual and the next Q, or leave these two as they were.

        Without `keep` the flat gradient holds no gradient afterwards.
        """
        if not keep:
            return unreached
        with self._factors.kept([self._matrix_of[p] for p in unreached if p in self._matrix_of]):
            if self._whole:
                self._factors.residual_N.zero_()
            else:
                self._factors.commit()
                self._dense.scatter(self._dense_N, self._flat.grads_P)
        self._steps += 1
        return unreached

    def state(self) -> State:
        """Residuals per rank, conserved in sum when the ranks change in number; Q; steps."""
        residual = self._waiting(self._factors.residual_N, self._matrices)
        return State({"residual": residual, "q": Placed(self._factors.q_N)}, {"steps": self._steps})

    @property
    def _whole(self) -> bool:
        """Whether this step sums the whole gradient."""
        return self._steps < self._start_step or self._comm.size == 1

    def _sum(self, index: int, vector: Tensor) -> None:
        """Collective. In place, over all ranks."""
        self.current = index
        host = vector.cpu()
        self._comm.allreduce(host.numpy())
        if host is not vector:
            vector.copy_(host)
        self.current = -1
