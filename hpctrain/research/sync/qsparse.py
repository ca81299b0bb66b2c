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

A name's suffix gives its length: _K this rank's shard, _E the selected entries, _M the replicas.
For the top k of the gradient at every step, see `exchange/topk/`.

Sources: Basu et al. 2019, arXiv 1906.02367, algorithm 1, with Q the rounding to `value` and Comp_k
the top k; k is counted over the whole vector (over each rank's part of it in a replica of several
ranks), not layer by layer. Sarfi et al. 2025 (SparseLoCo), arXiv 2508.15706, for the decay, the
outer learning rate and the chunks. The mean over the senders and the clipping are in their
implementation, not in the paper; they clip each tensor, and this rule clips the whole message.
"""

from __future__ import annotations

import math
import statistics
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.numba_fallback import TOPK, ChosenKernel, choose_numba_or_numpy
from hpctrain.compress.topk.select import TopkSelector
from hpctrain.errors import NonFinite
from hpctrain.params import vector_ops
from hpctrain.params.flat import all_finite
from hpctrain.research.sync.by_chunk import (
    add_change,
    add_change_and_select_by_chunk,
    select_topk_by_chunk_on_gpu,
    unselected_norm_sq,
)
from hpctrain.research.sync.sparse_messages import SparseMessage, SparseRound
from hpctrain.state import State
from hpctrain.sync.rule import RuleContext, ShardedRule, TrainingStepInfo, check_param_dtype

if TYPE_CHECKING:
    from hpctrain.sync.config import Qsparse


# This checkpoint key must not change, so that earlier checkpoints still load.
_RESIDUAL_KEY = "memory"
_SPARSE_ROUNDS = replace(
    TOPK,
    module="hpctrain.research.sync.sparse_rounds_numba",
    main_kernel="add_entries",
    cost="makes selection take twice as long, and four times as long by chunk",
)


def auto_outer_lr(amplification: float, density: float, decay: float) -> float:
    """Return the outer learning rate that gives a lasting parameter change the right total gain.

    Three factors multiply such a change on its way to the center: the outer learning rate, the
    amplification A, and the fraction g that is sent before the residual's decay has removed it:

        g = 1 / (1 + (1 - decay) * (1 / density - 1) / 6)

    An element of the residual is a random walk that is reset when it is sent, on average every
    1 / density rounds, and holds a sixth of that many rounds' change. Adam divides each replica's
    update by that replica's own noise, so the mean of A independent updates is sqrt(A) times
    shorter than the update of dense training. The total gain is therefore set to sqrt(A), and the
    outer learning rate to 1 / (g sqrt(A)). This rule is ours.

    Args:
        amplification: The number of replicas divided by the mean number of senders of a sent
            element; 1 for the mean over all replicas. It falls when the replicas agree.
        density: Fraction of the elements that a replica sends in a round.
        decay: Factor on the residual in every round.
    """
    rounds_unsent = 1.0 / density - 1.0
    sent_fraction = 1.0 / (1.0 + (1.0 - decay) * rounds_unsent / 6.0)
    return 1.0 / (math.sqrt(amplification) * sent_fraction)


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
        self._kernel: ChosenKernel = "numpy"
        self._topk: TopkSelector | None = None
        if self._center_K.is_cpu and self.members.size > 1:
            self._kernel = choose_numba_or_numpy(_SPARSE_ROUNDS, self.params.size)
            if config.chunk is None:
                self._topk = TopkSelector(max(self.params.size, 1), kernel=self._kernel)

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

        # Only the messages' headers travel here, so all replicas learn of an inf or NaN before
        # any of them changes its center.
        message, residual_sq = self._compress_change()
        messages = SparseRound(members, message, residual_sq, numba=self._kernel == "numba")
        sent_sq_M, residual_sq_M = members.sum_over_shards(messages.squares_2M)
        if not np.isfinite(residual_sq_M).all():
            raise NonFinite("the parameters of a replica are inf or NaN")

        # center <- center - outer_lr * (sum of sent_i) / n;  x_i <- center
        clip_factors_M = self._compute_clip_factors(sent_sq_M)
        outer_lr = self._config.outer_lr or self._choose_outer_lr(messages)
        over_senders = self._config.mean_over == "senders"
        messages.subtract_mean(self._center_K, clip_factors_M, outer_lr, over_senders=over_senders)
        self.params.write(self._center_K)

        has_buffers_or_momentum = self._payload.size > self._payload.n_params
        if has_buffers_or_momentum:
            extras_K = self._extras.read()
            members.mean_shard(extras_K)
            self._extras.write(extras_K)

        metrics = {"memory_norm": math.sqrt(residual_sq_M.mean())}
        if outer_lr != 1.0:
            metrics["outer_lr"] = outer_lr
        self.record_sync_round(at, metrics)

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
            _RESIDUAL_KEY: self.params.for_checkpoint(self._residual_K),
        }
        return State(tensors, self._trigger.checkpoint_counters())

    def load_state(self, state: State) -> None:
        """Restore the last synchronized parameters and the error-feedback residual. Local.

        If the replicas changed, each gets the mean of the old residuals, which preserves the mean.
        """
        self._center_K.copy_(self.params.from_checkpoint(state.tensors["centre"]))
        self._residual_K.copy_(self.params.from_checkpoint(state.tensors[_RESIDUAL_KEY]))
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
            # The other replicas are waiting, so send an empty message with an infinite residual
            # norm, which makes all replicas raise `NonFinite`.
            indices_E = indices_E[:0]
            values_E = values_E[:0]
            unselected_sq = math.inf
        message = SparseMessage(indices_E, values_E, len(params_K), self._config.value)

        # m_i <- m_i - sent_i, which leaves only the rounding errors of the selected elements.
        rounding_error_E = values_E - message.sent_E
        self._residual_K.scatter_(0, indices_E, rounding_error_E)
        rounding_error_sq = float(rounding_error_E.double().square_().sum())
        return message, unselected_sq + rounding_error_sq

    def _select_on_cpu(self, params_K: Tensor) -> tuple[Tensor, Tensor, float]:
        """Update the residual; return its top-k indices and values, and the rest's squared norm."""
        config = self._config
        residual_K = self._residual_K.numpy()
        # The terms of m_i <- residual_decay * m_i + (center - x_i).
        terms = (residual_K, config.residual_decay, self._center_K.numpy(), params_K.numpy())
        if config.chunk is None:  # Basu et al.
            assert self._topk is not None
            add_change(*terms)
            k = math.ceil(config.density * len(residual_K))
            selected = self._topk.select_topk(residual_K, k)
            unselected_sq = unselected_norm_sq(residual_K, selected)
        else:  # SparseLoCo
            selected, unselected_sq = add_change_and_select_by_chunk(
                *terms, config.chunk, config.density, self._kernel
            )
        indices_E = torch.from_numpy(selected.indices_K.astype(np.int64))
        values_E = torch.from_numpy(selected.values_K)
        return indices_E, values_E, unselected_sq

    def _select_on_gpu(self, params_K: Tensor) -> tuple[Tensor, Tensor, float]:
        """Do the same as `_select_on_cpu` in torch operations."""
        config = self._config
        residual_K = self._residual_K
        # Working in blocks keeps the temporary `center - params` small.
        blocks = vector_ops.iter_blocks(residual_K, self._center_K, params_K)
        for residual, center, params in blocks:
            residual.mul_(config.residual_decay).add_(center - params)

        chunk = config.chunk or max(len(residual_K), 1)
        indices_E = select_topk_by_chunk_on_gpu(residual_K, chunk, config.density)
        values_E = residual_K[indices_E]
        residual_K.index_fill_(0, indices_E, 0.0)
        unselected_sq = float(vector_ops.norm(residual_K) ** 2)
        return indices_E, values_E, unselected_sq

    def _compute_clip_factors(self, sent_sq_M: np.ndarray) -> np.ndarray:
        """Return min(1, median_j |sent_j| / |sent_i|) for each replica, or 1 without clipping."""
        if not self._config.clip_to_median or not sent_sq_M.any():
            return np.ones(self.members.size)
        # Use the lower median, so that a spike on one of two replicas cannot raise the threshold.
        # Empty messages are ignored.
        median_sq = statistics.median_low(sent_sq_M[sent_sq_M > 0.0])
        factors_M: np.ndarray = np.sqrt(median_sq / np.maximum(sent_sq_M, median_sq))
        return factors_M

    def _choose_outer_lr(self, messages: SparseRound) -> float:
        """Return the outer learning rate for the overlap of these messages. Collective."""
        amplification = 1.0
        if self._config.mean_over == "senders":
            counts = np.array([messages.count_distinct(), messages.n_entries], np.float64)
            n_distinct, n_entries = self.members.sum_over_shards(counts).tolist()
            if n_distinct:
                amplification = self.members.size * (n_distinct / n_entries)
        return auto_outer_lr(amplification, self._config.density, self._config.residual_decay)
