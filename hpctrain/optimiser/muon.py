"""Muon on parts of the flat parameter vector: momentum, made orthogonal matrix by matrix.

    m <- momentum * m + (1 - momentum) * grad
    u <- momentum * m + (1 - momentum) * grad if nesterov else m
    w <- w - lr * weight_decay * w - lr * 0.2 * sqrt(max(rows, columns)) * orthogonal(u)

`orthogonal` brings the singular values of a matrix near 1 by three steps of a Newton-Schulz
iteration. The last factor gives the entries of an update the size that AdamW's have, so both take
one step size.

Source: K. Jordan, github.com/KellerJordan/Muon, and torch.optim.Muon with `adjust_lr_fn =
"match_rms_adamw"`. Those make five equal steps; the polynomials of N. Amsel et al. 2025 (arXiv
2505.16932), each the best for what the last one left, need three for the same training. Both
multiply in bfloat16. Here a GPU does so too, and a CPU takes the parameters' own format: one
without instructions for bfloat16 takes 30 times as long for that.

On CPUs the ranks of a node share the matrices out, and each takes the others' results: the same
bits, and no byte more between nodes. A GPU makes them faster than they would come from elsewhere.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from hpctrain.errors import ConfigError
from hpctrain.models.flat import FlatModel
from hpctrain.optimiser.base import Optimiser
from hpctrain.optimiser.param_shard import ParameterShard
from hpctrain.transport.communicator import Communicator


class MuonOptimiser(Optimiser):
    """Runs [[optimiser.group]] kind = "muon"; the keys of that table.

    Args:
        flat: The model.
        positions: Of the group's parameters.

    Raises:
        ConfigError: not all of them are matrices of hidden layers.
    """

    leaves_out = False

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
        require_hidden_matrices(flat, positions)
        shard = ParameterShard([flat.slices[i] for i in positions], None)
        super().__init__(flat, ["momentum_buffer"], None, None, shard)
        self._lr_scale, self._momentum = lr_scale, momentum
        self._nesterov, self._weight_decay = nesterov, weight_decay
        memory = self.vectors["momentum_buffer"]
        self._matrices = [
            (
                flat.params_P[flat.slices[i]].view(flat.shapes[i]),
                flat.grads_P[flat.slices[i]].view(flat.shapes[i]),
                memory[here].view(flat.shapes[i]),
            )
            for i in positions
            for _, here in shard.within(flat.slices[i])
        ]
        self._owners = [0] * len(positions)
        """Of each matrix, among the ranks that share the work."""
        self._node: Communicator | None = None
        """These ranks; None where there is one, or each does all."""

    def divide(self, comm: Communicator) -> None:
        """As `Optimiser.divide`: each rank of a node gets matrices of about the same cost."""
        if self._flat.grads_P.is_cuda or comm.node().size == 1:
            return
        self._node = comm.node().duplicate()
        weights = [weight for weight, _, _ in self._matrices]
        costs = [weight.numel() * min(weight.shape) for weight in weights]
        loads, sizes = [0] * self._node.size, [0] * self._node.size
        starts = [0] * len(weights)
        for number in sorted(range(len(weights)), key=costs.__getitem__, reverse=True):
            owner = self._owners[number] = loads.index(min(loads))
            starts[number] = sizes[owner]
            loads[owner] += costs[number]
            sizes[owner] += weights[number].numel()
        self._sent = weights[0].new_zeros(self._node.size, max(sizes))
        """A row for each rank: the matrices that it updates."""
        self._copies = [
            self._sent[owner, start : start + weight.numel()].view_as(weight)
            for owner, start, weight in zip(self._owners, starts, weights, strict=True)
        ]

    def _update(self, lr: float, batch: int | None) -> None:
        lr *= self._lr_scale
        rank = self._node.rank if self._node else 0
        for owner, (weight, grad, memory) in zip(self._owners, self._matrices, strict=True):
            memory.lerp_(grad, 1 - self._momentum)
            if owner == rank:
                update = grad.lerp(memory, self._momentum) if self._nesterov else memory
                size = lr * (0.2 * math.sqrt(max(weight.shape)))
                add_orthogonal(weight, update, beta=1 - lr * self._weight_decay, alpha=-size)
        if self._node:
            self._gather(self._node)

    def _gather(self, node: Communicator) -> None:
        """Collective. Take the matrices that the others have updated."""
        updated = list(zip(self._owners, self._matrices, self._copies, strict=True))
        for owner, (weight, _, _), copy in updated:
            if owner == node.rank:
                copy.copy_(weight)
        node.allgather(self._sent.numpy())
        for owner, (weight, _, _), copy in updated:
            if owner != node.rank:
                weight.copy_(copy)


_STEPS = (
    (8.3837, -24.7659, 18.3571),
    (4.0434, -3.0114, 0.5695),
    (3.5056, -2.6267, 0.5257),
)
"""a, b, c of x <- (a + b x xᵀ + c (x xᵀ)²) x. Each step brings the singular values as near to 1 as
such a polynomial can, for those that were 0.003 to 1 of the largest."""
_LARGEST = 1.02
"""Room for what rounding in bfloat16 adds to a singular value; the steps diverge far above 1."""


def add_orthogonal(weight: Tensor, matrix: Tensor, *, beta: float, alpha: float) -> None:
    """In place: weight <- beta * weight + alpha * orthogonal(matrix), both (m, n). Local.

    That has the matrix's singular vectors, and singular values of 0.3 to 1.7. Those of less than
    0.003 of the largest stay smaller.
    """
    if len(matrix) > matrix.shape[1]:
        weight, matrix = weight.T, matrix.T
    if matrix.is_cuda:
        weight.mul_(beta).add_(_by_steps(matrix.bfloat16()), alpha=alpha)
    else:  # the one long product also scales, decays and adds
        gram, length = _scaled_gram(matrix)
        weight.addmm_(_factor(gram), matrix, beta=beta, alpha=alpha / float(length))


def _scaled_gram(x: Tensor) -> tuple[Tensor, Tensor]:
    """(m, n) -> (m, m), (): y yᵀ of y = x / length, whose singular values are at most 1. Local."""
    gram = x @ x.T
    size = _LARGEST * gram.norm().clamp(min=1e-14)  # the square of the largest value, or more
    return gram.div_(size), size.sqrt()


def _by_steps(x: Tensor) -> Tensor:
    """(m, n) -> (m, n): all steps, each on what the last one found. Local."""
    gram, length = _scaled_gram(x)
    x = x / length
    for number, (a, b, c) in enumerate(_STEPS):
        gram = x @ x.T if number else gram
        x = torch.addmm(x, torch.addmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
    return x


def _factor(gram: Tensor) -> Tensor:
    """(m, m) -> (m, m): x xᵀ to what all steps together multiply x by. Local.

    For a long x that is half the work. It takes more bits than bfloat16 has.
    """
    found = one = _polynomial(gram, *_STEPS[0])
    for step in _STEPS[1:]:
        gram = one @ gram @ one
        one = _polynomial(gram, *step)
        found = one @ found
    return found


def _polynomial(gram: Tensor, a: float, b: float, c: float) -> Tensor:
    found = torch.addmm(gram, gram, gram, beta=b, alpha=c)
    found.diagonal().add_(a)
    return found


def require_hidden_matrices(flat: FlatModel, positions: Sequence[int]) -> None:
    """Refuse vectors, kernels and embeddings. Local.

    Raises:
        ConfigError: names them.
    """
    tables = {m.weight for m in flat.module.modules() if isinstance(m, nn.Embedding)}
    unfit = [
        flat.names[i] for i in positions if len(flat.shapes[i]) != 2 or flat.parameters[i] in tables
    ]
    if unfit:
        raise ConfigError(
            f"Muon is for the matrices of hidden layers, and gets {len(unfit)} other "
            f"parameter(s): {', '.join(unfit[:3])}{', ...' * (len(unfit) > 3)}. Let `match` of "
            "[[optimiser.group]] name the matrices only, and another optimiser take the rest"
        )
