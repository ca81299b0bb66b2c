"""Local SGD: replicas train on their own and are replaced by their average now and then.

    every `every` steps:  mean = sum of w_i x_i;  centre = outer(x_start, mean)
                          x_i <- x_i + pull * (centre - x_i)

    w_i = 1 / M (weights = "equal") or in proportion to 1 / |g_i| ("inverse_gradient_norm")

pull = 1 replaces. With a schedule for `every` this is post-local SGD; with [sync.outer] SlowMo or
DiLoCo; with inverse_gradient_norm and a pull below 1 GRAWA. Per meeting and rank: one all-reduce of
what travels; memory: none, with an outer optimiser two more vectors of the parameters' length. With
one replica an outer optimiser still acts, on what that replica does in a round.

`wire_dtype = "int4"` sends w_i (x_i - x_start) in 4 bits an entry to those that add it up, and the
sum back likewise; what rounding loses is lost. One more vector of the parameters' length.

`adapt = "diversity"` follows the gradient diversity between replicas, measured by their movement
delta_i since the last meeting:

    D = mean of |delta_i|^2 / |mean of delta_i|^2      (1 if all moved alike, M if at right angles)
    steps to the next meeting = every * (D_1 / D) * (lr_1 / lr), rounded, between 1 and 4 * every

where D_1 is that of the first meeting, lr the mean step size of the round and lr_1 the largest so
far.

Source: Stich 2018, arXiv 1805.09767 (local SGD); Lin et al. 2018, arXiv 1808.07217 (post-local);
Haddadpour, Mahdavi 2019, arXiv 1910.14425: the bound on (period x step size) falls with the
weighted gradient diversity, Assumption of bounded diversity; the proportional rule is ours, theirs
states an order. Dimlioglu, Choromanska 2024 (GRAWA; AISTATS): w_i from the gradient norm, smoothed
over meetings with factor 0.43; here of the step's own gradient, there of a fresh sub-batch.
"""

from __future__ import annotations

import math

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.int4 import FourBits
from hpctrain.compress.quantised_allreduce import allreduce
from hpctrain.errors import NonFinite
from hpctrain.models import vector_ops
from hpctrain.state import Counter, Placed, State
from hpctrain.sync.config import Average
from hpctrain.sync.rule import PeriodicRule, RuleContext, StepInfo, require_dtype
from hpctrain.transport.communicator import Communicator

_GRADIENT_NORM_DECAY = 0.9**8
_LONGEST = 4


