"""Qsparse-local-SGD: local SGD that exchanges only the top-k of each replica's parameter change.

    every `every` steps:  acc_i = m_i + (centre - x_i);  sent_i = the largest elements of acc_i,
                          rounded to the wire format;  m_i <- acc_i - sent_i
                          centre <- centre - mean of sent_i;  x_i <- centre

The error-feedback residual m_i holds the change that a replica has not sent yet, so the centre
minus the mean of all m_i is what plain averaging would give. With density = 1 in float32 this is
local SGD with periodic averaging. Each round costs one all-gather of density * P elements per rank
(4 bytes each in float16). The rule keeps three extra vectors. A single replica is left unchanged.

Buffers and momentum in the payload are averaged without compression.

Source: Basu et al. 2019, arXiv 1906.02367, algorithm 1 with Q the rounding to `value` and Comp_k
the top k. Difference: k is counted over the whole vector (over each rank's part of it in a replica
of several ranks), not layer by layer.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.sparse_codec import SparseEncoding, SparseMessageBuffer, SparseMessageHeader
from hpctrain.compress.topk_select import NO_ENTRIES, TopkSelector
from hpctrain.errors import NonFinite
from hpctrain.state import Placed, State
from hpctrain.sync.rule import PeriodicRule, RuleContext, TrainingStepInfo, check_param_dtype

if TYPE_CHECKING:
    from hpctrain.sync.config import Qsparse


class QsparseLocalSgdRule(PeriodicRule):
    """Local SGD that all-gathers only the top-k of each parameter change, with error feedback."""

    def __init__(self, config: Qsparse, context: RuleContext) -> None:
        super().__init__(config, context)
        params_P = context.payload.pack()[: context.payload.n_params]
        check_param_dtype(config, params_P)
        self._centre_P = params_P.clone()
        self._residual_P = torch.zeros_like(params_P)
        self._part = slice(*context.members.part.indices(context.payload.n_params)[:2])
        n = max(self._part.stop - self._part.start, 0)
        self._k = math.ceil(config.density * n)
        self._coding = SparseEncoding("block16", config.value)
        self._topk = TopkSelector(max(n, 1), kernel="auto" if self.members.size > 1 else "numpy")
        self._n_rounds = 0
        self._residual_gathered = True
        """True if every rank of the replica holds the full error-feedback residual."""

    def meet(self, at: TrainingStepInfo, vector_N: Tensor) -> None:
        """Synchronize the replicas by all-gathering the top-k of their parameter changes.

        The mean of these sparse changes is applied to the shared parameters (the centre), which
        every replica then adopts. Logs the norm of the error-feedback residual, sqrt(mean of
        |m_i|^2). Collective over the group.
        """
        members, n_params = self.members, len(self._centre_P)
        if members.size == 1:
            self.held(at, {})
            return
        square = np.zeros(1)
        if members.across is not None:
            square[0] = self._allgather_topk_updates(vector_N)
        members.sum_pieces(square)
        if not math.isfinite(square[0]):
            raise NonFinite("the parameters of a replica are inf or NaN")
        members.spread(self._centre_P.numpy())
        vector_N[:n_params] = self._centre_P
        if vector_N.numel() > n_params:
            members.mean(vector_N[n_params:].numpy())
        self._residual_gathered = members.inside.size == 1
        self._n_rounds += 1
        self.held(at, {"memory_norm": math.sqrt(square[0] / members.size)})

    def finish_pending(self) -> None:
        """All-gather the parts of the error-feedback residual. Collective over the replica."""
        if not self._residual_gathered:
            self.members.spread(self._residual_P.numpy())
            self._residual_gathered = True

    def state(self) -> State:
        """Return the last synchronized parameters and the error-feedback residual to checkpoint.

        Call it after `finish_pending`. Local.
        """
        tensors = {"centre": Placed(self._centre_P), "memory": Placed(self._residual_P)}
        return State(tensors, self._trigger.checkpoint_counters() | {"meetings": self._n_rounds})

    def load_state(self, state: State) -> None:
        """Restore the last synchronized parameters and the error-feedback residual. Local.

        If the replicas changed, each gets the mean of the old residuals, which preserves the mean.
        """
        self._centre_P.copy_(state.tensors["centre"].tensor)
        self._residual_P.copy_(state.tensors["memory"].tensor)
        self._trigger.load_checkpoint_counters(state.counters)
        self._n_rounds = int(state.counters["meetings"] or 0)

    def _allgather_topk_updates(self, vector_N: Tensor) -> float:
        """All-gather the replicas' top-k parameter changes and apply their mean.

        Only this rank's slice of the shared parameters (the centre) is updated.

        Collective over the corresponding ranks of all replicas.

        Returns:
            The squared norm of that part of the residual; inf if some replica's change is not
                finite.
        """
        members, part = self.members, self._part
        self._residual_P[part] += self._centre_P[part] - vector_N[part]
        centre_K, residual_K = self._centre_P[part].numpy(), self._residual_P[part].numpy()
        n, coding = len(residual_K), self._coding
        message = np.zeros(coding.message_nbytes(n, self._k), np.uint8)
        slot = SparseMessageBuffer(message, n, self._k, coding)
        picked = self._topk.select_topk(residual_K, self._k)
        entries = picked if picked.finite else NO_ENTRIES
        sent_K = slot.encode(self._n_rounds, 0, entries, SparseMessageHeader(picked.finite))
        residual_K[entries.indices_K] -= sent_K
        for row in members.gather_rows(message):
            header, indices, values = SparseMessageBuffer(row, n, self._k, coding).decode(
                self._n_rounds, 0
            )
            if not header.finite:
                return math.inf
            centre_K[indices] -= values / np.float32(members.size)
        return float(torch.linalg.vector_norm(self._residual_P[part], dtype=torch.float64)) ** 2
