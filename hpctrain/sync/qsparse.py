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
per rank (4 bytes each in float16). The rule keeps three extra vectors. A single replica is left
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

from hpctrain.compress.sparse_codec import SparseEncoding, SparseMessageBuffer, SparseMessageHeader
from hpctrain.compress.topk_by_chunk import (
    add_change,
    add_change_and_select_by_chunk,
    count_chunked_topk,
    unselected_norm_sq,
)
from hpctrain.compress.topk_select import NO_ENTRIES, SparseEntries, TopkSelector
from hpctrain.compress.topk_senders import count_senders
from hpctrain.errors import NonFinite
from hpctrain.state import Placed, State
from hpctrain.sync.rule import PeriodicRule, RuleContext, TrainingStepInfo, check_param_dtype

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


class QsparseLocalSgdRule(PeriodicRule):
    """Local SGD that all-gathers only the top-k of each parameter change, with error feedback."""

    keeps_weights = True
    is_idle_alone = True

    def __init__(self, config: Qsparse, context: RuleContext) -> None:
        super().__init__(config, context)
        params_P = context.payload.pack()[: context.payload.n_params]
        check_param_dtype(config, params_P)
        self._center_P = params_P.clone()
        self._residual_P = torch.zeros_like(params_P)
        self._part = slice(*context.members.part.indices(context.payload.n_params)[:2])
        n = max(self._part.stop - self._part.start, 0)
        self._config = config
        self._k = count_chunked_topk(n, config.chunk or max(n, 1), config.density)
        self._coding = SparseEncoding("block16", config.value)
        self._topk = TopkSelector(max(n, 1), kernel="auto" if self.members.size > 1 else "numpy")
        self._n_rounds = 0
        self._residual_gathered = True
        """True if every rank of the replica holds the full error-feedback residual."""

    def run_sync_round(self, at: TrainingStepInfo, vector_N: Tensor) -> None:
        """Synchronize the replicas by all-gathering the top-k of their parameter changes.

        The mean of these sparse changes is applied to the shared parameters (the center), which
        every replica then adopts. Logs the norm of the error-feedback residual, sqrt(mean of
        |m_i|^2). Collective over the group.
        """
        members, n_params = self.members, len(self._center_P)
        if members.size == 1:
            self.record_sync_round(at, {})
            return
        square = np.zeros(1)
        messages: list[SparseEntries] = []
        if members.across is not None:
            messages, residual_sq = self._allgather_topk_updates(vector_N)
            square[0] = residual_sq if all(m.finite for m in messages) else math.inf
        members.sum_pieces(square)
        if not math.isfinite(square[0]):
            raise NonFinite("the parameters of a replica are inf or NaN")
        if self._config.clip_to_median:
            self._clip_to_median_norm(messages)
        outer_lr = self._apply_messages(messages)
        members.spread(self._center_P.numpy())
        vector_N[:n_params] = self._center_P
        if vector_N.numel() > n_params:
            members.mean(vector_N[n_params:].numpy())
        self._residual_gathered = members.inside.size == 1
        self._n_rounds += 1
        metrics = {"memory_norm": math.sqrt(square[0] / members.size)}
        self.record_sync_round(at, metrics if outer_lr == 1.0 else metrics | {"outer_lr": outer_lr})

    def restart_round_from(self, params_P: Tensor) -> None:
        """Take the (P,) parameters that an outer rule has set as the new center. Local."""
        self._center_P.copy_(params_P)

    def restart_parameters(self, vector_N: Tensor, where: slice) -> None:
        """Take `vector_N[where]` as the center, and zero its residual. Local."""
        self._center_P[where] = vector_N[: len(self._center_P)][where]
        self._residual_P[where] = 0.0

    def finish_pending(self) -> None:
        """All-gather the parts of the error-feedback residual. Collective over the replica."""
        if not self._residual_gathered:
            self.members.spread(self._residual_P.numpy())
            self._residual_gathered = True

    def state(self) -> State:
        """Return the last synchronized parameters and the error-feedback residual to checkpoint.

        Call it after `finish_pending`. Local.
        """
        tensors = {"centre": Placed(self._center_P), "memory": Placed(self._residual_P)}
        return State(tensors, self._trigger.checkpoint_counters() | {"meetings": self._n_rounds})

    def load_state(self, state: State) -> None:
        """Restore the last synchronized parameters and the error-feedback residual. Local.

        If the replicas changed, each gets the mean of the old residuals, which preserves the mean.
        """
        self._center_P.copy_(state.tensors["centre"].tensor)
        self._residual_P.copy_(state.tensors["memory"].tensor)
        self._trigger.load_checkpoint_counters(state.counters)
        self._n_rounds = int(state.counters["meetings"] or 0)

    def _allgather_topk_updates(self, vector_N: Tensor) -> tuple[list[SparseEntries], float]:
        """Add the parameter change to the residual, and all-gather the residual's top-k.

        Collective over the corresponding ranks of all replicas.

        Returns:
            Each replica's message, with indices into this rank's part of the vector, and the
            squared norm of that part of the residual.
        """
        config, part, coding = self._config, self._part, self._coding
        residual_K, center_K = self._residual_P[part].numpy(), self._center_P[part].numpy()
        change = residual_K, config.residual_decay, center_K, vector_N[part].numpy()
        if config.chunk is None:
            add_change(*change)
            picked = self._topk.select_topk(residual_K, self._k)
            unselected_sq = unselected_norm_sq(residual_K, picked)
        else:
            picked, unselected_sq = add_change_and_select_by_chunk(
                *change, config.chunk, config.density, self._topk.kernel
            )
        entries, n = picked if picked.finite else NO_ENTRIES, len(residual_K)
        encoded = np.zeros(coding.message_nbytes(n, self._k), np.uint8)
        slot = SparseMessageBuffer(encoded, n, self._k, coding)
        sent_K = slot.encode(self._n_rounds, 0, entries, SparseMessageHeader(picked.finite))
        unsent_K = entries.values_K - sent_K
        residual_K[entries.indices_K] = unsent_K
        messages = []
        for row in self.members.gather_rows(encoded):
            received = SparseMessageBuffer(row, n, self._k, coding)
            header, indices, values = received.decode(self._n_rounds, 0)
            messages.append(SparseEntries(indices, values, header.finite))
        return messages, unselected_sq + float(np.square(unsent_K, dtype=np.float64).sum())

    def _clip_to_median_norm(self, messages: list[SparseEntries]) -> None:
        """Scale the messages in place to at most their median norm. Collective over the replica.

        With an even number of messages the lower median is used, so that one of two replicas
        cannot raise it. Empty messages do not count.
        """
        squares_M = np.zeros(self.members.size)
        for replica, message in enumerate(messages):
            squares_M[replica] = np.square(message.values_K, dtype=np.float64).sum()
        self._sum_over_replica(squares_M)
        median = statistics.median_low(squares_M[squares_M > 0.0]) if squares_M.any() else 0.0
        for message, square in zip(messages, squares_M, strict=False):  # a surplus rank has none
            if square > median:
                message.values_K[:] *= np.float32(math.sqrt(median / square))

    def _apply_messages(self, messages: list[SparseEntries]) -> float:
        """Subtract the mean of the messages, times the outer learning rate, from the center.

        Only this rank's part of the center changes. Collective over the replica.

        Returns:
            The outer learning rate of this round.
        """
        config, center_K = self._config, self._center_P[self._part].numpy()
        senders, amplification = None, 1.0
        if config.mean_over == "senders":
            indices = [message.indices_K for message in messages]
            senders, n_distinct = count_senders(indices, len(center_K), self._topk.kernel)
            counts = np.array([n_distinct, sum(map(len, indices))], np.float64)
            self._sum_over_replica(counts)
            if counts[1]:
                amplification = self.members.size * float(counts[0] / counts[1])
        lr = config.outer_lr or auto_outer_lr(amplification, config.density, config.residual_decay)
        for replica, message in enumerate(messages):
            count = np.float32(self.members.size) if senders is None else senders[replica]
            np.subtract.at(center_K, message.indices_K, message.values_K / count * np.float32(lr))
        return lr

    def _sum_over_replica(self, numbers: np.ndarray) -> None:
        """All-reduce in place what each rank counted in its part. Collective over the replica."""
        if self.members.inside.size > 1:
            self.members.inside.allreduce(numbers)
