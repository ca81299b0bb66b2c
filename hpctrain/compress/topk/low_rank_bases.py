"""The bases and factors of top-k's low-rank part, and their reference in plain torch.

`exchange/topk/low_rank.py` describes the method. Each rank computes the bases itself, so the code
avoids the matrix products and the QR factorization of libraries, whose bits depend on the CPU.

The tensors hold P, Q, A and B transposed. Shapes: K matrices of one shape, R rows and C columns of
each, V vectors of a basis (r), J = 2 V, L elements of a vector, F elements of all factors.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain
from typing import NamedTuple

import torch
from torch import Tensor

from hpctrain.compress.numba_fallback import ChosenKernel
from hpctrain.compress.topk.factored_matrix import FactoredMatrix
from hpctrain.transport.bundled_transfers import portable_sum

RATE = 0.1
"""The weight of one step in the running means from which the bases are computed."""
NEGLIGIBLE = 1e-12
"""A running mean below this becomes zero, because subnormal numbers slow many CPUs."""
MIN_NEW_SHARE = 1e-8
"""The least share of a vector's squared norm that must lie outside the earlier vectors' span."""


class Place(NamedTuple):
    """Where a matrix has its vectors in one of length F."""

    shape: tuple[int, int]
    rank: int
    member: int
    """Its number among the matrices of its shape."""
    left: int
    right: int
    """The starts of its (V, R) and (V, C) vectors."""


class BasesLayout:
    """Orders the vectors of all matrices: by shape, then left before right, then by matrix.

    Checkpoints store the running means in this order, so it must never change.

    Args:
        ranks: The shape and the rank of each matrix with a part, by the parameter's index.

    Attributes:
        groups: The rank and the number of the matrices of each shape.
    """

    def __init__(self, ranks: Mapping[int, tuple[tuple[int, int], int]]) -> None:
        members: dict[tuple[tuple[int, int], int], list[int]] = {}
        for position, shape_and_rank in ranks.items():
            members.setdefault(shape_and_rank, []).append(position)
        self.groups = {shape: (rank, len(same)) for (shape, rank), same in members.items()}
        self.places: dict[int, Place] = {}
        self.length = 0
        for ((height, width), rank), same in members.items():
            rights = self.length + len(same) * rank * height
            for member, position in enumerate(same):
                left = self.length + member * rank * height
                right = rights + member * rank * width
                self.places[position] = Place((height, width), rank, member, left, right)
            self.length = rights + len(same) * rank * width


def draw_probes(rank: int, shape: tuple[int, int]) -> list[Tensor]:
    """Return the random (V, R) and (V, C) vectors from which a matrix's first bases are made."""
    generator = torch.Generator().manual_seed(0)
    # Unlike normal numbers, uniform ones have the same bits on all CPUs.
    draws = (torch.empty(rank, n, dtype=torch.float32, device="cpu") for n in shape)
    return [draw.uniform_(generator=generator).sub_(0.5) for draw in draws]


class Bases:
    """Holds the bases of all matrices, and one step's factors. All methods are local."""

    def __init__(self, layout: BasesLayout, device: torch.device, kernel: ChosenKernel) -> None:
        self.layout = layout
        self._kernel = kernel
        groups = layout.groups.items()
        self._groups = {shape: _MatrixGroup(rank, shape, device) for shape, (rank, _) in groups}

    def orthonormalize(self, powers_F: Tensor) -> None:
        """Compute the bases from their running means."""
        for group, powers in self._split(powers_F):
            group.set_bases(*powers)

    def take_from(self, position: int, gradient_N: Tensor, rest_N: Tensor) -> None:
        """Compute a gradient's factors, and write it without its part to `rest_N`, or in place."""
        left_JR, right_JC, is_fitted = self._find(position)
        a_VR, p_VR = left_JR.chunk(2)
        q_VC, b_VC = right_JC.chunk(2)
        gradient_RC = gradient_N.view(p_VR.shape[1], -1)
        # With `out`, a script's autocast does not apply.
        torch.mm(q_VC, gradient_RC.T, out=a_VR)
        torch.mm(p_VR, gradient_RC, out=b_VC)
        c_VV = torch.mm(p_VR, a_VR.T, out=a_VR.new_empty(len(a_VR), len(a_VR)))
        b_VC.addmm_(c_VV * is_fitted, q_VC, alpha=-1)
        FactoredMatrix(left_JR, right_JC * -is_fitted, self._kernel).add_to(gradient_N, rest_N)

    def scale_factors(self, position: int, scale: float) -> None:
        """Multiply a matrix's factors by `scale`, if its gradient will be read times that."""
        left_JR, right_JC, _ = self._find(position)
        rank = len(left_JR) // 2
        left_JR[:rank].mul_(scale)
        right_JC[rank:].mul_(scale)

    def read_factors(self) -> Tensor:
        """Return the (F,) factors of all matrices, which the caller may overwrite."""
        factors = chain.from_iterable(group.factors() for group in self._groups.values())
        return torch.cat([factor.flatten() for factor in factors])

    def set_factors(self, sums_F: Tensor) -> None:
        """Replace the factors by their sums over all ranks."""
        for group, sums in self._split(sums_F):
            for factor, total in zip(group.factors(), sums, strict=True):
                factor.copy_(total)

    def part(self, position: int) -> FactoredMatrix:
        """Return the part that a matrix's factors stand for. It outlives these bases."""
        left_JR, right_JC, is_fitted = self._find(position)
        return FactoredMatrix(left_JR, right_JC * is_fitted, self._kernel)

    def iterate(self, powers_F: Tensor) -> Tensor:
        """Return new running means, after a power iteration on the summed factors."""
        moved = chain.from_iterable(g.iterate(*powers) for g, powers in self._split(powers_F))
        moved_F = torch.cat([power.flatten() for power in moved])
        return moved_F.mul_(moved_F.abs() > NEGLIGIBLE)

    def _find(self, position: int) -> tuple[Tensor, Tensor, Tensor]:
        """Return a matrix's entries of `left_KJR`, `right_KJC` and `is_fitted_K11`."""
        shape, _, member, _, _ = self.layout.places[position]
        group = self._groups[shape]
        return group.left_KJR[member], group.right_KJC[member], group.is_fitted_K11[member]

    def _split(self, vector_F: Tensor) -> list[tuple[_MatrixGroup, list[Tensor]]]:
        """Return each group with its (K, V, R) and (K, V, C) parts of a vector."""
        groups = self.layout.groups.items()
        sizes = [count * rank * n for shape, (rank, count) in groups for n in shape]
        parts = iter(vector_F.split(sizes))
        return [
            (self._groups[shape], [next(parts).view(count, rank, n) for n in shape])
            for shape, (rank, count) in groups
        ]


