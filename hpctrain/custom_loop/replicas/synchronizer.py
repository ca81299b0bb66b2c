"""Runs the rules of `[[sync]]` around the updates of a script's optimizer.

`reconcile` and `track(..., sync=...)` both use it.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial

import torch
from torch.optim import Optimizer

from hpctrain.builders.sync import build_sync_rules
from hpctrain.compress.numba_fallback import warn_on_numba_fallback
from hpctrain.config.topology_warnings import sync_scaling_warnings
from hpctrain.custom_loop.core import multi_optimizer
from hpctrain.custom_loop.core.collectives import allreduce_tensor
from hpctrain.custom_loop.core.method_arguments import NORM_WITH_SCALER
from hpctrain.custom_loop.replicas.average import ModelAverager, find_unequal
from hpctrain.custom_loop.replicas.gradient_norm import GradientNormTracker
from hpctrain.custom_loop.replicas.learning_rates import ReplicaLearningRates
from hpctrain.errors import UsageError, warn_user
from hpctrain.optimizer.base import NoOpOptimizer
from hpctrain.params.checksum import checksum_each_tensor
from hpctrain.params.dtensor import is_dtensor, local_shard
from hpctrain.params.flat import FlatModel
from hpctrain.params.fsdp_shards import FsdpShards
from hpctrain.state import State, strip_wrapper_prefixes
from hpctrain.sync import Average, RuleTable
from hpctrain.sync.replica_layout import ReplicaLayout
from hpctrain.sync.rule import RuleContext, TrainingStepInfo
from hpctrain.sync.sync_schedule import ElapsedStepsAndTime
from hpctrain.sync.weight_watcher import WeightWatcher
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.network_hierarchy import RankGroupResolver
from hpctrain.transport.tensor_collectives import CollectivesPool


class ReplicaSynchronizer:
    """Synchronizes the replicas of a script's model periodically, as in local SGD.

    Collective to create. The optimizer's state is never synchronized. `sync/rule.py` says how the
    rules' state follows the model.

    Args:
        rules: The rules, innermost scope first.
        model: The script's model.
        optimizer: Its optimizer.
        flat: The parameters that this rank holds.
        comm: The ranks that hold these parameters.
        replicas: The replicas among them.
        scopes: Maps a scope to the group of each rank of `comm`.
        shard_comm: The ranks over which the model is sharded.
        pool: Provides NCCL for `comm` and `shard_comm`; by default a new one for `comm`.
        has_scaler: True if a `GradScaler` scales the script's gradients.
    """

    def __init__(
        self,
        rules: Sequence[RuleTable],
        model: torch.nn.Module,
        optimizer: Optimizer,
        flat: FlatModel,
        comm: Communicator,
        replicas: ReplicaLayout,
        scopes: RankGroupResolver,
        shard_comm: Communicator | None = None,
        *,
        pool: CollectivesPool | None = None,
        has_scaler: bool = False,
    ) -> None:
        self._optimizer = optimizer
        self._shard_comm = shard_comm
        self._known = {id(p): p for p in model.parameters() if p.requires_grad}
        """The trainable parameters by `id`. A tensor's own hash is too slow for every step."""
        self._model = model
        self._flat = flat
        self._comm = comm
        self._has_scaler = has_scaler
        by_name = {strip_wrapper_prefixes(name): p for name, p in model.named_parameters()}
        self._positions: dict[torch.Tensor, int] = {by_name[n]: i for i, n in enumerate(flat.names)}
        self._position_by_id = {id(p): position for p, position in self._positions.items()}
        self._rates = ReplicaLearningRates(optimizer, self._position_by_id)
        context = partial(
            RuleContext,
            gradient_norm=self._gradient_norm,
            lr_base=self._rates.base,
            optimizer_groups=lambda: optimizer.param_groups,
        )
        self.collectives = pool = pool or CollectivesPool(comm, flat.device)
        with warn_on_numba_fallback(comm):
            self.rules = build_sync_rules(
                rules,
                scopes,
                replicas,
                comm,
                pool,
                flat,
                NoOpOptimizer(),
                context,
                make_probe=None,
                shard_comm=shard_comm,
            )
        self.rules.after_outermost_round = self._rates.compare
        self.rules.borrow_parameters = flat.borrow_parameters
        for member in multi_optimizer.unwrap_optimizers(optimizer):
            self.rules.guard.add_optimizer(member)
        self._warn_of_settings(rules, replicas)
        self._norm: GradientNormTracker | None = None
        if not has_scaler and any(rule.may_have_need("reads_gradient_norm") for rule in rules):
            self._norm = GradientNormTracker(p for p in model.parameters() if p.requires_grad)
        self._watch_weights_if_needed(rules)
        self._initial_weights: list[torch.Tensor] | None = None
        """Host copies of the weights before the first step; empty if the script has set none."""
        own_buffers = bool(rules) and rules[-1].buffers == "own"
        self._averager = ModelAverager(
            model, self._positions, comm, replicas, pool, shard_comm, own_buffers=own_buffers
        )
        # A script's rules have no schedule by epochs, so the period at epoch 0 always holds.
        periods = [rule.period(0.0) for rule in rules if rule.reads_loss]
        self.election_period = min(periods, default=0)
        """The shortest period of a rule that reads the loss, like `Leader`; 0 if there is none."""
        self.averages_every_step = list(rules) == [Average(every=1)]
        """True if the rules stand for synchronous training, so that no step may go unaveraged."""
        self.step = 0
        """Number of updates so far, including those before a resume."""
        self.elapsed_s = 0.0
        """Seconds that this rank has spent in the rules."""
        self._start_s = time.monotonic()

    def _warn_of_settings(self, rules: Sequence[RuleTable], replicas: ReplicaLayout) -> None:
        by_rule = self.rules.sync_group_indices
        topology = self._comm.topology
        warnings = list(sync_scaling_warnings(rules, topology, replicas.replica_of_rank, by_rule))
        warnings += filter(None, (rule.caution("iid") for rule in rules))
        if self._is_first_rank:
            for warning in warnings:
                warn_user(f"warning: {warning}")

    def _watch_weights_if_needed(self, rules: Sequence[RuleTable]) -> None:
        flat = self._flat
        needs_rebuild = any(rule.may_have_need("needs_rebuild") for rule in rules)
        if self._positions and (self.rules.keeps_weights or needs_rebuild):
            vector_P = None if isinstance(flat, FsdpShards) or flat.has_bfloat16 else flat.params_P
            self.rules.watcher = WeightWatcher(list(self._positions), len(rules), vector_P)
            self._initial_checksums = self._checksum_weights()

    def check_parameters_known(self, optimizer: Optimizer) -> None:
        """Raise `UsageError` if an optimizer trains parameters that no rule knows. Local."""
        updated = multi_optimizer.optimizer_params(optimizer)
        unknown = {p for p in updated if id(p) not in self._known and p.grad is not None}
        is_given = optimizer in multi_optimizer.unwrap_optimizers(self._optimizer)
        if unknown and (is_given or not unknown.isdisjoint(self._model.parameters())):
            raise UsageError(
                "the optimizer updates parameters that were frozen or not there yet when hpctrain "
                "got the model, and the replicas would never synchronize them. Create them before "
                "the call of hpctrain.reconcile or track, and freeze them after it. If they are "
                "master weights, give the model's parameters to an optimizer that keeps the copies "
                "in its state"
            )

    def ignore_perturbation(self, optimizer: Optimizer) -> None:
        """Attribute all weight changes since `before_step` to the optimizer. Local.

        Sharpness-aware minimization (SAM) perturbs the weights before it calls its closure.
        """
        if self.rules.watcher:
            self.rules.watcher.ignore_changes(self._positions_of(optimizer))

    def before_step(self, optimizer: Optimizer) -> None:
        """Look for weights that the script has set, just before any optimizer moves them. Local."""
        if self.rules.watcher and (positions := self._positions_of(optimizer)):
            self._save_initial_weights(self.rules.watcher)
            self.rules.watcher.check(positions)

    def after_step(self, optimizer: Optimizer) -> None:
        """Note how far any optimizer has moved the weights, before `after_update`. Local."""
        # The script may step an optimizer that it has not passed to hpctrain.
        self.rules.guard.add_optimizer(optimizer)
        if self.rules.watcher and (positions := self._positions_of(optimizer)):
            self.rules.watcher.record_step(positions)

    def before_update(self, loss_sum: float, samples: int) -> None:
        """Count an update, and run the rules that act before it. Collective.

        Args:
            loss_sum: The sum of the losses of this rank's samples, for the election of leaders.
            samples: The number of these samples.
        """
        if self.rules.watcher and self.step == 0:
            self._start_from_initial_weights(self.rules.watcher)
        if not self.rules.keeps_weights:
            self.rules.watcher = None
        self.step += 1
        lr, lr_by_parameter = self._rates.read()
        elapsed = ElapsedStepsAndTime(self.step, 0.0, self.step, time.monotonic() - self._start_s)
        self._step_info = TrainingStepInfo(elapsed, lr, loss_sum, samples, lr_by_parameter)
        self._run_rules(self.rules.before_optimizer_step)

    def after_update(self) -> None:
        """Run the rules that act after an update, if they are due. Collective."""
        self._run_rules(self.rules.after_optimizer_step)
        if self._norm is not None:
            self._norm.reset()

    def average_replicas(self) -> None:
        """Overwrite the model's whole state with the mean over all replicas. Collective."""
        watcher = self.rules.watcher
        with (
            watcher.synchronizing() if watcher else nullcontext(),
            self.rules.guard.moving_copies(),
        ):
            self._averager.average()

    def broadcast_late_changes(self) -> None:
        """Broadcast the changes that rank 0 has made since the final average. Collective.

        A mean would spoil the best weights if only rank 0 has loaded them. A model that some ranks
        have converted for export stays as it is.
        """
        if self._averager.has_same_parameters():
            with self.rules.guard.moving_copies():
                self._averager.average(take_first=True)

    @contextmanager
    def temporarily_averaged(self) -> Iterator[None]:
        """Replace the model by the mean over all replicas inside a `with` block. Collective."""
        with ExitStack() as undo:
            self._averager.average(undo)
            yield

    def finish_restore(self) -> None:
        """Restore the replica, if an exception has cut `temporarily_averaged` short. Collective."""
        self._averager.backup.finish_restore()

    def state(self) -> State:
        """Return the rules' state, after completing rounds that are in flight. Collective."""
        self.finish_restore()
        self.rules.finish_pending()
        state = self.rules.state()
        state.counters["own_loop.step"] = self.step
        watched = self.rules.watcher.state() if self.rules.watcher else State()
        own = State.nested({"own_loop.lr": self._rates.state(), "own_loop.weights": watched})
        return State(state.tensors | own.tensors, state.counters | own.counters)

    def load_state(self, state: State) -> None:
        """Restore the rules and the number of updates from a checkpoint. Collective."""
        self.step = int(state.counters.get("own_loop.step") or 0)
        self._rates.load_state(state.below("own_loop.lr"))
        if self.rules.watcher:
            self.rules.watcher.load_state(state.below("own_loop.weights"))
            if self.step == 0:
                self._initial_checksums = self._checksum_weights()
        with torch.no_grad(), self._flat.borrow_parameters():
            if not state.tensors and any(map(is_dtensor, self._positions)):
                state = self._restart_sharded_rules(state)
            self.rules.load_state(state)

    def close(self) -> None:
        """Remove the hooks. Local."""
        if self._norm is not None:
            self._norm.close()

    def _positions_of(self, optimizer: Optimizer) -> tuple[int, ...]:
        """Return the indices of the synchronized parameters that an optimizer updates."""
        updated = multi_optimizer.optimizer_params(optimizer)
        found = map(self._position_by_id.get, map(id, updated))
        return tuple([position for position in found if position is not None])

    @torch.no_grad()
    def _run_rules(self, run: Callable[[TrainingStepInfo], None]) -> None:
        """Run one phase of the rules on the parameters' present `.data`. Collective."""
        began_s = time.monotonic()
        run(self._step_info)
        self.elapsed_s += time.monotonic() - began_s

    @property
    def _is_first_rank(self) -> bool:
        has_first_shard = self._shard_comm is None or self._shard_comm.rank == 0
        return self._comm.rank == 0 and has_first_shard

    def _checksum_weights(self) -> list[str]:
        return checksum_each_tensor(map(local_shard, self._positions))

    def _save_initial_weights(self, watcher: WeightWatcher) -> None:
        """Before the run's first step, copy the weights if the script has set any. Local.

        The ranks cannot communicate yet, since a `GradScaler` may skip this step on some.
        """
        if self.step == 0 and self._initial_weights is None:
            watcher.check()
            # This once, all elements are compared: a script may have initialized only a few.
            pairs = zip(self._initial_checksums, self._checksum_weights(), strict=True)
            watcher.mark_set([i for i, (before, now) in enumerate(pairs) if before != now])
            parameters = list(self._positions) if watcher.any_set() else []
            self._initial_weights = [local_shard(p).to("cpu", copy=True) for p in parameters]

    @torch.no_grad()
    def _start_from_initial_weights(self, watcher: WeightWatcher) -> None:
        """Build the rules again if all ranks have set the same initial weights. Collective."""
        self._save_initial_weights(watcher)
        initial = self._initial_weights or []
        self._initial_weights = None
        all_have_set = all(self._comm.allgather_json(bool(initial)))
        agreed = all_have_set and not find_unequal(self._comm, initial)
        agreed_by_shard = self._shard_comm.allgather_json(agreed) if self._shard_comm else [agreed]
        # The block below is collective over the shards, so all of them enter it, or none.
        if not any(agreed_by_shard):
            return
        # Averaging makes the buffers equal on all ranks while the rules are rebuilt.
        with self.temporarily_averaged(), self._flat.borrow_parameters():
            if agreed:
                for parameter, value in zip(self._positions, initial, strict=True):
                    local_shard(parameter).data.copy_(value)
                self.rules.rebuild()
                watcher.clear_flags()

    def _restart_sharded_rules(self, saved: State) -> State:
        """Replace the tensors that a sharded model loses at another world size. Collective."""
        self.rules.rebuild()
        if self.rules.keeps_weights and self._is_first_rank:
            warn_user(
                "the sharded model resumes on another number of ranks, so the rules start again "
                "from its averaged weights, without their residuals and outer momentum"
            )
        return State(self.rules.state().tensors, saved.counters)

    def _gradient_norm(self) -> float:
        """Return the norm of this replica's unclipped gradient. Collective over its shards."""
        # Rules that declare `reads_gradient_norm` were refused at setup; this catches the rest.
        if self._has_scaler:
            raise UsageError(f"a rule {NORM_WITH_SCALER}")
        if self._norm is None:
            raise UsageError(
                "a rule calls context.gradient_norm(), but its configuration class has "
                "reads_gradient_norm = False. Set that to True"
            )
        squares = torch.tensor(self._norm.squared_norm(), dtype=torch.float64, device="cpu")
        return math.sqrt(
            allreduce_tensor(self._shard_comm, squares) if self._shard_comm else squares
        )
