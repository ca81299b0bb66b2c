"""Runs the rules of `[[sync]]` around the updates of a script's optimizer.

`reconcile` and `track(..., sync=...)` both use it.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import torch
from torch.optim import Optimizer

from hpctrain.compress.numba_fallback import warn_on_numba_fallback
from hpctrain.custom_loop import multi_optimizer
from hpctrain.custom_loop.collectives import allreduce_tensor
from hpctrain.custom_loop.grad_sync.gradient_norm import GradientNormTracker
from hpctrain.custom_loop.method_arguments import RankGroups
from hpctrain.errors import UsageError
from hpctrain.models.flat import FlatModel
from hpctrain.optimiser.base import NoOpOptimiser
from hpctrain.state import State
from hpctrain.sync import Average, Leader, RuleTable
from hpctrain.sync.parameter_payload import FlatParameterPacker, ShardedParameterCopy
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.replica_layout import ReplicaLayout, ScopeResolver
from hpctrain.sync.rule import RuleContext, TrainingStepInfo
from hpctrain.sync.sync_schedule import ElapsedStepsAndTime
from hpctrain.trainer.build_exchange_and_sync import build_sync_rules
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.network_hierarchy import HardwareHierarchy


def make_scope_resolver(comm: Communicator, groups: RankGroups) -> ScopeResolver:
    """Return a function that gives each rank's group for a scope, such as "node". Collective."""
    hierarchy = HardwareHierarchy.gather_from_all_ranks(comm, os.environ)
    return partial(hierarchy.group_id_per_rank, groups=groups)


class ReplicaSynchronizer:
    """Synchronizes the replicas of a script's model periodically, as in local SGD.

    Collective to create. The optimizer's state is never synchronized.

    Args:
        rules: The rules, innermost scope first.
        model: The script's model.
        optimizer: Its optimizer.
        flat: The parameters that this rank holds.
        comm: The ranks that hold these parameters.
        replicas: The replicas among them.
        scopes: Maps a scope to the group of each rank of `comm`.
        shards: Copies between `flat` and the model, if that may be sharded.
        shard_comm: The ranks over which the model is sharded.
    """

    def __init__(
        self,
        rules: Sequence[RuleTable],
        model: torch.nn.Module,
        optimizer: Optimizer,
        flat: FlatModel,
        comm: Communicator,
        replicas: ReplicaLayout,
        scopes: ScopeResolver,
        shards: ShardedParameterCopy | None = None,
        shard_comm: Communicator | None = None,
    ) -> None:
        self._optimizer, self._shard_comm = optimizer, shard_comm
        self.parameters = {p for p in model.parameters() if p.requires_grad}
        """The script's parameters that the rules synchronize."""
        group = optimizer.param_groups[0]
        lr = float(group.get("initial_lr", group["lr"]))  # initial_lr: before any warm-up
        context = partial(RuleContext, gradient_norm=self._gradient_norm, lr_base=lr)
        with warn_on_numba_fallback(comm):
            self.rules = build_sync_rules(
                rules, scopes, replicas, comm, flat, NoOpOptimiser(), context, shard_source=shards
            )
        self._norm: GradientNormTracker | None = None
        if any(rule.reads_gradient_norm for rule in rules):
            self._norm = GradientNormTracker(p for p in model.parameters() if p.requires_grad)
        self._payload = FlatParameterPacker(flat, {}, replicas.replica_comm, sharded=shards)
        one_group = (0,) * comm.size
        self._everyone = ReplicaGroup(comm, replicas.replica_of_rank, one_group, self._payload.size)
        periods = [r.every for r in rules if isinstance(r, Leader) and r.score == "train_loss"]
        self.election_period = min(periods, default=0)
        """The shortest period of a rule that elects a leader by the loss; 0 if there is none."""
        self.averages_every_step = list(rules) == [Average(every=1)]
        """True if the rules stand for synchronous training, so that no step may go unaveraged."""
        self.step = 0
        """Number of updates so far, including those before a resume."""
        self.elapsed_s = 0.0
        """Seconds that this rank has spent in the rules."""
        self._start_s = time.monotonic()

    def before_update(self, loss_sum: float, samples: int) -> None:
        """Count an update, and run the rules that act before it. Collective.

        Args:
            loss_sum: The sum of the losses of this rank's samples, for the election of leaders.
            samples: The number of these samples.

        Raises:
            UsageError: The optimizer trains parameters that the rules do not know.
        """
        updated = multi_optimizer.optimizer_params(self._optimizer)
        if any(p.grad is not None and p not in self.parameters for p in updated):
            raise UsageError(
                "the optimizer updates parameters that were frozen or not there yet when hpctrain "
                "got the model, and the replicas would never synchronize them. Create them before "
                "the call of hpctrain.reconcile or track, and freeze them after it"
            )
        self.step += 1
        began_s, lr = time.monotonic(), float(self._optimizer.param_groups[0]["lr"])
        elapsed = ElapsedStepsAndTime(self.step, 0.0, self.step, began_s - self._start_s)
        self._step_info = TrainingStepInfo(elapsed, lr, loss_sum, samples)
        with torch.no_grad():
            self.rules.before_optimizer_step(self._step_info)
        self.elapsed_s += time.monotonic() - began_s

    def after_update(self) -> None:
        """Run the rules that act after an update, if they are due. Collective."""
        began_s = time.monotonic()
        with torch.no_grad():
            self.rules.after_optimizer_step(self._step_info)
        self.elapsed_s += time.monotonic() - began_s
        if self._norm is not None:
            self._norm.reset()

    @torch.no_grad()
    def average_replicas(self) -> None:
        """Overwrite the model with the mean over all replicas. Collective."""
        self._everyone.mean(self._payload.pack().numpy())
        self._payload.unpack(end_of_round=False)

    @contextmanager
    def temporarily_averaged(self) -> Iterator[None]:
        """Replace the model by the mean over all replicas inside a `with` block. Collective."""
        local_N = self._payload.pack().clone()
        self.average_replicas()
        try:
            yield
        finally:
            self._payload.pack().copy_(local_N)
            self._payload.unpack(end_of_round=False)

    def state(self) -> State:
        """Return the rules' state, after completing rounds that are in flight. Collective."""
        self.rules.finish_pending()
        state = self.rules.state()
        state.counters["own_loop.step"] = self.step
        return state

    def load_state(self, state: State) -> None:
        """Restore the rules and the number of updates from a checkpoint. Collective."""
        self.step = int(state.counters.get("own_loop.step") or 0)
        self.rules.load_state(state)

    def close(self) -> None:
        """Remove the hooks. Local."""
        if self._norm is not None:
            self._norm.close()

    def _gradient_norm(self) -> float:
        """Return the norm of this replica's unclipped gradient. Collective over its shards."""
        assert self._norm is not None
        squares = torch.tensor(self._norm.squared_norm(), dtype=torch.float64, device="cpu")
        return math.sqrt(
            allreduce_tensor(self._shard_comm, squares) if self._shard_comm else squares
        )
