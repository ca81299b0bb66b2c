"""4-bit rounds with an orthogonalized outer step: [sync.outer] kind = "orthogonal".

    delta = mean over the replicas of Q(x_i - x_start)
    u <- momentum * u + (1 - momentum) * delta
    d = lr * (momentum * u + (1 - momentum) * delta)
    d <- orthogonal(d) * |d| / |orthogonal(d)|       for each hidden matrix
    x <- x_start + Q(d)                              on all replicas

Q rounds to 4 bits, without error feedback, and `orthogonal` is Muon's. No work is repeated: after
the reduce-scatter, each rank has the sum of an equal slice, and keeps the momentum of that slice.
Each matrix is orthogonalized by one rank (`matrix_owners.py`) before the all-gather. Besides
x_start, the state is one vector for all replicas together. A resume on other replicas, or from a
compact checkpoint, begins with zero momentum.

Source: IsoLoCo, arXiv 2607.03011, orthogonalizes the mean change and then applies the momentum.
Here the order is that of Muon; both ended at the same loss in a simulation of 32 replicas.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch import Tensor

from hpctrain.compress import quantised_allreduce as quantized
from hpctrain.models import vector_ops
from hpctrain.optimiser.muon import apply_muon_update
from hpctrain.state import Placed, State, shard_bounds
from hpctrain.sync.average import LocalSgdRule
from hpctrain.sync.matrix_owners import MatrixOwners
from hpctrain.sync.outer_optimiser import Orthogonal
from hpctrain.sync.rule import RuleContext, TrainingStepInfo

if TYPE_CHECKING:
    from hpctrain.sync.config import Average


class OrthogonalOuterRule(LocalSgdRule):
    """Local SGD whose outer update is orthogonalized. Construction is collective."""

    def __init__(self, config: Average, context: RuleContext) -> None:
        super().__init__(config, context)
        members, first = self.members, self.params.where.start
        self._hops = members.plan_hops()
        bounds = [shard_bounds(self.params.size, r, members.size) for r in range(members.size)]
        slices = [slice(first + start, first + stop) for start, stop in bounds]
        self._where = slices[members.rank]
        """The range of the payload whose sum this rank receives."""
        self._owners = MatrixOwners(self._payload.hidden_matrices(), slices, members)
        length = self._where.stop - self._where.start
        self._momentum_L = torch.zeros(length, dtype=torch.float32, device=self._payload.device)

    def run_sharded_round(self, at: TrainingStepInfo) -> None:
        """Sum the replicas' changes, and apply the outer step to all. Collective over the group."""
        assert self._start_K is not None
        assert self._codec is not None
        across, local_K = self.members.across, self.params.read()
        communicates = self.members.size > 1 and self.params.size > 0
        self._payload.undo_rounding(self.params.where, local_K, self._start_K)
        change_K = vector_ops.empty_vector(len(local_K), local_K.dtype, local_K.device)
        torch.sub(local_K, self._start_K, out=change_K)
        local_norm = vector_ops.norm(change_K)
        slices = quantized.split_into_rank_slices(change_K, self.members.size)
        if across and communicates:
            for handle in quantized.reduce_scatter(across, self._codec, slices, self._hops):
                handle.wait()
        mean_L = slices[self.members.rank].div_(self.members.size)
        squares_M2, lr = self._gather_squares(
            torch.stack([local_norm, vector_ops.norm(mean_L)]) ** 2
        )
        local_sq, mean_sq = float(squares_M2[:, 0].mean()), float(squares_M2[:, 1].sum())
        metrics = self._make_metrics(lr, abs(local_sq - mean_sq), local_sq, mean_sq)
        self._turn_into_update(mean_L, lr)
        self._lr_sums.zero_()
        if across and communicates:
            quantized.all_gather(across, self._codec, slices, self._hops)
        self.params.write(self._start_K.add_(change_K))
        self._average_extras(1.0)
        self.record_sync_round(at, metrics)

    def _turn_into_update(self, mean_L: Tensor, lr: float) -> None:
        """Overwrite this rank's slice of the mean change with the outer update. Collective.

        Parameters whose learning rate was 0 keep the mean change.
        """
        outer = self._config.outer
        assert isinstance(outer, Orthogonal)
        assert outer.lr is not None
        rates = self._take_rates_by_parameter()
        for where, rate in self._payload.split_by_value(rates, lr):
            own = self._locate(where)
            if rate:
                momentum = self._momentum_L[own].lerp_(mean_L[own], 1.0 - outer.momentum)
                mean_L[own].lerp_(momentum, outer.momentum).mul_(outer.lr)
        self._owners.transform(
            mean_L, orthogonalize, lambda position: bool(rates[position] if rates else lr)
        )

    def _locate(self, where: slice) -> slice:
        """Return the range of this rank's slice that a range of the payload covers."""
        first = self._where.start
        return slice(max(where.start - first, 0), max(where.stop - first, 0))

    def restart_parameters(self, vector_N: Tensor, where: slice) -> None:
        """Take `vector_N[where]` as the round's start, and zero its outer momentum. Local."""
        super().restart_parameters(vector_N, where)
        first = self.params.where.start
        self._momentum_L[self._locate(slice(first + where.start, first + where.stop))] = 0.0

    def state(self) -> State:
        """Return the state of local SGD, and this rank's slice of the momentum. Local."""
        state = super().state()
        state.tensors["momentum"] = Placed(self._momentum_L, "per_rank", "reset")
        return state


def orthogonalize(matrix: Tensor) -> None:
    """Make the singular values of an (m, n) matrix about equal in place, and keep its norm."""
    tiny = torch.finfo(matrix.dtype).tiny
    norm = vector_ops.norm(matrix.view(-1)).clamp_min(tiny)
    result = torch.zeros_like(matrix)
    apply_muon_update(result, matrix.div_(norm), beta=0.0, alpha=1.0)
    torch.mul(result, norm / vector_ops.norm(result.view(-1)).clamp_min(tiny), out=matrix)
