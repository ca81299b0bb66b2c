"""Local SGD: replicas train independently and their parameters are averaged periodically.

    every `every` steps:  mean = sum of w_i x_i;  center = outer(x_start, mean)
                          x_i <- x_i + pull * (center - x_i)

    w_i = 1 / M (weights = "equal") or in proportion to 1 / |g_i| ("inverse_gradient_norm")

With pull = 1 the average replaces the parameters. A schedule for `every` gives post-local SGD,
[sync.outer] gives SlowMo or DiLoCo, and inverse_gradient_norm with a pull below 1 gives GRAWA. Each
round costs one all-reduce of the payload. An outer optimizer keeps two more copies of the
parameters per replica, and also acts on a single replica's change over the round.

`wire_dtype = "int4"` quantizes w_i (x_i - x_start) to 4 bits per element for the reduce-scatter,
and the sum again for the all-gather. There is no error feedback. It keeps one more copy of the
parameters per replica.

`adapt = "diversity"` adapts the period to the gradient diversity between replicas, measured on
their parameter changes delta_i since the last round:

    D = mean of |delta_i|^2 / |mean of delta_i|^2      (1 if all are equal, M if orthogonal)
    steps to the next round = every * (D_1 / D) * (lr_1 / lr), rounded, between 1 and 4 * every

where D_1 is the diversity of the first round, lr the round's mean learning rate and lr_1 the
largest such mean so far.

Source: Stich 2018, arXiv 1805.09767 (local SGD); Lin et al. 2018, arXiv 1808.07217 (post-local);
Haddadpour, Mahdavi 2019, arXiv 1910.14425: the bound on (period x learning rate) falls with the
weighted gradient diversity (assumption of bounded diversity); they state an order of magnitude, and
the proportional rule is ours. Dimlioglu, Choromanska 2024 (GRAWA; AISTATS): w_i from the gradient
norm, smoothed over rounds with factor 0.43; we use the current step's gradient, they use a fresh
sub-batch.
"""

from __future__ import annotations

import math

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.int4.allreduce import QuantizedAllreduce
from hpctrain.compress.int4.fused import choose_int4_codec
from hpctrain.errors import NonFinite
from hpctrain.params import vector_ops
from hpctrain.state import Placed, State
from hpctrain.sync.config import Average
from hpctrain.sync.outer_optimizer import Nesterov, SlowMo
from hpctrain.sync.payload_shard import PayloadShard
from hpctrain.sync.rule import RuleContext, ShardedRule, TrainingStepInfo, check_param_dtype
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.multi_leader.slice_routers import GpuRouter, HostRouter

_GRADIENT_NORM_DECAY = 0.9**8  # GRAWA's smoothing factor, 0.43
_MAX_PERIOD_FACTOR = 4

# These checkpoint keys must not change, so that earlier checkpoints still load.
_OUTER_MOMENTUM_KEY = "slow"
_LR_SUMS_KEY = "round"
_LR_SUMS_BY_PARAMETER_KEY = "round_by_parameter"


