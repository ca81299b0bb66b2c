"""Qsparse-local-SGD and SparseLoCo: local SGD that exchanges only the top-k of parameter changes.

    every `every` steps:  m_i <- residual_decay * m_i + (center - x_i)
                          sent_i = the largest elements of m_i (of each `chunk`), rounded to the
                                   wire format;  m_i <- m_i - sent_i
                          sent_i <- sent_i * min(1, median_j |sent_j| / |sent_i|)  (clip_to_median)
                          center <- center - outer_lr * (sum of sent_i) / n;  x_i <- center

n is the number of replicas, or with mean_over = "senders", for each element, the number of replicas
that sent it. The error-feedback residual m_i holds the change that a replica has not sent yet. With
the default keys, the center minus the mean of all m_i is what plain averaging would give, and with
density = 1 in float32 this is local SGD. Each round costs one all-gather of density * P elements
per replica (4 bytes each in float16), which `sparse_messages.py` runs. A single replica is left
unchanged. Buffers and momentum in the payload are averaged without compression.

Sources: Basu et al. 2019, arXiv 1906.02367, algorithm 1, with Q the rounding to `value` and Comp_k
the top k; k is counted over the whole vector (over each rank's part of it in a replica of several
ranks), not layer by layer. Sarfi et al. 2025 (SparseLoCo), arXiv 2508.15706, for the decay, the
outer learning rate and the chunks. The mean over the senders and the clipping are in their
implementation, not in the paper; they clip each tensor, and this rule clips the whole message.
"""

from __future__ import annotations

import math
import statistics
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.topk.by_chunk import (
    add_change,
    add_change_and_select_by_chunk,
    select_topk_by_chunk_on_gpu,
    unselected_norm_sq,
)
from hpctrain.compress.topk.select import TopkSelector
from hpctrain.errors import NonFinite
from hpctrain.params import vector_ops
from hpctrain.params.flat import all_finite
from hpctrain.state import State
from hpctrain.sync.rule import RuleContext, ShardedRule, TrainingStepInfo, check_param_dtype
from hpctrain.sync.sparse_messages import SparseMessage, SparseRound

if TYPE_CHECKING:
    from hpctrain.sync.config import Qsparse


def auto_outer_lr(amplification: float, density: float, decay: float) -> float:
    """Return the outer learning rate that gives a lasting parameter change the right total gain.

    Three factors multiply such a change on its way to the center: the outer learning rate, the
    amplification A, and the fraction g that is sent before the residual's decay has removed it:

        g = 1 / (1 + (1 - decay) * (1 / density - 1) / 6)

    An element of the residual is a random walk that is reset when it is sent, on average every
    1 / density rounds, and holds a sixth of that many rounds' change. Adam divides each replica's
    update by that replica's own noise, so the mean of A independent updates is sqrt(A) times
    shorter than the update of dense training. The total gain is therefore set to sqrt(A), and the
    outer learning rate to 1 / (g sqrt(A)). docs/benchmarks/slow-networks.md tests this rule, which
    is ours.

    Args:
        amplification: The number of replicas divided by the mean number of senders of a sent
            element; 1 for the mean over all replicas. It falls when the replicas agree.
        density: Fraction of the elements that a replica sends in a round.
        decay: Factor on the residual in every round.
    """
    delivered = 1.0 / (1.0 + (1.0 - decay) * (1.0 / density - 1.0) / 6.0)
    return 1.0 / (math.sqrt(amplification) * delivered)


