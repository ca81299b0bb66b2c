"""4-bit rounds with an orthogonalized outer step: [sync.outer] kind = "orthogonal".

    delta = mean over the replicas of Q(x_i - x_start)
    u <- momentum * u + (1 - momentum) * delta
    m = momentum * u + (1 - momentum) * delta
    O = orthogonal(m) * |m| / |orthogonal(m)|        for each hidden matrix
    d = lr * O / max(cos(m, O), 0.1) + drift * m     for these, with rule = "scheduled"
    d = lr * O                                       for these, with rule = "fixed"
    d = lr * m                                       for the other parameters
    x <- x_start + Q(d)                              on all replicas

Orthogonalizing shrinks the few directions in which fine-tuning makes steady progress. The division
and the drift restore them. `outer_schedule.py` gives that rule's lr, drift and period.

Q rounds to 4 bits, without error feedback, and `orthogonal` is Muon's. No work is repeated: after
the reduce-scatter, each rank has the sum of an equal slice, and keeps the momentum of that slice.
Each matrix is orthogonalized by one rank (`matrix_owners.py`) before the all-gather. Besides
x_start, the state is u and, for the drift, the previous delta. Each exists once for all replicas
together, and is zero after a resume on other replicas or from a compact checkpoint.

Source: IsoLoCo, arXiv 2607.03011, orthogonalizes the mean change and then applies the momentum.
Here the order is that of Muon; both ended at the same loss in a simulation of 32 replicas.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from hpctrain.optimizer.muon import apply_muon_update
from hpctrain.params import vector_ops
from hpctrain.state import Placed, State, shard_bounds
from hpctrain.sync import outer_schedule
from hpctrain.sync.average import LocalSgdRule
from hpctrain.sync.matrix_owners import MatrixOwners
from hpctrain.sync.outer_optimizer import Orthogonal
from hpctrain.sync.rule import RuleContext, TrainingStepInfo

if TYPE_CHECKING:
    from hpctrain.sync.config import Average

_MIN_ALIGNMENT = 0.1
"""The lower limit of cos(m, O), by which the update is divided."""


class OrthogonalOuterRule(LocalSgdRule):
    """Local SGD whose outer update is orthogonalized. Construction is collective."""

    _sums_within_nodes = False

    def __init__(self, config: Average, context: RuleContext) -> None:
        super().__init__(config, context)
        members = self.members
        first = self.params.where.start
        bounds = [shard_bounds(self.params.size, r, members.size) for r in range(members.size)]
        self._slices = [slice(first + start, first + stop) for start, stop in bounds]
        self._where = self._slices[members.rank]
        """The range of the payload whose sum this rank receives."""
        length = self._where.stop - self._where.start
        self._momentum_L = torch.zeros(length, dtype=torch.float32, device=self._payload.device)
        self._next_period = outer_schedule.SHORTEST_PERIOD
        self._previous_steps = 0.0
        self._lr_peak = 0.0
        """The largest learning rate of any replica up to the last round."""
        self._own_lr_peak = np.zeros(1)
        self._apply_settings(config)

    def _apply_settings(self, config: Average) -> None:
        """Set up the matrix owners and state. Collective over the group.

        Both depend on whether the rule is "scheduled" or "fixed".
        """
        self._config = config.for_replicas(self.members.size)
        scheduled = self._config.is_scheduled
        matrices = self._payload.hidden_matrices(scheduled=scheduled)
        self._owners = MatrixOwners(matrices, self._slices, self.members, balanced=scheduled)
        self._previous_L = torch.zeros_like(self._momentum_L) if scheduled else None
        """This rank's slice of the previous round's mean change; None under the rule "fixed"."""

    @property
    def settings(self) -> Average:
        """The section with the rule and the automatic settings that are in effect."""
        return self._config

    def observe(self, at: TrainingStepInfo) -> None:
        """Note this step's learning rates. Local."""
        super().observe(at)
        self._own_lr_peak[0] = max(self._own_lr_peak[0], _largest_lr(at))

    def _adaptive_sync_period(self, epoch: float) -> int:
        if self._config.has_scheduled_period:
            return self._next_period
        return super()._adaptive_sync_period(epoch)

    def run_sharded_round(self, at: TrainingStepInfo) -> None:
        """Sum the replicas' changes, and apply the outer step to all. Collective over the group."""
        assert self._start_K is not None
        local_K = self.params.read()
        int4 = self._int4 if self.params.size else None
        self._payload.undo_rounding(self.params.where, local_K, self._start_K)
        change_K = vector_ops.empty_vector(len(local_K), local_K.dtype, local_K.device)
        torch.sub(local_K, self._start_K, out=change_K)
        local_norm = vector_ops.norm(change_K)
        if int4:
            int4.reduce_scatter(change_K)
        mean_L = change_K[self.params.locate(self._where)].div_(self.members.size)
        metrics = self._measure_and_step(at, mean_L, local_norm)
        self._lr_sums.zero_()
        if int4:
            int4.all_gather(change_K)
        self.params.write(self._start_K.add_(change_K))
        self._average_extras(weight=1.0)
        self.record_sync_round(at, metrics)

    def _measure_and_step(
        self, at: TrainingStepInfo, mean_L: Tensor, local_norm: Tensor
    ) -> dict[str, float]:
        """Overwrite this rank's slice of the mean change with the outer update. Collective.

        `local_norm` is the norm of this rank's own change. Returns the round's metrics.
        """
        outer = self._config.outer
        previous_L = self._previous_L
        assert isinstance(outer, Orthogonal)
        products = [local_norm**2, vector_ops.norm(mean_L) ** 2]
        if previous_L is not None:
            products += [vector_ops.norm(previous_L) ** 2, vector_ops.dot(mean_L, previous_L)]
        products_MS, lr = self._gather_squares(torch.stack(products))
        # Each replica reports the squared norm of its whole change, so these are averaged. It holds
        # only a slice of the mean change, so those squared norms are summed.
        local_sq = float(products_MS[:, 0].mean())
        mean_sq = float(products_MS[:, 1].sum())
        # The variance of the changes, which quantization can make slightly negative.
        consensus_sq = abs(local_sq - mean_sq)
        metrics = self._make_metrics(lr, consensus_sq, local_sq, mean_sq)
        outer_lr = outer.lr or outer_schedule.outer_lr(metrics["replica_diversity"])
        transform: Callable[[Tensor], None] = orthogonalize
        if previous_L is not None:
            previous_sq, inner = products_MS[:, 2:].sum(0).tolist()
            norms = math.sqrt(mean_sq * previous_sq)
            cosine = inner / norms if norms else 0.0
            drift = self._advance_schedule(at, cosine)
            previous_L.copy_(mean_L)
            # The matrices reach their owners already multiplied by the outer learning rate.
            transform = partial(orthogonalize_with_drift, drift=drift / outer_lr)
            metrics |= {"period": self._previous_steps, "outer_lr": outer_lr, "drift": drift}
        rates = self._take_rates_by_parameter()
        for where, rate in self._payload.split_by_value(rates, lr):
            own = self._locate(where)
            if rate:  # parameters whose learning rate was 0 keep the mean change
                momentum = self._momentum_L[own].lerp_(mean_L[own], 1.0 - outer.momentum)
                mean_L[own].lerp_(momentum, outer.momentum).mul_(outer_lr)
        # Only matrices whose learning rate was not 0 are orthogonalized.
        self._owners.transform(
            mean_L, transform, lambda position: bool(rates[position] if rates else lr)
        )
        return metrics

    def _advance_schedule(self, at: TrainingStepInfo, cosine: float) -> float:
        """Choose the next period, and return this round's drift. Collective over the group.

        `cosine` is the cosine between the mean parameter changes of this and the previous round.
        """
        beta = outer_schedule.largest_momentum(self._context.optimizer_groups())
        if self._config.momentum == "reset":
            beta = 0.0  # no inner momentum outlasts a round
        # A scheduler can lag on one replica, and ranks with different periods would hang.
        steps = float(self._lr_sums[1])
        numbers = np.array([at.step, steps, _largest_lr(at), self._own_lr_peak[0], beta])
        self.members.max(numbers)
        step, steps, lr, lr_peak, beta = numbers.tolist()
        self._lr_peak = max(self._lr_peak, lr_peak)
        self._next_period = outer_schedule.next_period(step, lr, self._lr_peak)
        previous_steps = self._previous_steps
        self._previous_steps = steps
        return outer_schedule.drift(cosine, beta, steps, previous_steps) if previous_steps else 0.0

    def _locate(self, where: slice) -> slice:
        """Return the range of this rank's slice that a range of the payload covers."""
        first = self._where.start
        return slice(max(where.start - first, 0), max(where.stop - first, 0))

    def restart_parameters(self, vector_N: Tensor, where: slice) -> None:
        """Take `vector_N[where]` as the round's start, and zero its outer momentum. Local."""
        super().restart_parameters(vector_N, where)
        first = self.params.where.start
        own = self._locate(slice(first + where.start, first + where.stop))
        self._momentum_L[own] = 0.0
        if self._previous_L is not None:
            self._previous_L[own] = 0.0

    def state(self) -> State:
        """Return the state of local SGD, the schedule, and this rank's slices of vectors. Local."""
        state = super().state()
        state.tensors["momentum"] = Placed(self._momentum_L, "per_rank", "reset")
        if self._previous_L is not None:
            own_lr_peak = torch.from_numpy(self._own_lr_peak)
            state.tensors["previous"] = Placed(self._previous_L, "per_rank", "reset")
            state.tensors["own_lr_peak"] = Placed(own_lr_peak, "per_rank", "reset")
            state.counters["next_period"] = self._next_period
            state.counters["previous_steps"] = self._previous_steps
            state.counters["lr_peak"] = self._lr_peak
        return state

    def load_state(self, state: State) -> None:
        """Restore the state from a checkpoint. Collective.

        A run that was saved with rule = "fixed" keeps it, unless the configuration sets `rule`.
        """
        counters = state.counters
        # Only the rule "scheduled" saves its next period.
        was_fixed = bool(counters) and "next_period" not in counters
        if was_fixed and self._config.is_scheduled and self._config.rule is None:
            self._apply_settings(self._config.model_copy(update={"rule": "fixed"}))
        super().load_state(state)
        self._next_period = int(counters.get("next_period") or outer_schedule.SHORTEST_PERIOD)
        self._previous_steps = float(counters.get("previous_steps") or 0.0)
        self._lr_peak = float(counters.get("lr_peak") or 0.0)


