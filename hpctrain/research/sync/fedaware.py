"""FedAWARE: each round steps along the minimum-norm combination of the replicas' updates.

    delta_i = x_start - x_i;   m_i <- (1 - alpha) m_i + alpha delta_i;   u_i = m_i / |m_i|
    w = the weights for which |sum of w_i u_i| is least;   d = sum of w_i u_i
    direction:   x <- x_start - lr * s * d,  s = mean of |delta_i| (length = "mean") or 1 ("unit")
    projection:  x <- x_start - lr * (<v, d> / <d, d>) d,  v = mean of delta_i

Updates are normalized, so their size does not affect a replica's weight. The minimum-norm point has
the same inner product with all u_i of positive weight, so no replica is moved uphill. Replicas with
m_i = 0 are excluded, because they would make d zero. That happens to a rank without samples
(data.partition = "dirichlet") and, with alpha = 1, to one that had none left in this round.

Each round costs an all-to-all and an all-gather (together 2 (M - 1) / M of the vector per rank) and
an all-reduce of M^2 numbers; projection costs one more all-reduce. The rule keeps two extra
vectors, and M pieces of 1 / M during a round.

Source: Zeng et al. 2023, "Tackling Hybrid Heterogeneity on Federated Optimization via Gradient
Diversity Maximization", arXiv 2310.02702, and the authors' code. length = "unit" is their method:
all u_i have norm 1, so the step does not depend on how far the replicas moved; "mean" restores that
dependence. Buffers and momentum in the payload are averaged. A single replica is left unchanged.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from hpctrain.errors import NonFinite
from hpctrain.params import vector_ops
from hpctrain.state import Placed, State
from hpctrain.sync.rule import PeriodicRule, RuleContext, TrainingStepInfo

if TYPE_CHECKING:
    from hpctrain.sync.config import FedAware


# This checkpoint key must not change, so that earlier checkpoints still load.
_DELTA_EMA_KEY = "moved"


def min_norm_convex_weights(
    gram_MM: np.ndarray, tolerance: float = 1e-5, max_iters: int = 1000
) -> np.ndarray:
    """Return the (M,) convex weights w that minimize |sum of w_i v_i|. Local, deterministic.

    Source: Frank-Wolfe with exact line search as in Sener and Koltun 2018, arXiv 1810.04650,
    algorithm 2, started at the best pair of vectors.

    Args:
        gram_MM: (M, M) float64 Gram matrix of the vectors v_i.
        tolerance: Stop when the L1 norm of the change of the weights is below this.
        max_iters: Maximum number of iterations.
    """
    size = len(gram_MM)
    weights = np.zeros(size)
    best = (np.inf, 0, 0, 1.0)  # the best pair so far: squared norm, i, j and the weight of i
    for i in range(size):
        for j in range(i, size):
            aa = gram_MM[i, i]
            ab = gram_MM[i, j]
            bb = gram_MM[j, j]
            share = _min_norm_line_search(aa, ab, bb)
            square = share**2 * aa + 2.0 * share * (1.0 - share) * ab + (1.0 - share) ** 2 * bb
            best = min(best, (square, i, j, share))
    _, i, j, share = best
    weights[i] += share
    weights[j] += 1.0 - share
    for _ in range(max_iters):
        products = gram_MM @ weights
        k = int(products.argmin())
        share = _min_norm_line_search(float(weights @ products), float(products[k]), gram_MM[k, k])
        updated = share * weights
        updated[k] += 1.0 - share
        change = np.abs(updated - weights).sum()
        weights = updated
        if change < tolerance:
            break
    return weights


def _min_norm_line_search(aa: float, ab: float, bb: float) -> float:
    """Return the t in [0, 1] that minimizes |t * a + (1 - t) * b|, given the inner products."""
    if ab >= aa:
        return 1.0
    if ab >= bb:
        return 0.0
    return (bb - ab) / (aa + bb - 2.0 * ab)


class FedAwareRule(PeriodicRule):
    """FedAWARE: steps along the minimum-norm combination of the replicas' normalized updates."""

    keeps_weights = True
    is_idle_alone = True

    def __init__(self, config: FedAware, context: RuleContext) -> None:
        super().__init__(config, context)
        self._config = config
        self._payload = context.payload
        params_P = context.payload.pack()[: context.payload.n_params]
        self._start_P = params_P.clone()
        self._delta_ema_P = torch.zeros_like(params_P)

    def run_sync_round(self, at: TrainingStepInfo, vector_N: Tensor) -> None:
        """Combine the replicas' parameter updates by FedAWARE and apply the result on all.

        The step follows d, the minimum-norm convex combination of their normalized updates. Logs
        |d|, which is 0 if the updates cancel and 1 if they agree. Collective over the group.
        """
        members = self.members
        n_params = len(self._start_P)
        if members.size == 1:
            self.record_sync_round(at, {})
            return
        self._payload.undo_rounding(slice(0, n_params), vector_N, self._start_P)
        delta_P = self._start_P - vector_N[:n_params]
        self._delta_ema_P.lerp_(delta_P, self._config.alpha)
        norm = float(vector_ops.norm(self._delta_ema_P))
        norms_M = members.gather([float(vector_ops.norm(delta_P)), norm])
        if not np.isfinite(norms_M).all():
            raise NonFinite("the parameters of a replica are inf or NaN")
        unit_P = self._delta_ema_P / norm if norm else self._delta_ema_P.clone()
        # Each rank gets one piece of every u_i, and adds its share to their Gram matrix.
        rows_MK = members.exchange_pieces(unit_P.numpy())
        rows64 = rows_MK.astype(np.float64)
        gram_MM = rows64 @ rows64.T
        members.sum_pieces(gram_MM)
        delta_norms_M, ema_norms_M = norms_M.T
        active = ema_norms_M > 0.0
        weights_M = np.zeros(members.size)
        if active.any():
            weights_M[active] = min_norm_convex_weights(gram_MM[np.ix_(active, active)])
        direction_P = unit_P  # u_i is no longer needed, so d takes its memory
        members.join_pieces((weights_M @ rows64).astype(rows_MK.dtype), direction_P.numpy())
        square = float(weights_M @ gram_MM @ weights_M)
        if self._config.form == "projection":
            members.mean(delta_P.numpy())
            scale = float(vector_ops.dot(delta_P, direction_P)) / square if square else 0.0
        else:
            scale = delta_norms_M.mean() if self._config.length == "mean" else 1.0
        if vector_N.numel() > n_params:
            members.mean(vector_N[n_params:].numpy())
        self._start_P.sub_(direction_P, alpha=self._config.lr * scale)
        vector_N[:n_params] = self._start_P
        metrics = {"direction_norm": math.sqrt(max(square, 0.0))}
        self.record_sync_round(at, metrics | {"largest_weight": float(weights_M.max())})

    def restart_parameters(self, vector_N: Tensor, where: slice) -> None:
        """Restart the parameters in `where` from `vector_N`, and zero their average update.

        Local.
        """
        self._start_P[where] = vector_N[: len(self._start_P)][where]
        self._delta_ema_P[where] = 0.0

    def state(self) -> State:
        """Return the FedAWARE state to save in a checkpoint. Local.

        It holds the parameters after the last synchronization, and the moving average of this
        replica's updates.
        """
        tensors = {"start": Placed(self._start_P), _DELTA_EMA_KEY: Placed(self._delta_ema_P)}
        return State(tensors, self._trigger.checkpoint_counters())

    def load_state(self, state: State) -> None:
        """Restore the start parameters and the moving average of updates from a checkpoint.

        If the world size changed, every replica gets the mean of the old moving averages. Local.
        """
        self._start_P.copy_(state.tensors["start"].tensor)
        self._delta_ema_P.copy_(state.tensors[_DELTA_EMA_KEY].tensor)
        self._trigger.load_checkpoint_counters(state.counters)