class AverageRule(PeriodicRule):
    """Runs `Average`."""

    def __init__(self, config: Average, context: RuleContext) -> None:
        super().__init__(config, context, self._follow_schedule)
        self._config = config
        self._context = context
        self._factor = 1.0
        self._first: tuple[float, float] | None = None
        """Diversity of the first round, and the largest step size of a round."""
        self._round = torch.zeros(2, dtype=torch.float64, device="cpu")
        """Since the last meeting: sum of the step sizes, and steps."""
        self._norm = torch.zeros(1, dtype=torch.float64, device="cpu")
        """Of this replica's gradient, smoothed over meetings; 0 before the first."""
        params_P = context.payload.pack()[: context.payload.n_params]
        self._few_bits: FourBits | None = None
        if config.wire_dtype == "int4":
            require_dtype(config, params_P)
            self._few_bits = FourBits(len(params_P) if self.members.size > 1 else 0)
        kept = config.outer or config.adapt == "diversity" or self._few_bits
        self._start_P = params_P.clone() if kept else None
        self._slow_P = torch.zeros_like(params_P) if config.outer else None

    def observe(self, at: StepInfo) -> None:
        """Note the step size. Local."""
        self._round += torch.tensor([at.lr, 1.0], dtype=torch.float64, device="cpu")

    def meet(self, at: StepInfo, vector_N: Tensor) -> None:
        """As `Rule.meet`. Tells the consensus distance, sqrt(mean of |x_i - mean|^2)."""
        n_params, members = self._context.payload.n_params, self.members
        mean_N = self._mean(vector_N)
        own_P, mean_P = vector_N[:n_params], mean_N[:n_params]
        said = [float(vector_ops.distance(own_P, mean_P) ** 2)]
        if self._start_P is not None:
            lr = float(self._round[0] / self._round[1])
            said += [float(vector_ops.distance(own_P, self._start_P) ** 2), lr]
            self._round.zero_()
        said_MK = members.gather(said)
        squares = said_MK.mean(0).tolist()
        tally = {"consensus_distance": math.sqrt(squares[0])}
        if not math.isfinite(squares[0]):
            raise NonFinite("the parameters of a replica are inf or NaN")
        if self._start_P is not None:
            moved = float(vector_ops.distance(mean_P, self._start_P) ** 2)
            tally["replica_diversity"] = squares[1] / moved if moved else 1.0
            # One for all, who do the same with it: it may follow the samples of each replica.
            lr = float(said_MK[:, 2].max())
            self._follow_diversity(tally["replica_diversity"], lr)
            if self._config.outer is not None:
                assert self._slow_P is not None
                self._config.outer.step(self._start_P, mean_P, self._slow_P, lr)
            else:
                self._start_P.copy_(mean_P)
        if self._config.pull == 1.0:
            vector_N.copy_(mean_N)
        else:
            vector_N.lerp_(mean_N, self._config.pull)
        self.held(at, tally)

    def _mean(self, vector_N: Tensor) -> Tensor:
        """Collective over the members. (N,) the weighted mean of what travels."""
        # NumPy asks for huge pages: of 124 million entries its copy takes a quarter of the time.
        mean_N = torch.from_numpy(vector_N.numpy().copy())
        weight, code = self._weigh(), self._few_bits
        if code is None or self._start_P is None or self.members.size == 1:
            if weight != 1.0:
                mean_N *= weight
            self.members.mean(mean_N.numpy())
            return mean_N
        moved_P, others = mean_N.split([len(self._start_P), len(mean_N) - len(self._start_P)])
        moved_P -= self._start_P
        if weight != 1.0:
            mean_N *= weight

        def in_few_bits(comm: Communicator, part_K: np.ndarray) -> None:
            allreduce(comm, code, torch.from_numpy(part_K))

        self.members.mean(moved_P.numpy(), in_few_bits)
        moved_P += self._start_P
        if len(others):
            self.members.mean(others.numpy())
        return mean_N

    def state(self) -> State:
        """The round's start and the outer memory, equal on all members; counters. Local."""
        tensors = {}
        if self._start_P is not None:
            tensors["start"] = Placed(self._start_P)
            tensors["round"] = Placed(self._round, "per_rank", "reset")
        if self._config.weights == "inverse_gradient_norm":
            tensors["gradient_norm"] = Placed(self._norm)
        if self._slow_P is not None:
            tensors["slow"] = Placed(self._slow_P)
        counters: dict[str, Counter] = {
            **self._trigger.counters(),
            "factor": self._factor,
        }
        if self._first is not None:
            counters |= {"first_diversity": self._first[0], "first_lr": self._first[1]}
        return State(tensors, counters)

    def load_state(self, state: State) -> None:
        """Local."""
        for name, placed in self.state().tensors.items():
            if name in state.tensors or placed.resize != "reset":
                placed.tensor.copy_(state.tensors[name].tensor)
        counters = state.counters
        self._trigger.load_counters(counters)
        self._factor = float(counters.get("factor") or 1.0)
        if "first_lr" in counters:
            self._first = (
                float(counters["first_diversity"] or 1.0),
                float(counters["first_lr"] or 1.0),
            )

    def _follow_schedule(self, epoch: float) -> int:
        return max(1, round(self._config.period(epoch) * self._factor))

    def _follow_diversity(self, diversity: float, lr: float) -> None:
        """Learn the length of the next round from this one's diversity."""
        if self._config.adapt == "diversity" and lr:
            first_diversity, largest_lr = self._first or (diversity, lr)
            self._first = first_diversity, max(largest_lr, lr)
            wanted = first_diversity / diversity * self._first[1] / lr
            self._factor = min(max(wanted, 0.0), _LONGEST)

    def _weigh(self) -> float:
        """Collective. This replica's weight, times the number of replicas.

        One that has had no gradient (no samples) has none.
        """
        if self._config.weights == "equal":
            return 1.0
        norm = self._context.gradient_norm()
        if norm:
            share = 1.0 - _GRADIENT_NORM_DECAY if float(self._norm) else 1.0
            self._norm += share * (norm - self._norm)
        norms_M = self.members.gather(self._norm.tolist())[:, 0]
        inverse_M = np.divide(1.0, norms_M, out=np.zeros_like(norms_M), where=norms_M > 0.0)
        mean = float(inverse_M.mean())
        return float(inverse_M[self.members.rank]) / mean if mean else 1.0