def _largest_lr(at: TrainingStepInfo) -> float:
    """Return the learning rate of the parameters whose rate has fallen least from its peak."""
    return max(at.lr_by_parameter or [at.lr])


def orthogonalize_with_drift(matrix: Tensor, drift: float) -> None:
    """Overwrite a matrix m with O / max(cos(m, O), 0.1) + drift * m, without a host sync."""
    orthogonalized_update = matrix.clone()
    orthogonalize(orthogonalized_update)
    squared_norm = vector_ops.norm(matrix.view(-1)) ** 2
    inner = vector_ops.dot(matrix.view(-1), orthogonalized_update.view(-1))
    alignment = inner / squared_norm.clamp_min(torch.finfo(squared_norm.dtype).tiny)
    matrix.mul_(drift).add_(orthogonalized_update.div_(alignment.clamp_min(_MIN_ALIGNMENT)))


def orthogonalize(matrix: Tensor) -> None:
    """Make the singular values of an (m, n) matrix about equal in place, and keep its norm."""
    tiny = torch.finfo(matrix.dtype).tiny
    norm = vector_ops.norm(matrix.view(-1)).clamp_min(tiny)
    result = torch.zeros_like(matrix)
    # With beta = 0 and alpha = 1, the result is just the orthogonalized matrix.
    apply_muon_update(result, matrix.div_(norm), beta=0.0, alpha=1.0)
    torch.mul(result, norm / vector_ops.norm(result.view(-1)).clamp_min(tiny), out=matrix)