class LocalSgdRule(ShardedRule):
    """Local SGD: model replicas train independently and average their parameters every few steps.

    An outer optimizer (SlowMo, DiLoCo) can treat the averaged parameter change as a gradient.
    """

    _sums_within_nodes = True
    """True if the replicas of a node are summed exactly, before anything is quantized."""
    kernel_failure = ""
    """Why the 4 bits are encoded without the fused kernels, if these have failed."""

    def __init__(self, config: Average, context: RuleContext) -> None:
        super().__init__(config, context, self._adaptive_sync_period)
        self._config = config
        self._context = context
        self._period_factor = 1.0
        self._reference: tuple[float, float] | None = None
        """Reference values for adapting the period: the first round's gradient diversity, and the
        largest mean learning rate of any round.
        """
        self._lr_sums = torch.zeros(2, dtype=torch.float64, device="cpu")
        """Sum of the learning rates and number of steps since the last synchronization round."""
        self._lr_sums_T: Tensor | None = None
        """Per-parameter sums of the learning rates; kept only for a script's outer optimizer."""
        self._grad_norm = torch.zeros(1, dtype=torch.float64, device="cpu")
        """Moving average over rounds of this replica's gradient norm; 0 before the first round."""
        is_int4 = config.wire_dtype == "int4"
        if is_int4:
            check_param_dtype(config, self._payload.dtype)
        self._int4 = self._connect_int4() if is_int4 else None
        self.keeps_weights = bool(config.outer or config.adapt == "diversity" or is_int4)
        self._start_K = self.params.read().clone() if self.keeps_weights else None
        has_momentum = isinstance(config.outer, SlowMo | Nesterov)
        self._outer_momentum_K = self.params.new_zeros() if has_momentum else None

    def _connect_int4(self) -> QuantizedAllreduce | None:
        """Return the 4-bit collectives, or None if this rank sends nothing. Collective."""
        members = self.members
        device = self._payload.device
        comm = members.between_nodes if self._sums_within_nodes else members.across
        in_one_node = self._sums_within_nodes and members.all_ranks.topology.n_nodes == 1
        if members.size == 1 or in_one_node:
            return None
        codec = choose_int4_codec(members.all_ranks, device, self._payload.n_params, min_blocks=1)
        self.kernel_failure = codec.failure
        if comm is None or comm.size == 1:
            return None
        hops = members.plan_hops(from_nodes=self._sums_within_nodes)
        if device.type == "cpu":
            return QuantizedAllreduce(HostRouter(comm, hops), codec)
        router = GpuRouter(hops, comm.rank, comm.size, members.connect(comm).exchange_rows, device)
        int4 = QuantizedAllreduce(router, codec)
        # NCCL allocates a peer's buffers at their first use. Trigger that now, before torch's
        # caching allocator can take all GPU memory.
        int4.allreduce(torch.zeros(comm.size, dtype=torch.float32, device=device))
        return int4

    def observe(self, at: TrainingStepInfo) -> None:
        """Add this step's learning rate to a running sum. Local.

        The outer optimizer and the adaptive period use the mean learning rate between two parameter
        averages.
        """
        if self._config.outer is not None and at.lr_by_parameter is not None:
            rates_T = torch.tensor(at.lr_by_parameter, dtype=torch.float64, device="cpu")
            # If earlier steps of this round had no per-parameter learning rates, start from the sum
            # of the shared learning rate.
            earlier = self._lr_sums[0] if self._lr_sums_T is None else self._lr_sums_T
            self._lr_sums_T = earlier + rates_T
        self._lr_sums += torch.tensor([at.lr, 1.0], dtype=torch.float64, device="cpu")

    def run_sharded_round(self, at: TrainingStepInfo) -> None:
        """Average the replicas' parameters in place, then apply the outer optimizer, if any.

        Logs the consensus distance, sqrt(mean of |x_i - mean|^2). Collective over the group.
        """
        weight = self._replica_averaging_weight()
        is_quantized = self._config.wire_dtype == "int4" and self.members.size > 1
        shard = self.params if is_quantized else self.shard
        local_K = shard.read()
        if self._start_K is not None and self._config.pull == 1.0:
            self._payload.undo_rounding(self.params.where, local_K, self._start_K)
        mean_K = self._weighted_mean(local_K, weight, self._start_K if is_quantized else None)
        metrics, lr = self._measure_round(local_K[: self.params.size], mean_K[: self.params.size])
        if self._config.outer is not None:
            self._outer_step(mean_K[: self.params.size], lr)
        elif self._start_K is not None:
            self._start_K.copy_(mean_K[: self.params.size])
        self._lr_sums.zero_()
        self._pull(shard, local_K, mean_K)
        if is_quantized:
            self._average_extras(weight)
        self.record_sync_round(at, metrics)

    def _average_extras(self, weight: float) -> None:
        """Average the buffers and the optimizer state without quantizing them. Collective."""
        extras_K = self._extras.read()
        self._pull(self._extras, extras_K, self._weighted_mean(extras_K, weight))

    def _pull(self, shard: PayloadShard, local_K: Tensor, mean_K: Tensor) -> None:
        """Move the model towards the average. Collective over the replica."""
        pull = self._config.pull
        shard.write(mean_K if pull == 1.0 else local_K.lerp_(mean_K, pull))

    def _measure_round(self, local_K: Tensor, mean_K: Tensor) -> tuple[dict[str, float], float]:
        """Return the round's metrics and mean learning rate, and adapt the period. Collective."""
        vectors = [local_K, mean_K] if self._start_K is None else [local_K, mean_K, self._start_K]
        squares_MS, lr = self._gather_squares(vector_ops.squared_distances(vectors))
        # Column 0 is |x_i - mean|^2. If the round's starting parameters are kept, |x_i - start|^2
        # and |mean - start|^2 follow.
        return self._make_metrics(lr, *squares_MS.mean(0).tolist()), lr

    def _gather_squares(self, squares_S: Tensor) -> tuple[np.ndarray, float]:
        """Sum `squares_S` over each replica's shards, and all-gather the sums. Collective.

        Returns one row per replica, and the largest of the replicas' mean learning rates.
        """
        own = self.members.sum_over_shards(squares_S.cpu().numpy())
        lr_sum, n_steps = self._lr_sums
        stats_MS = self.members.gather([float(lr_sum / n_steps), *own])
        # The replicas' learning rates may differ, because they depend on the sample count. Use the
        # maximum, so that all replicas take the same outer step.
        lr_M = stats_MS[:, 0]
        squares_MS = stats_MS[:, 1:]
        return squares_MS, float(lr_M.max())

    def _make_metrics(self, lr: float, consensus_sq: float, *changes_sq: float) -> dict[str, float]:
        """Return a round's metrics from its mean squared distances, and adapt the period. Local.

        Raises:
            NonFinite: The parameters of a replica are inf or NaN.
        """
        if not math.isfinite(consensus_sq):
            raise NonFinite("the parameters of a replica are inf or NaN")
        metrics = {"consensus_distance": math.sqrt(consensus_sq)}
        if changes_sq:
            local_sq, mean_sq = changes_sq
            metrics["replica_diversity"] = local_sq / mean_sq if mean_sq else 1.0
            if local_sq:
                self._adapt_period_to_diversity(metrics["replica_diversity"], lr)
        return metrics

    def _take_rates_by_parameter(self) -> list[float] | None:
        """Return each parameter's mean learning rate in this round, in a script. Collective."""
        if self._lr_sums_T is None:
            return None
        n_steps = self._lr_sums[1]
        rates_T = (self._lr_sums_T / n_steps).numpy()
        self.members.max(rates_T)
        self._lr_sums_T = None
        return list(rates_T.tolist())

    def _outer_step(self, mean_K: Tensor, lr: float) -> None:
        """Apply the outer optimizer to the (K,) shard of the average, in place. Collective.

        `lr` is the round's mean learning rate, unless each parameter has its own.
        """
        assert isinstance(self._config.outer, SlowMo | Nesterov)
        assert self._start_K is not None
        assert self._outer_momentum_K is not None
        rates = self._take_rates_by_parameter()
        # The relative error of averaging parameters that are equal on all replicas.
        rounding = math.sqrt(self.members.size) * torch.finfo(mean_K.dtype).eps
        for where, rate in self._payload.split_by_value(rates, lr):
            own = self.params.locate(where)
            start = self._start_K[own]
            mean = mean_K[own]
            if rate:
                for x, average, u in vector_ops.iter_blocks(
                    start, mean, self._outer_momentum_K[own]
                ):
                    self._config.outer.step(x, average, u, rate)
            elif vector_ops.distance(mean, start) > rounding * vector_ops.norm(start):
                # These parameters had a learning rate of 0 but moved before a resume, so keep their
                # average.
                start.copy_(mean)
            else:
                # These parameters had a learning rate of 0, so restore them exactly, without the
                # rounding error of the average.
                mean.copy_(start)

    def _weighted_mean(
        self, local_K: Tensor, weight: float, start_K: Tensor | None = None
    ) -> Tensor:
        """Return the replicas' weighted average of a (K,) shard. Collective over the group.

        With `start_K`, the change since then is sent in 4 bits.
        """
        mean_K = vector_ops.empty_vector(len(local_K), local_K.dtype, local_K.device)
        if start_K is None:
            self.members.mean_shard(torch.mul(local_K, weight, out=mean_K))
            return mean_K
        torch.sub(local_K, start_K, out=mean_K)
        if weight != 1.0:
            mean_K *= weight
        self.members.mean_shard(mean_K, self._allreduce_int4)
        return mean_K.add_(start_K)

    def _allreduce_int4(self, _between_nodes: Communicator, part_K: Tensor) -> None:
        assert self._int4 is not None
        self._int4.allreduce(part_K)

    def restart_round_from(self, params_P: Tensor) -> None:
        """Start the next round from the parameter shard that an outer rule has set. Local."""
        assert self._start_K is not None
        self._start_K.copy_(params_P)

    def restart_parameters(self, vector_N: Tensor, where: slice) -> None:
        """Take `vector_N[where]` as the round's start, and zero its outer momentum. Local."""
        assert self._start_K is not None
        self._start_K[where] = vector_N[: len(self._start_K)][where]
        if self._outer_momentum_K is not None:
            self._outer_momentum_K[where] = 0.0

    def state(self) -> State:
        """Return the local SGD state to save in a checkpoint. Local.

        It holds the parameters after the last averaging, the outer optimizer's momentum, and the
        counters that decide when to average next.
        """
        tensors = {}
        if self._start_K is not None:
            tensors["start"] = self.params.for_checkpoint(self._start_K, is_common=True)
            tensors[_LR_SUMS_KEY] = Placed(self._lr_sums, "per_rank", "reset")
        if self._lr_sums_T is not None:
            tensors[_LR_SUMS_BY_PARAMETER_KEY] = Placed(self._lr_sums_T, "per_rank", "reset")
        if self._config.weights == "inverse_gradient_norm":
            tensors["gradient_norm"] = Placed(self._grad_norm)
        if self._outer_momentum_K is not None:
            tensors[_OUTER_MOMENTUM_KEY] = self.params.for_checkpoint(
                self._outer_momentum_K, is_common=True
            )
        counters = self._trigger.checkpoint_counters() | {"factor": self._period_factor}
        if self._reference is not None:
            counters |= {"first_diversity": self._reference[0], "first_lr": self._reference[1]}
        return State(tensors, counters)

    def load_state(self, state: State) -> None:
        """Restore the local SGD state, including the averaging period, from a checkpoint. Local."""
        # `state()` returns the live tensors. Those marked "reset" may be missing after a resize.
        for name, placed in self.state().tensors.items():
            if placed.pieces:
                placed.tensor.copy_(self.params.from_checkpoint(state.tensors[name]))
            elif name in state.tensors or placed.resize != "reset":
                placed.tensor.copy_(state.tensors[name].tensor)
        sums = state.tensors.get(_LR_SUMS_BY_PARAMETER_KEY)
        self._lr_sums_T = None if sums is None else sums.tensor.clone()
        counters = state.counters
        self._trigger.load_checkpoint_counters(counters)
        self._period_factor = float(counters.get("factor") or 1.0)
        if "first_lr" in counters:
            diversity = counters["first_diversity"]
            lr = counters["first_lr"]
            self._reference = float(diversity or 1.0), float(lr or 1.0)

    def _adaptive_sync_period(self, epoch: float) -> int:
        """Return the current interval between two parameter averages, at least 1.

        It is the configured period times a factor that adapts to the gradient diversity between
        replicas.
        """
        return max(1, round(self._config.period(epoch) * self._period_factor))

    def _adapt_period_to_diversity(self, diversity: float, lr: float) -> None:
        """Adapt how often the replicas average their parameters, if adapt = "diversity".

        The interval gets shorter as the replicas' updates become more diverse, and longer as the
        learning rate decays.
        """
        if self._config.adapt == "diversity" and lr:
            first_diversity, largest_lr = self._reference or (diversity, lr)
            largest_lr = max(largest_lr, lr)
            self._reference = first_diversity, largest_lr
            factor = first_diversity / diversity * largest_lr / lr
            self._period_factor = min(max(factor, 0.0), _MAX_PERIOD_FACTOR)

    def _replica_averaging_weight(self) -> float:
        """Return this replica's weight in the average, times the number of replicas.

        A replica that has had no gradient yet (no samples) gets weight 0. Collective over the
        group.
        """
        if self._config.weights == "equal":
            return 1.0
        norm = self._context.gradient_norm()
        if norm:
            # The first norm starts the moving average.
            share = 1.0 - _GRADIENT_NORM_DECAY if float(self._grad_norm) else 1.0
            self._grad_norm += share * (norm - self._grad_norm)
        norms_M = self.members.gather(self._grad_norm.tolist())[:, 0]
        inverse_M = np.divide(1.0, norms_M, out=np.zeros_like(norms_M), where=norms_M > 0.0)
        mean = float(inverse_M.mean())
        return float(inverse_M[self.members.rank]) / mean if mean else 1.0