class QsparseLocalSgdRule(ShardedRule):
    """Local SGD that all-gathers only the top-k of each parameter change, with error feedback."""

    keeps_weights = True
    is_idle_alone = True

    def __init__(self, config: Qsparse, context: RuleContext) -> None:
        super().__init__(config, context)
        check_param_dtype(config, self._payload.dtype)
        self._config = config
        self._center_K = self.params.read().clone()
        self._residual_K = self.params.new_zeros()
        self._topk: TopkSelector | None = None
        if self._center_K.is_cpu and self.members.size > 1:
            self._topk = TopkSelector(max(self.params.size, 1))

    def run_sharded_round(self, at: TrainingStepInfo) -> None:
        """Synchronize the replicas by all-gathering the top-k of their parameter changes.

        The mean of these sparse changes is applied to the shared parameters (the center), which
        every replica then adopts. Logs the norm of the error-feedback residual, sqrt(mean of
        |m_i|^2). Collective over the group.
        """
        members = self.members
        if members.size == 1:
            self.record_sync_round(at, {})
            return
        numba = self._topk is not None and self._topk.kernel == "numba"
        messages = SparseRound(members, *self._compress_change(), numba=numba)
        squares_M, residuals_sq_M = members.sum_over_shards(messages.squares_2M)
        if not np.isfinite(residuals_sq_M).all():
            raise NonFinite("the parameters of a replica are inf or NaN")
        weights_M = np.ones(members.size)
        if self._config.clip_to_median and squares_M.any():
            # One of two replicas cannot raise the lower median. Empty messages do not count.
            median = statistics.median_low(squares_M[squares_M > 0.0])
            weights_M = np.sqrt(median / np.maximum(squares_M, median))
        outer_lr = self._config.outer_lr or self._choose_outer_lr(messages)
        over_senders = self._config.mean_over == "senders"
        messages.subtract_mean(self._center_K, weights_M, outer_lr, over_senders=over_senders)
        self.params.write(self._center_K)
        if self._payload.size > self._payload.n_params:
            extras_K = self._extras.read()
            members.mean_shard(extras_K)
            self._extras.write(extras_K)
        metrics = {"memory_norm": math.sqrt(residuals_sq_M.mean())}
        self.record_sync_round(at, metrics if outer_lr == 1.0 else metrics | {"outer_lr": outer_lr})

    def restart_round_from(self, params_P: Tensor) -> None:
        """Take the shard that an outer rule has set as the new center. Local."""
        self._center_K.copy_(params_P)

    def restart_parameters(self, vector_N: Tensor, where: slice) -> None:
        """Take `vector_N[where]` as the center, and zero its residual. Local."""
        self._center_K[where] = vector_N[: len(self._center_K)][where]
        self._residual_K[where] = 0.0

    def state(self) -> State:
        """Return this rank's shards of the center and of the residual, to checkpoint. Local."""
        tensors = {
            "centre": self.params.for_checkpoint(self._center_K, is_common=True),
            "memory": self.params.for_checkpoint(self._residual_K),
        }
        return State(tensors, self._trigger.checkpoint_counters())

    def load_state(self, state: State) -> None:
        """Restore the last synchronized parameters and the error-feedback residual. Local.

        If the replicas changed, each gets the mean of the old residuals, which preserves the mean.
        """
        self._center_K.copy_(self.params.from_checkpoint(state.tensors["centre"]))
        self._residual_K.copy_(self.params.from_checkpoint(state.tensors["memory"]))
        self._trigger.load_checkpoint_counters(state.counters)

    def _compress_change(self) -> tuple[SparseMessage, float]:
        """Add the parameter change to the residual, and take the residual's top-k out. Local.

        Returns:
            The message, and the squared norm of what remains, which is inf after an inf or NaN.
        """
        params_K = self.params.read()
        self._payload.undo_rounding(self.params.where, params_K, self._center_K)
        select = self._select_on_cpu if params_K.is_cpu else self._select_on_gpu
        indices_E, values_E, unselected_sq = select(params_K)
        if not all_finite(values_E):
            indices_E, values_E, unselected_sq = indices_E[:0], values_E[:0], math.inf
        message = SparseMessage(indices_E, values_E, len(params_K), self._config.value)
        unsent_E = values_E - message.sent_E
        self._residual_K.scatter_(0, indices_E, unsent_E)
        return message, unselected_sq + float(unsent_E.double().square_().sum())

    def _select_on_cpu(self, params_K: Tensor) -> tuple[Tensor, Tensor, float]:
        """Update the residual; return its top-k indices and values, and the rest's squared norm."""
        assert self._topk is not None
        config = self._config
        residual_K = self._residual_K.numpy()
        change = residual_K, config.residual_decay, self._center_K.numpy(), params_K.numpy()
        if config.chunk is None:
            add_change(*change)
            picked = self._topk.select_topk(residual_K, math.ceil(config.density * len(residual_K)))
            unselected_sq = unselected_norm_sq(residual_K, picked)
        else:
            picked, unselected_sq = add_change_and_select_by_chunk(
                *change, config.chunk, config.density, self._topk.kernel
            )
        indices_E = torch.from_numpy(picked.indices_K.astype(np.int64))
        return indices_E, torch.from_numpy(picked.values_K), unselected_sq

    def _select_on_gpu(self, params_K: Tensor) -> tuple[Tensor, Tensor, float]:
        """Do the same as `_select_on_cpu` in torch operations."""
        config = self._config
        residual_K = self._residual_K
        for residual, center, params in vector_ops.iter_blocks(
            residual_K, self._center_K, params_K
        ):
            residual.mul_(config.residual_decay).add_(center - params)
        chunk = config.chunk or max(len(residual_K), 1)
        indices_E = select_topk_by_chunk_on_gpu(residual_K, chunk, config.density)
        values_E = residual_K[indices_E]
        return (
            indices_E,
            values_E,
            float(vector_ops.norm(residual_K.index_fill_(0, indices_E, 0.0)) ** 2),
        )

    def _choose_outer_lr(self, messages: SparseRound) -> float:
        """Return the outer learning rate for the overlap of these messages. Collective."""
        amplification = 1.0
        if self._config.mean_over == "senders":
            counts = np.array([messages.count_distinct(), messages.n_entries], np.float64)
            n_distinct, n_entries = self.members.sum_over_shards(counts).tolist()
            if n_distinct:
                amplification = self.members.size * (n_distinct / n_entries)
        return auto_outer_lr(amplification, self._config.density, self._config.residual_decay)
