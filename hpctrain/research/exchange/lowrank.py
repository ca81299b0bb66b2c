"""Low-rank gradient compression (PowerSGD): one power iteration per step, with error feedback.

For one matrix, with G this step's gradient and E this rank's residual:

    A <- G + E                         `add_residuals_to_gradients`
    P <- A orth(Q)                     `compute_p_factors`; the caller all-reduces P
    P <- orth(P);  Q_local <- A^T P    `compute_q_factors`; the caller all-reduces a copy, Q_sum
    E <- A - P Q_local^T               `reconstruct_gradients`
    G <- P Q_sum^T
    Q <- Q_sum

E and Q only change in `reconstruct_gradients`, so a skipped step has no effect. orth is the
orthonormal factor of a Householder QR decomposition, which needs no epsilon for vanishing columns.

Source: Vogels, Karimireddy, Jaggi 2019 (arXiv 1905.13727), Algorithm 1. Everything is local.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor


@dataclass(frozen=True)
class _PowerSgdMatrixViews:
    """Views of one weight matrix's gradient, error-feedback residual and PowerSGD factors."""

    grad: Tensor
    residual: Tensor
    p: Tensor
    q: Tensor
    q_local: Tensor
    q_sum: Tensor


class LowRankFactors:
    """The PowerSGD factors P and Q and the residuals of a list of gradient matrices.

    Args:
        grads: (rows, columns) views of the gradients; overwritten.
        ks: The rank k of each matrix's factors, at most its number of rows and of columns.
        p_N: Buffer for all P factors, with the sum of rows times k elements.

    Attributes:
        residual_N: All residuals E, concatenated.
        q_sum_N: The buffer that the caller all-reduces in place, as it does `p_N`.
        q_N: All Q factors that the next step starts from. They are initialized with normal random
            numbers from a fixed seed, so they are identical on all ranks.
        q_slices: The slice of each matrix in `q_N`.
    """

    def __init__(self, grads: Sequence[Tensor], ks: Sequence[int], p_N: Tensor) -> None:
        self.residual_N = p_N.new_zeros(sum(grad.numel() for grad in grads))
        n_q = sum(grad.shape[1] * k for grad, k in zip(grads, ks, strict=True))
        generator = torch.Generator().manual_seed(0)
        q_N = torch.randn(n_q, generator=generator, dtype=torch.float32, device="cpu")
        self.q_N = q_N.to(p_N)
        self.q_sum_N = p_N.new_zeros(n_q)
        self._q_local_N = p_N.new_zeros(n_q)
        self._matrices: list[_PowerSgdMatrixViews] = []
        self.q_slices: list[slice] = []
        residual_start = 0
        p_start = 0
        q_start = 0
        for grad, k in zip(grads, ks, strict=True):
            rows, columns = grad.shape
            residual_range = slice(residual_start, residual_start + rows * columns)
            p_range = slice(p_start, p_start + rows * k)
            q_range = slice(q_start, q_start + columns * k)
            self.q_slices.append(q_range)
            views = _PowerSgdMatrixViews(
                grad=grad,
                residual=self.residual_N[residual_range].view(rows, columns),
                p=p_N[p_range].view(rows, k),
                q=self.q_N[q_range].view(columns, k),
                q_local=self._q_local_N[q_range].view(columns, k),
                q_sum=self.q_sum_N[q_range].view(columns, k),
            )
            self._matrices.append(views)
            residual_start = residual_range.stop
            p_start = p_range.stop
            q_start = q_range.stop

    def add_residuals_to_gradients(self) -> None:
        """Add the compression error of earlier steps to each gradient matrix (error feedback)."""
        for matrix in self._matrices:
            matrix.grad.add_(matrix.residual)

    def compute_p_factors(self) -> None:
        """Compute PowerSGD's left factors: each gradient matrix times its orthonormalized Q.

        This rank's P factors are written to `p_N`, which the caller then all-reduces.
        """
        qs = _orthonormalize([matrix.q for matrix in self._matrices])
        for matrix, q in zip(self._matrices, qs, strict=True):
            torch.mm(matrix.grad, q, out=matrix.p)

    def compute_q_factors(self) -> None:
        """Compute PowerSGD's right factors: each transposed gradient times its orthonormalized P.

        `p_N` must be all-reduced and finite. This rank's Q factors are written to `q_sum_N`.
        """
        ps = _orthonormalize([matrix.p for matrix in self._matrices])
        for matrix, p in zip(self._matrices, ps, strict=True):
            matrix.p.copy_(p)
            torch.mm(matrix.grad.T, matrix.p, out=matrix.q_local)
        self.q_sum_N.copy_(self._q_local_N)

    def reconstruct_gradients(self) -> None:
        """Replace each gradient by the product of its all-reduced PowerSGD factors, P Qᵀ.

        The approximation error becomes the residual, and `q_sum_N` becomes the next step's Q.
        """
        for matrix in self._matrices:
            matrix.residual.copy_(matrix.grad).addmm_(matrix.p, matrix.q_local.T, alpha=-1.0)
            torch.mm(matrix.p, matrix.q_sum.T, out=matrix.grad)
        self.q_N.copy_(self.q_sum_N)

    @contextmanager
    def preserve_residuals_and_q(self, indices: Sequence[int]) -> Iterator[None]:
        """Context manager that keeps the PowerSGD state of the given weight matrices unchanged.

        Their residuals and Q factors are restored on exit. It is used for unused parameters.
        """
        chosen = [self._matrices[number] for number in indices]
        before = [(matrix.residual.clone(), matrix.q.clone()) for matrix in chosen]
        yield
        for matrix, (residual, q) in zip(chosen, before, strict=True):
            matrix.residual.copy_(residual)
            matrix.q.copy_(q)


def choose_factor_rank(shape: torch.Size, max_rank: int, min_compression_rate: float) -> int:
    """Return the rank k of a parameter's PowerSGD factors; 0 to leave it uncompressed.

    Args:
        shape: The parameter's shape; it is treated as a matrix with shape[0] rows.
        max_rank: The largest allowed k.
        min_compression_rate: The parameter must have more than this many times the
            (rows + columns) k elements of its factors.
    """
    if len(shape) < 2 or shape.numel() == 0:
        return 0
    rows = shape[0]
    columns = shape.numel() // shape[0]
    k = min(max_rank, rows, columns)
    return k if (rows + columns) * k * min_compression_rate < rows * columns else 0


def _orthonormalize(matrices: Sequence[Tensor]) -> list[Tensor]:
    """Orthonormalize the columns of each matrix, with one batched QR per distinct shape."""
    by_shape: dict[torch.Size, list[int]] = {}
    for position, matrix in enumerate(matrices):
        by_shape.setdefault(matrix.shape, []).append(position)
    results = list(matrices)
    for positions in by_shape.values():
        columns = torch.linalg.qr(torch.stack([matrices[p] for p in positions])).Q
        for position, basis in zip(positions, columns, strict=True):
            results[position] = basis
    return results
