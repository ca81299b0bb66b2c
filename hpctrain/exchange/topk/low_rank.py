"""The low-rank part: sends each gradient matrix's leading directions at once, beside top-k.

A few directions hold much of a gradient's signal, but are spread over all of its elements, so top-k
delivers them late. All ranks hold the same orthonormal bases of each matrix G with m rows and n
columns: P (m by r) and Q (n by r). A step has five stages:

1. Each rank computes the factors A = G Q and B = Gᵀ P - Q Cᵀ, where C = Pᵀ A.      `take_from`
2. It subtracts the part A Qᵀ + P Bᵀ from G. The rest goes through top-k.           `take_from`
3. The factors are all-reduced in bfloat16, within top-k's last messages.           `sum_factors`
4. The part is linear in them, so their sums give the part of the summed gradient.
   The optimizer gets it, plus top-k's sum.                                         `apply`
5. The bases move by one averaged power iteration on the summed factors.            `apply`

Unlike PowerSGD (Vogels et al. 2019, arXiv 1905.13727), this needs no round of its own, because both
factors use the bases of the step before. Each rank computes the bases itself, so stages 4 and 5
avoid the matrix products and the QR factorization of libraries, whose bits depend on the CPU.

The tensors hold P, Q, A and B transposed. Shapes: K matrices of one shape, R rows and C columns of
each, V vectors of a basis (r), J = 2 V, L elements of a vector, F elements of all factors.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping
from itertools import chain

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.numba_fallback import ChosenKernel
from hpctrain.compress.topk.factored_matrix import FactoredMatrix
from hpctrain.exchange.senders import Senders
from hpctrain.exchange.topk.node_defaults import choose_ranks
from hpctrain.state import Placed, State
from hpctrain.transport.bundled_transfers import BundlingCommunicator, DenseRoute
from hpctrain.transport.communicator import AsyncOpHandle
from hpctrain.transport.pinned_memory import AsyncHostCopy, pinned_copy

_STATE_KEY = "low_rank_powers"
_RATE = 0.1
"""The weight of one step in the running means from which the bases are computed."""
_NEGLIGIBLE = 1e-12
"""A running mean below this becomes zero, because subnormal numbers slow many CPUs."""
_MIN_NEW_SHARE = 1e-8
"""The least share of a vector's squared norm that must lie outside the earlier vectors' span."""


class LowRankPart:
    """The bases and factors of all matrices. Only `sum_factors` is collective.

    Args:
        shapes: The (rows, columns) of each compressed parameter, by its index.
        max_rank: The value of `exchange.low_rank`.
        device: The device of the gradients.
        kernel: The implementation of the operations on a CPU.

    Attributes:
        powers_F: The running means that determine the bases, and the only state. Each step makes a
            new tensor, so a rollback needs only the old one.
    """

    def __init__(
        self,
        shapes: Mapping[int, tuple[int, int]],
        max_rank: int,
        device: torch.device,
        kernel: ChosenKernel,
    ) -> None:
        self._kernel = kernel
        self._groups: dict[tuple[int, int], _MatrixGroup] = {}
        self.places: dict[int, tuple[_MatrixGroup, int]] = {}
        """The group of each parameter that has a part, and its index there."""
        ranks = choose_ranks(list(shapes.values()), max_rank)
        for (position, shape), rank in zip(shapes.items(), ranks, strict=True):
            if rank:
                group = self._groups.get(shape) or _MatrixGroup(rank, shape, device)
                self._groups[shape] = group
                self.places[position] = group, group.count
                group.count += 1
        self._sizes = [g.count * g.rank * n for shape, g in self._groups.items() for n in shape]
        self.set_powers(torch.zeros(sum(self._sizes), dtype=torch.float32, device=device))

    def set_powers(self, powers_F: Tensor) -> None:
        """Replace the running means, and compute the bases from them."""
        self.powers_F = powers_F
        for group, (left_KVR, right_KVC) in self._split(powers_F).items():
            group.set_bases(left_KVR, right_KVC)

    def state(self) -> State:
        """Return the part's entry of a checkpoint."""
        return State({_STATE_KEY: Placed(self.powers_F)})

    def load_state(self, state: State) -> None:
        """Restore the bases. They begin anew if the matrices differ, as with other FSDP shards."""
        powers_F = torch.zeros_like(self.powers_F)
        saved = state.tensors.get(_STATE_KEY)
        if saved and saved.shape == powers_F.shape:
            powers_F.copy_(saved.tensor)
        self.set_powers(powers_F)

    def take_from(self, position: int, gradient_N: Tensor, rest_N: Tensor, scale: float) -> None:
        """Compute a gradient's factors, and write it without its part to `rest_N`, which may be it.

        The exchange reads that gradient times `scale`, so the factors are multiplied by it too.
        """
        group, index = self.places[position]
        left_JR, right_JC = group.left_KJR[index], group.right_KJC[index]
        a_VR, p_VR = left_JR.chunk(2)
        q_VC, b_VC = right_JC.chunk(2)
        gradient_RC = gradient_N.view(p_VR.shape[1], -1)
        # With `out`, a script's autocast does not apply.
        torch.mm(q_VC, gradient_RC.T, out=a_VR)
        torch.mm(p_VR, gradient_RC, out=b_VC)
        c_VV = torch.mm(p_VR, a_VR.T, out=a_VR.new_empty(group.rank, group.rank))
        is_fitted = group.is_fitted_K11[index]
        b_VC.addmm_(c_VV * is_fitted, q_VC, alpha=-1)
        negated_JC = right_JC * -is_fitted
        FactoredMatrix(left_JR, negated_JC, self._kernel).add_to(gradient_N, rest_N)
        if scale != 1.0:
            a_VR.mul_(scale)
            b_VC.mul_(scale)

    def sum_factors(
        self, senders: Senders, route: DenseRoute, scale: float
    ) -> Generator[AsyncOpHandle, None, None]:
        """Sum all ranks' factors times `scale`, as a task of `run_together`. Collective.

        Each rank with a shard sums one slice over its node, and all-reduces it along `route`.
        """
        node = senders.intra_comm
        factors = chain.from_iterable(group.factors() for group in self._groups.values())
        copy = AsyncHostCopy(torch.cat([factor.flatten() for factor in factors]).mul_(scale))
        yield copy
        own_F = copy.wait_and_get_tensor().numpy()
        width = -(-len(own_F) // senders.n_shards)  # rounded up
        slices = np.pad(own_F, (0, node.size * width - len(own_F))).reshape(node.size, width)
        hops = BundlingCommunicator(node)
        if node.size > 1:
            received = yield from hops.alltoall_hop.send(slices, tag=0)
            with np.errstate(all="ignore"):  # `is_finite` reports inf and NaN
                slices = received.sum(axis=0, keepdims=True)
        if senders.shard_id is not None:
            yield from route.allreduce(slices[0], in_bfloat16=True)
        if node.size > 1:
            slices = yield from hops.allgather_hop.send(slices, tag=0)
        self._sums_F = slices.reshape(-1)[: len(own_F)]

    @property
    def is_finite(self) -> bool:
        """False if the result of `sum_factors` has inf or NaN."""
        return bool(np.isfinite(self._sums_F).all())

    def apply(self) -> dict[int, FactoredMatrix]:
        """Return the part of each parameter's summed gradient, and move the bases."""
        device = self.powers_F.device
        sums_F = pinned_copy(torch.from_numpy(self._sums_F), device).to(device, non_blocking=True)
        powers = self._split(self.powers_F)
        products = {}
        moved: list[Tensor] = []
        for group, sums in self._split(sums_F).items():
            for factor, total in zip(group.factors(), sums, strict=True):
                factor.copy_(total)
            products[group] = group.left_KJR, group.right_KJC * group.is_fitted_K11
            moved += group.iterate(*powers[group])
        moved_F = torch.cat([power.flatten() for power in moved])
        self.set_powers(moved_F.mul_(moved_F.abs() > _NEGLIGIBLE))
        parts = {}
        for position, (group, index) in self.places.items():
            left_KJR, right_KJC = products[group]
            parts[position] = FactoredMatrix(left_KJR[index], right_KJC[index], self._kernel)
        return parts

    def _split(self, vector_F: Tensor) -> dict[_MatrixGroup, tuple[Tensor, Tensor]]:
        """Return each group's (K, V, R) and (K, V, C) parts of a vector."""
        parts = iter(vector_F.split(self._sizes))
        return {
            g: (next(parts).view(g.count, g.rank, -1), next(parts).view(g.count, g.rank, -1))
            for g in self._groups.values()
        }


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
        self.count = 0
        generator = torch.Generator().manual_seed(0)
        # Unlike normal numbers, uniform ones have the same bits on all CPUs.
        draws = (torch.empty(rank, n, dtype=torch.float32, device="cpu") for n in shape)
        self._probes = [d.uniform_(generator=generator).sub_(0.5).to(device) for d in draws]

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
        squares_KV = _sum(a_KVR * a_KVR, 2) + _sum(b_KVC * b_KVC, 2)
        c_KVV = _sum(self.left_KJR[:, self.rank :, None] * a_KVR[:, None], 3)
        full_b_KVC = b_KVC + _multiply(c_KVV * self.is_fitted_K11, self.right_KJC[:, : self.rank])
        c_KVV *= _RATE / _sum(squares_KV, 1).view(-1, 1, 1)
        moved_KVR = left_KVR * (1 - _RATE) + _multiply(c_KVV, a_KVR)
        moved_KVC = right_KVC * (1 - _RATE) + _multiply(c_KVV.mT, full_b_KVC)
        has_gradient = largest > 0
        return [moved_KVR.where(has_gradient, left_KVR), moved_KVC.where(has_gradient, right_KVC)]


def _orthonormalize(vectors_KVL: Tensor) -> Tensor:
    """Apply Gram-Schmidt in place. A vector in the span of the earlier ones becomes zero."""
    least_KV = _MIN_NEW_SHARE * _sum(vectors_KVL * vectors_KVL, 2)
    for index in range(vectors_KVL.shape[1]):
        vector_K1L = vectors_KVL[:, index : index + 1]
        square_K1 = _sum(vector_K1L * vector_K1L, 2)
        is_new_K1 = square_K1 > least_KV[:, index : index + 1]
        vector_K1L *= square_K1.rsqrt().where(is_new_K1, 0.0)[..., None]
        later_KVL = vectors_KVL[:, index + 1 :]
        later_KVL -= _sum(later_KVL * vector_K1L, 2)[..., None] * vector_K1L
    return vectors_KVL


def _multiply(small_KVV: Tensor, vectors_KVL: Tensor) -> Tensor:
    """Return `small_KVV @ vectors_KVL`, with the same bits on all CPUs."""
    return _sum(small_KVV[..., None] * vectors_KVL[:, None], 2)


def _sum(values: Tensor, dim: int) -> Tensor:
    """Sum over a dimension. The order of torch's sums depends on a CPU's vector width."""
    return torch.from_numpy(values.numpy().sum(dim)) if values.is_cpu else values.sum(dim)