class _MatrixGroup:
    """The matrices of one shape, whose bases are computed together in few operations.

    Attributes:
        left_KJR: A above P.
        right_KJC: Q above B. A matrix's part is the product of the two.
        is_fitted_K11: 0 until a matrix has had a gradient, and then 1. Until then, its bases are
            random. Its part, and the term Q Cᵀ of B, are then dropped: they would move a lookup
            table's unused rows or columns.
    """

    def __init__(self, rank: int, shape: tuple[int, int], device: torch.device) -> None:
        self.rank = rank
        self._probes = [probe.to(device) for probe in draw_probes(rank, shape)]

    def factors(self) -> tuple[Tensor, Tensor]:
        """Return A and B, as (K, V, R) and (K, V, C) views."""
        return self.left_KJR[:, : self.rank], self.right_KJC[:, self.rank :]

    def set_bases(self, left_KVR: Tensor, right_KVC: Tensor) -> None:
        """Orthonormalize these running means into new tensors, with room for the factors."""
        is_fitted_K11 = left_KVR.abs().amax((1, 2), keepdim=True) > 0
        self.is_fitted_K11 = is_fitted_K11.float()
        p_KVR = _orthonormalize(left_KVR.where(is_fitted_K11, self._probes[0]))
        q_KVC = _orthonormalize(right_KVC.where(is_fitted_K11, self._probes[1]))
        self.left_KJR = torch.cat([torch.zeros_like(p_KVR), p_KVR], dim=1)
        self.right_KJC = torch.cat([q_KVC, torch.zeros_like(q_KVC)], dim=1)

    def iterate(self, left_KVR: Tensor, right_KVC: Tensor) -> list[Tensor]:
        """Return the running means of G Q Cᵀ and Gᵀ P C, each over the part's squared norm.

        The sums must be in `factors`. A row without a gradient adds nothing to its mean, so the
        rare rows of a lookup table leave the bases.
        """
        a_KVR, b_KVC = self.factors()
        # The result does not depend on the gradient's scale, but the squares could overflow.
        largest = torch.maximum(*(f.abs().amax((1, 2), keepdim=True) for f in (a_KVR, b_KVC)))
        a_KVR, b_KVC = a_KVR / largest, b_KVC / largest
        squares_KV = portable_sum(a_KVR * a_KVR, 2) + portable_sum(b_KVC * b_KVC, 2)
        c_KVV = portable_sum(self.left_KJR[:, self.rank :, None] * a_KVR[:, None], 3)
        full_b_KVC = b_KVC + _multiply(c_KVV * self.is_fitted_K11, self.right_KJC[:, : self.rank])
        c_KVV *= RATE / portable_sum(squares_KV, 1).view(-1, 1, 1)
        moved_KVR = left_KVR * (1 - RATE) + _multiply(c_KVV, a_KVR)
        moved_KVC = right_KVC * (1 - RATE) + _multiply(c_KVV.mT, full_b_KVC)
        has_gradient = largest > 0
        return [moved_KVR.where(has_gradient, left_KVR), moved_KVC.where(has_gradient, right_KVC)]


def _orthonormalize(vectors_KVL: Tensor) -> Tensor:
    """Apply Gram-Schmidt in place. A vector in the span of the earlier ones becomes zero."""
    least_KV = MIN_NEW_SHARE * portable_sum(vectors_KVL * vectors_KVL, 2)
    for index in range(vectors_KVL.shape[1]):
        vector_K1L = vectors_KVL[:, index : index + 1]
        square_K1 = portable_sum(vector_K1L * vector_K1L, 2)
        is_new_K1 = square_K1 > least_KV[:, index : index + 1]
        vector_K1L *= square_K1.rsqrt().where(is_new_K1, 0.0)[..., None]
        later_KVL = vectors_KVL[:, index + 1 :]
        later_KVL -= portable_sum(later_KVL * vector_K1L, 2)[..., None] * vector_K1L
    return vectors_KVL


def _multiply(small_KVV: Tensor, vectors_KVL: Tensor) -> Tensor:
    """Return `small_KVV @ vectors_KVL`, with the same bits on all CPUs."""
    return portable_sum(small_KVV[..., None] * vectors_KVL[:, None], 2)
