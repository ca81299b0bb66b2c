"""FedAWARE: a round moves along the direction that all replicas' movements have in common.

    delta_i = x_start - x_i;   m_i <- (1 - alpha) m_i + alpha delta_i;   u_i = m_i / |m_i|
    w = the weights for which |sum of w_i u_i| is least;   d = sum of w_i u_i
    direction:   x <- x_start - lr * s * d,  s = mean of |delta_i| (length = "mean") or 1 ("unit")
    projection:  x <- x_start - lr * (<v, d> / <d, d>) d,  v = mean of delta_i

Replicas of every length of movement have the same say; the point of least norm has the same inner
product with all u_i of positive weight, so none of them is moved uphill. Left out is a replica
whose m_i is zero, because with a zero among the u_i d would be zero: one whose rank has no samples
(data.partition = "dirichlet"), and with alpha = 1 one that had none left for this round.

Per meeting and rank: an all-to-all, an all-gather (2 (M - 1) / M of the vector together) and M^2
numbers; projection one all-reduce more. Memory: two vectors, and M pieces of 1 / M during a
meeting.

Source: Zeng et al. 2023, "Tackling Hybrid Heterogeneity on Federated Optimization via Gradient
Diversity Maximization", arXiv 2310.02702, and the authors' code. length = "unit" is theirs: all u_i
have length 1, so a round's length does not depend on how far replicas moved; "mean" restores that.
Buffers and momentum that are mixed are averaged. With one replica nothing happens.

The point of least norm in the convex hull of some vectors, from their inner products. Pure.

Source: Frank-Wolfe with exact line search as used for multiple objectives by Sener and Koltun 2018,
arXiv 1810.04650, algorithm 2; started at the best pair.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from hpctrain.errors import NonFinite
from hpctrain.models import vector_ops
from hpctrain.state import Placed, State
from hpctrain.sync.rule import PeriodicRule, RuleContext, StepInfo

if TYPE_CHECKING:
    from hpctrain.sync.config import FedAware


def min_norm_weights(gram_MM: np.ndarray, tolerance: float = 1e-5, most: int = 1000) -> np.ndarray:
    """(M,) weights w >= 0 of sum 1 that minimise |sum of w_i v_i|. Local, deterministic.

    Args:
        gram_MM: (M, M) float64, inner products of the vectors.
        tolerance: Stop when the weights change by less, summed.
        most: Iterations at most.
    """
    size = len(gram_MM)
    weights = np.zeros(size)
    best = (np.inf, 0, 0, 1.0)
    for i in range(size):
        for j in range(i, size):
            share = _share(gram_MM[i, i], gram_MM[i, j], gram_MM[j, j])
            square = (
                share**2 * gram_MM[i, i]
                + 2.0 * share * (1.0 - share) * gram_MM[i, j]
                + (1.0 - share) ** 2 * gram_MM[j, j]
            )
            best = min(best, (square, i, j, share))
    _, i, j, share = best
    weights[i] += share
    weights[j] += 1.0 - share
    for _ in range(most):
        products = gram_MM @ weights
        vertex = int(products.argmin())
        share = _share(float(weights @ products), float(products[vertex]), gram_MM[vertex, vertex])
        after = share * weights
        after[vertex] += 1.0 - share
        moved = np.abs(after - weights).sum()
        weights = after
        if moved < tolerance:
            break
    return weights


def _share(aa: float, ab: float, bb: float) -> float:
    """The share of a, in [0, 1], for which |share * a + (1 - share) * b| is least."""
    if ab >= aa:
        return 1.0
    if ab >= bb:
        return 0.0
    return (bb - ab) / (aa + bb - 2.0 * ab)


class FedAwareRule(PeriodicRule):
    """Runs `FedAware`."""

    def __init__(self, config: FedAware, context: RuleContext) -> None:
        super().__init__(config, context)
        self._config = config
        self._context = context
        params_P = context.payload.pack()[: context.payload.n_params]
        self._start_P = params_P.clone()
        self._moved_P = torch.zeros_like(params_P)

    def meet(self, at: StepInfo, vector_N: Tensor) -> None:
        """As `Rule.meet`. Tells |d|: 0 if the movements cancel, 1 if they agree."""
        members, n_params = self.members, self._context.payload.n_params
        if members.size == 1:
            self.held(at, {})
            return
        delta_P = self._start_P - vector_N[:n_params]
        self._moved_P.lerp_(delta_P, self._config.alpha)
        norm = float(vector_ops.norm(self._moved_P))
        lengths_M = members.gather([float(vector_ops.norm(delta_P)), norm])
        if not np.isfinite(lengths_M).all():
            raise NonFinite("the parameters of a replica are inf or NaN")
        unit_P = self._moved_P / norm if norm else self._moved_P.clone()
        rows_MK = members.exchange_pieces(unit_P.numpy())
        wide = rows_MK.astype(np.float64)
        gram_MM = wide @ wide.T
        members.sum_pieces(gram_MM)
        moved = lengths_M[:, 1] > 0.0
        weights_M = np.zeros(members.size)
        if moved.any():
            weights_M[moved] = min_norm_weights(gram_MM[np.ix_(moved, moved)])
        members.join_pieces((weights_M @ wide).astype(rows_MK.dtype), unit_P.numpy())
        square = float(weights_M @ gram_MM @ weights_M)
        if self._config.form == "projection":
            members.mean(delta_P.numpy())
            scale = float(vector_ops.dot(delta_P, unit_P)) / square if square else 0.0
        else:
            scale = lengths_M[:, 0].mean() if self._config.length == "mean" else 1.0
        if vector_N.numel() > n_params:
            members.mean(vector_N[n_params:].numpy())
        self._start_P.sub_(unit_P, alpha=self._config.lr * scale)
        vector_N[:n_params] = self._start_P
        common = {"direction_norm": math.sqrt(max(square, 0.0))}
        self.held(at, common | {"largest_weight": float(weights_M.max())})

    def state(self) -> State:
        """The round's start, and each replica's own remembered direction. Local."""
        return State(
            {
                "start": Placed(self._start_P),
                "moved": Placed(self._moved_P),
            },
            self._trigger.counters(),
        )

    def load_state(self, state: State) -> None:
        """Local. At another number of ranks all remember the old ones' mean direction."""
        self._start_P.copy_(state.tensors["start"].tensor)
        self._moved_P.copy_(state.tensors["moved"].tensor)
        self._trigger.load_counters(state.counters)
