"""The Muon optimizer: momentum that is orthogonalized for each weight matrix.

    m <- momentum * m + (1 - momentum) * grad
    u <- momentum * m + (1 - momentum) * grad if nesterov else m
    w <- w - lr * weight_decay * w - lr * 0.2 * sqrt(max(rows, columns)) * orthogonal(u)

`orthogonal` moves a matrix's singular values close to 1 with three Newton-Schulz iterations. The
factor before it matches the RMS of AdamW's updates, so both can use the same learning rate.

Source: K. Jordan, github.com/KellerJordan/Muon, and torch.optim.Muon with `adjust_lr_fn =
"match_rms_adamw"`. Those use five identical iterations; the polynomials of N. Amsel et al. 2025
(arXiv 2505.16932), each optimal for the previous one's result, train equally well with three. Both
multiply in bfloat16. Here GPUs do too, but CPUs use the parameters' dtype, because bfloat16 is 30
times slower on a CPU without instructions for it.

On CPUs, the ranks of a node split the matrices and all-gather the results. The result is bitwise
identical, with no extra traffic between nodes. A GPU computes them faster than it could receive
them.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from hpctrain.errors import ConfigError
from hpctrain.noise.optimizer_metric import SecondMoment, second_moment_from_momentum
from hpctrain.optimizer.base import Optimizer
from hpctrain.optimizer.param_shard import ParameterShard
from hpctrain.params.flat import FlatModel
from hpctrain.transport.communicator import Communicator


class MuonOptimizer(Optimizer):
    """Muon for one parameter group; the keyword arguments are keys of [[optimizer.group]].

    Args:
        flat: The model.
        positions: Indices of the group's parameters.

    Raises:
        ConfigError: not all of them are matrices of hidden layers.
    """

    skips_non_finite = False

    def __init__(
        self,
        flat: FlatModel,
        positions: Sequence[int],
        *,
        lr_scale: float,
        momentum: float,
        nesterov: bool,
        weight_decay: float,
    ) -> None:
        check_params_suit_muon(flat, positions)
        shard = ParameterShard([flat.slices[i] for i in positions], comm=None)
        super().__init__(
            flat, ["momentum_buffer"], clip_norm=None, half_life_batch=None, shard=shard
        )
        self._lr_scale = lr_scale
        self._momentum = momentum
        self._nesterov = nesterov
        self._weight_decay = weight_decay
        buffer = self.vectors["momentum_buffer"]
        params_P = flat.params_P
        grads_P = flat.grads_P
        self._matrices: list[tuple[Tensor, Tensor, Tensor]] = []
        """The weight, the gradient and the momentum of each matrix."""
        for position in positions:
            region = flat.slices[position]
            shape = flat.shapes[position]
            for _, in_state in shard.overlapping_slices(region):
                weight = params_P[region].view(shape)
                grad = grads_P[region].view(shape)
                self._matrices.append((weight, grad, buffer[in_state].view(shape)))
        self._owners = [0] * len(positions)
        """The rank within the node that updates each matrix."""
        self._node_comm: Communicator | None = None
        """Communicator of the ranks that split the matrices; None if this rank updates all."""

    def distribute_work(self, comm: Communicator) -> None:
        """Split Muon's weight matrices among the node's ranks, so each updates a share. Collective.

        The shares have about equal cost. On GPUs nothing is split.
        """
        if self._flat.grads_P.is_cuda or comm.node().size == 1:
            return
        self._node_comm = comm.node().duplicate()
        weights = [weight for weight, _, _ in self._matrices]
        costs = [weight.numel() * min(weight.shape) for weight in weights]
        loads = [0] * self._node_comm.size
        sizes = [0] * self._node_comm.size
        starts = [0] * len(weights)
        # The costliest remaining matrix goes to the rank with the least work so far.
        for index in sorted(range(len(weights)), key=lambda i: costs[i], reverse=True):
            owner = loads.index(min(loads))
            self._owners[index] = owner
            starts[index] = sizes[owner]
            loads[owner] += costs[index]
            sizes[owner] += weights[index].numel()
        self._gather_buffer = weights[0].new_zeros(self._node_comm.size, max(sizes))
        """All-gather buffer with one row per rank, holding the matrices that it updates."""
        self._copies = [
            self._gather_buffer[owner, start : start + weight.numel()].view_as(weight)
            for owner, start, weight in zip(self._owners, starts, weights, strict=True)
        ]

    def second_moment(self, position: int) -> SecondMoment | None:
        """Estimate the mean squared gradient element of a matrix from its momentum. Local.

        Returns:
            One value for the whole matrix; None for a parameter of another optimizer.
        """
        owned = self._local_shard_slices(self._flat.slices[position])
        if not owned:
            return None
        ((_, in_state),) = owned
        momentum_N = self.vectors["momentum_buffer"][in_state]
        return second_moment_from_momentum(momentum_N, self._momentum)

    def _apply_update(self, lr: float, batch: int | None) -> None:
        lr *= self._lr_scale
        rank = self._node_comm.rank if self._node_comm else 0
        for owner, (weight, grad, buffer) in zip(self._owners, self._matrices, strict=True):
            buffer.lerp_(grad, 1 - self._momentum)
            if owner == rank:
                update = grad.lerp(buffer, self._momentum) if self._nesterov else buffer
                # This factor matches the RMS of AdamW's updates.
                size = lr * (0.2 * math.sqrt(max(weight.shape)))
                apply_muon_update(weight, update, beta=1 - lr * self._weight_decay, alpha=-size)
        if self._node_comm:
            self._allgather_weights(self._node_comm)

    def _allgather_weights(self, node: Communicator) -> None:
        """All-gather the updated weight matrices within the node. Collective."""
        updated = list(zip(self._owners, self._matrices, self._copies, strict=True))
        for owner, (weight, _, _), copy in updated:
            if owner == node.rank:
                copy.copy_(weight)
        node.allgather(self._gather_buffer.numpy())
        for owner, (weight, _, _), copy in updated:
            if owner != node.rank:
                weight.copy_(copy)


_COEFFICIENTS = ((8.3837, -24.7659, 18.3571), (4.0434, -3.0114, 0.5695), (3.5056, -2.6267, 0.5257))
"""Coefficients a, b, c of the Newton-Schulz iterations x <- (a + b x xᵀ + c (x xᵀ)²) x. Each is the
polynomial that brings closest to 1 the singular values that began at 0.003 to 1 of the largest.
"""
_SAFETY_FACTOR = 1.02
"""Margin for bfloat16 rounding in a singular value; the iteration diverges well above 1."""
_DAMPED_COEFFICIENTS = (
    *((a / 1.01, b / 1.01**3, c / 1.01**5) for a, b, c in _COEFFICIENTS[:-1]),
    _COEFFICIENTS[-1],
)
"""For bfloat16, the argument of every polynomial but the last is divided by 1.01, as in arXiv
2505.16932. The later ones would otherwise amplify a rounding error at the first one's peak.
"""


def apply_muon_update(weight: Tensor, matrix: Tensor, *, beta: float, alpha: float) -> None:
    """Set weight <- beta * weight + alpha * orthogonal(matrix) in place, both (m, n). Local.

    The orthogonalized matrix has the same singular vectors, and singular values from 0.3 to 1.7.
    Those below 0.003 of the largest stay smaller.
    """
    # A tall matrix is transposed, which gives the smaller Gram matrix.
    if len(matrix) > matrix.shape[1]:
        weight = weight.T
        matrix = matrix.T
    if matrix.is_cuda:
        weight.mul_(beta).add_(_newton_schulz(matrix.bfloat16()), alpha=alpha)
    else:  # one addmm applies the factor, the weight decay and the update
        gram, length = _normalized_gram_matrix(matrix)
        weight.addmm_(_newton_schulz_factor(gram), matrix, beta=beta, alpha=alpha / float(length))


def _normalized_gram_matrix(x: Tensor) -> tuple[Tensor, Tensor]:
    """Return the Gram matrix y yᵀ of y = x / scale, and the scale. Local.

    x is (m, n), and the scale bounds its singular values, so those of y are at most 1.
    """
    gram = x @ x.T
    size = _SAFETY_FACTOR * gram.norm().clamp(min=1e-14)  # bounds the top singular value²
    return gram.div_(size), size.sqrt()


def _newton_schulz(x: Tensor) -> Tensor:
    """Orthogonalize an (m, n) matrix by applying the Newton-Schulz steps one by one. Local."""
    gram, length = _normalized_gram_matrix(x)
    x = x / length
    coefficients = _DAMPED_COEFFICIENTS if x.dtype == torch.bfloat16 else _COEFFICIENTS
    for number, (a, b, c) in enumerate(coefficients):
        if number > 0:
            gram = x @ x.T
        x = torch.addmm(x, torch.addmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
    return x


def _newton_schulz_factor(gram: Tensor) -> Tensor:
    """Return the (m, m) matrix by which all Newton-Schulz steps together multiply x. Local.

    It is computed from the Gram matrix x xᵀ, which halves the work for a wide x, but needs more
    precision than bfloat16.
    """
    product = factor = _quadratic_matrix_polynomial(gram, *_COEFFICIENTS[0])
    for step in _COEFFICIENTS[1:]:
        gram = factor @ gram @ factor
        factor = _quadratic_matrix_polynomial(gram, *step)
        product = factor @ product
    return product


def _quadratic_matrix_polynomial(gram: Tensor, a: float, b: float, c: float) -> Tensor:
    """Return a I + b G + c G² for the Gram matrix G."""
    result = torch.addmm(gram, gram, gram, beta=b, alpha=c)
    result.diagonal().add_(a)
    return result


def embedding_weights(module: nn.Module) -> set[Tensor]:
    """Return the weights of a model's embeddings, which are never orthogonalized. Local."""
    return {m.weight for m in module.modules() if isinstance(m, nn.Embedding)}


def check_params_suit_muon(flat: FlatModel, positions: Sequence[int]) -> None:
    """Check that Muon's parameters are real 2-D matrices and not embeddings. Local.

    Raises:
        ConfigError: some are not; the message names them.
    """
    flat.refuse_complex("Muon", "Leave it out of `match` in [[optimizer.group]]", positions)
    embeddings = embedding_weights(flat.module)
    params = ((flat.names[i], flat.shapes[i], flat.parameters[i]) for i in positions)
    invalid = [name for name, shape, p in params if len(shape) != 2 or p in embeddings]
    if invalid:
        shown = ", ".join(invalid[:3])
        if len(invalid) > 3:
            shown += ", ..."
        raise ConfigError(
            f"Muon is for the matrices of hidden layers, but got {len(invalid)} parameter(s) that "
            f"are embeddings or not 2-D: {shown}. Change `match` in [[optimizer.group]] so that "
            "another optimizer updates them"
        )
