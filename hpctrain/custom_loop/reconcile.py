"""`hpctrain.reconcile`: local SGD and related methods in a custom training loop.

Replicas train independently and synchronize periodically by the rules of `[[sync]]`. Nothing
crosses the network between two synchronization rounds. With a model sharded by `fully_shard`, a
node is one replica, and every rank synchronizes with the ranks of other nodes that hold the same
shard.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim import optimizer as torch_optimizer

from hpctrain.compress.numba_fallback import warn_on_numba_fallback
from hpctrain.custom_loop import multi_optimizer
from hpctrain.custom_loop.base_loop_handle import LoopHandle, finish_previous_training
from hpctrain.custom_loop.collectives import allreduce_tensor, broadcast_optimizer_state
from hpctrain.custom_loop.dist_info import warn_about_idle_cores
from hpctrain.custom_loop.grad_sync import optimizer_step_checks
from hpctrain.custom_loop.grad_sync.backward_hooks import SyncPoint
from hpctrain.custom_loop.grad_sync.fsdp import LocalShardModule, build_fsdp_communicators
from hpctrain.custom_loop.grad_sync.gradient_norm import GradientNormTracker
from hpctrain.custom_loop.model_registration import CheckpointedModel
from hpctrain.custom_loop.reject_ddp_wrapper import forbid_ddp_wrapping
from hpctrain.custom_loop.rng import seed_per_rank
from hpctrain.custom_loop.watchdog import SYNC_ROUND_PHASE
from hpctrain.errors import UsageError
from hpctrain.models import dtensor
from hpctrain.models.flat import FlatModel
from hpctrain.optimiser.base import NoOpOptimiser
from hpctrain.state import State
from hpctrain.sync import Leader, SyncConfig
from hpctrain.sync.parameter_payload import FlatParameterPacker
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.replica_layout import ReplicaLayout
from hpctrain.sync.rule import RuleContext, TrainingStepInfo
from hpctrain.sync.rule_order import check_rule_order
from hpctrain.sync.sync_schedule import ElapsedStepsAndTime
from hpctrain.trainer.build_exchange_and_sync import build_sync_rules
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.network_hierarchy import HardwareHierarchy
from hpctrain.units import parse_duration_arg


def reconcile(
    model: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer],
    *rules: SyncConfig,
    comm: Communicator | None = None,
    abort_s: str | float | None = None,
) -> LocalSgdHandle:
    """Train replicas independently and synchronize them periodically, as in local SGD. Collective.

    The call broadcasts rank 0's parameters and buffers. The rules run inside `optimizer.step()`, so
    every rank must make the same number of steps. `join` leaves the average of all replicas in the
    model.

    Args:
        model: Any module whose trainable parameters share one dtype and device.
        optimizer: Any torch optimizer over those parameters; its state stays local to each rank.
            With a list, the loop must step each optimizer once, in order, and the replicas
            synchronize after the last.
        *rules: Synchronization methods from `hpctrain.sync`, such as `Average(every=8)` or
            `Leader(every=8)`, innermost scope first.
        comm: The communicator. Default: all ranks that the launcher started.
        abort_s: Abort all ranks with exit code 71 after this long without a step, such as 1800 or
            "30m". By default there is no limit as long as a rank's process is alive.

    Returns:
        The handle for evaluating the average model, collectives, checkpointing and `join`.

    Raises:
        UsageError: A rule uses an option that only `hpctrain train` supports, or the optimizer does
            not belong to the model.
    """
    limit_s = parse_duration_arg("reconcile(abort_s=...)", abort_s)
    comm, optimizer = finish_previous_training(comm), multi_optimizer.as_single_optimizer(optimizer)
    if not hasattr(optimizer, "param_groups"):
        raise UsageError(
            "replicas synchronize in optimizer.step(): hpctrain.reconcile(model, optimizer, "
            "Average(every=8)). Replace manual parameter updates by an optimizer, such as "
            "torch.optim.SGD(model.parameters(), lr=lr)"
        )
    dtensor.reshard_fsdp2_parameters(model)
    optimizer_step_checks.check_model_and_optimizer(model, optimizer)
    for rule in rules:
        _check_sync_options_supported(rule)
    try:
        check_rule_order(rules)
    except ValueError as error:
        raise UsageError(f"reconcile: {error}") from None
    handle = LocalSgdHandle(model, optimizer, rules, comm)
    handle.watchdog.update_timeouts(abort_s=limit_s)
    warn_about_idle_cores(comm)
    return handle


_MAX_FOREIGN_STEPS = 100
"""Consecutive steps of other optimizers after which the registered one counts as replaced."""


class LocalSgdHandle(LoopHandle, CheckpointedModel):
    """Periodically synchronizes independently trained model replicas, as in local SGD.

    `hpctrain.reconcile` returns it. The synchronization methods ("rules") run in hooks of
    `optimizer.step()`. A replica is one rank, or one node if the model is sharded within nodes. The
    handle is also the `CheckpointedModel` of this rank's replica, so checkpoints include the rules'
    state.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        rules: Sequence[SyncConfig],
        comm: Communicator,
    ) -> None:
        layout = build_fsdp_communicators(model, comm)
        self._shard_comm, peers = layout.shard_comm, layout.replica_comm
        self._shards = shards = LocalShardModule(model)
        self._synced_params = {p for p in model.parameters() if p.requires_grad}
        self._flat = FlatModel(self._shards.module)
        for parameter in self._flat.parameters:
            parameter.grad = None
        self._flat.broadcast(peers)
        self._shards.copy_params_to_fsdp()
        if not self._shards.sharded_params:
            broadcast_optimizer_state(comm, optimizer)
        replicas = ReplicaLayout.from_replica_indices(peers, range(peers.size))
        group = optimizer.param_groups[0]
        lr = float(group.get("initial_lr", group["lr"]))  # initial_lr: before any warm-up
        with warn_on_numba_fallback(comm):
            self._rules = build_sync_rules(
                rules,
                HardwareHierarchy.gather_from_all_ranks(peers, os.environ).group_ranks,
                replicas,
                peers,
                self._flat,
                NoOpOptimiser(),  # the script's optimizer state is never synchronized
                partial(RuleContext, gradient_norm=self._gradient_norm, lr_base=lr),
                shard_source=self._shards,
            )
        self._norm: GradientNormTracker | None = None
        if any(rule.reads_gradient_norm for rule in rules):
            self._norm = GradientNormTracker(p for p in model.parameters() if p.requires_grad)
        self.algorithm = ", ".join(self._rules.sync_rule_names)
        self._payload = FlatParameterPacker(self._flat, {}, replicas.replica_comm, sharded=shards)
        replica_of_rank, one_group = replicas.replica_of_rank, (0,) * peers.size
        self._all_replicas = ReplicaGroup(peers, replica_of_rank, one_group, self._payload.size)
        self._elects_by_loss = any(isinstance(r, Leader) and r.score == "train_loss" for r in rules)
        of_rank = tuple(comm.allgather_json(peers.rank))
        self.replicas = ReplicaLayout(of_rank, self._shard_comm, comm.rank)
        self._restore_rng = seed_per_rank(comm)
        self._step, self._start_s = 0, time.monotonic()
        self._loss: tuple[float, float] | None = None
        self._optimizers = multi_optimizer.unwrap_optimizers(optimizer)
        self._mid_update = False
        """True between the first optimizer's step and the last one's."""
        self._hooks = [
            self._optimizers[0].register_step_pre_hook(self._before_optimizer_step),
            self._optimizers[-1].register_step_post_hook(self._sync_replicas_if_due),
            torch_optimizer.register_optimizer_step_pre_hook(self._clear_grads_if_empty_batch),
            torch_optimizer.register_optimizer_step_post_hook(self._detect_replaced_optimizer),
            *multi_optimizer.match_optim_state_strides(optimizer),
        ]
        self._foreign_steps = 0
        """Steps of other optimizers over this model since the registered optimizer's last step."""
        CheckpointedModel.__init__(self, model, optimizer)
        LoopHandle.__init__(self, comm, self)
        self.watchdog.has_replicas = True
        self.may_recover = self._rules.recovers_non_finite_params
        self._ddp_guard = forbid_ddp_wrapping(model, self._optimizers[-1])

    def step_metrics(self) -> dict[str, Any]:
        """Return statistics of the periodic parameter synchronization, for logging. Local."""
        return {"sync": self._rules.collect_metrics()}

    def checkpoint_states(self, name: str) -> dict[str, State]:
        """Return the state of the model and of its periodic synchronization, for a checkpoint.

        Parameter synchronizations that are still in flight are completed first. Collective.
        """
        self._rules.finish_pending()
        rules = self._rules.state()
        rules.counters["own_loop.step"] = self._step
        if self._shards.sharded_params:
            rules = dtensor.prefix_keys_with_shard_id(rules, self._shard_comm.rank)
        parts = super().checkpoint_states(name)
        parts[f"model.{name}"].counters |= self._flat.layout
        return parts | {f"sync.{name}": rules}

    def load_checkpoint_states(self, name: str, parts: dict[str, State]) -> None:
        """Restore the model, its synchronization state and the step count from a checkpoint.

        Collective.
        """
        self._flat.take_layout(parts[f"model.{name}"].counters)
        super().load_checkpoint_states(name, parts)
        rules = parts[f"sync.{name}"]
        if self._shards.sharded_params:
            rules = dtensor.select_shard_state(rules, self._shard_comm.rank)
        self._step = int(rules.counters.get("own_loop.step") or 0)
        self._rules.load_state(rules)

    def backward(self, loss: Tensor | None, samples: int) -> None:
        """Call `loss.backward()` on this replica, without averaging gradients over replicas.

        The loss is also reported with `observe` if the synchronization method needs it. The
        signature matches `GradSyncHandle.backward`, so one loop works with both handles. The
        gradient stays local to the replica.

        Args:
            loss: The mean loss over this rank's samples, or None if it has none.
            samples: The number of these samples. With 0 the replica skips its update.
        """
        self._record_batch_size(samples)
        if loss is not None:
            loss.backward()
        if self._elects_by_loss or not samples:
            self.observe(0.0 if loss is None else loss, samples)

    def observe(self, loss: Tensor | float, samples: int = 1) -> None:
        """Report this step's training loss, so that replicas can be ranked by their loss.

        The `Leader` synchronization method uses it to elect the leading replica. Call it before
        `optimizer.step()`. Collective over the ranks of a node if the model is sharded within
        nodes, otherwise local.

        Args:
            loss: The mean loss over this rank's samples.
            samples: The number of these samples.
        """
        mean = float(loss.detach() if isinstance(loss, Tensor) else loss)
        sums = torch.tensor([mean * samples, samples], dtype=torch.float64, device="cpu")
        self._loss = tuple(allreduce_tensor(self._shard_comm, sums).tolist())

    @contextmanager
    def average(self) -> Iterator[None]:
        """Temporarily replace the model by the average of all replicas. Collective.

        Use `with sync.average():` around validation or an export. The replica's own values are
        restored at the end of the block.
        """
        self.watchdog.mark_progress(self._step, "sync.average()")
        local_N = self._payload.pack().clone()
        self._average_replicas()
        try:
            yield
        finally:
            self._payload.pack().copy_(local_N)
            self._payload.unpack(end_of_round=False)

    def _sync_ranks_at(self, point: SyncPoint) -> None:
        self.watchdog.mark_progress(self._step, point.description)

    def _remove_model_hooks(self, *, collective: bool) -> None:
        """Remove the hooks; with `collective`, leave the average of all replicas in the model."""
        super()._remove_model_hooks(collective=collective)
        for hook in self._hooks:
            hook.remove()
        if self._norm is not None:
            self._norm.close()
        self._ddp_guard.close()
        if collective:
            self._rules.finish_pending()
            self._average_replicas()
        self._restore_rng(collective)

    def _average_replicas(self) -> None:
        """Overwrite the model with the mean over all replicas. Collective."""
        self._all_replicas.mean(self._payload.pack().numpy())
        self._payload.unpack(end_of_round=False)

    def _before_optimizer_step(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        """Before the optimizer step, check for misuse and notify the replica synchronization.

        This runs the `before_update` phase of the synchronization methods. With several optimizers
        it precedes the first one's step.
        """
        if optimizer_step_checks.called_from_grad_scaler():
            raise UsageError(
                "a GradScaler skips different steps on each rank, so the others would hang in a "
                "synchronization round; train in bfloat16, which needs no scaler"
            )
        self._check_optimizer_order(self._mid_update)
        self._mid_update = len(self._optimizers) > 1
        updated = multi_optimizer.optimizer_params(self.optimizer)
        if any(p.grad is not None and p not in self._synced_params for p in updated):
            raise UsageError(
                "the optimizer updates parameters that were frozen or not there yet when "
                "hpctrain.reconcile was called, and the replicas would never synchronize them. "
                "Create them before that call, and freeze them after it"
            )
        if self._elects_by_loss and self._loss is None:
            raise UsageError(
                "a leader is elected by the training loss, which only the loop knows: call "
                "sync.observe(loss) before every optimizer.step()"
            )
        if self._has_empty_batch:
            self._loss = 0.0, 0.0
        self._step += 1
        self.watchdog.mark_progress(self._step, SYNC_ROUND_PHASE)
        loss_sum, samples = self._loss or (0.0, 1.0)
        seconds = time.monotonic() - self._start_s
        lr = float(self.optimizer.param_groups[0]["lr"])
        elapsed = ElapsedStepsAndTime(self._step, 0.0, self._step, seconds)
        self._step_info = TrainingStepInfo(elapsed, lr, loss_sum, int(samples))
        with torch.no_grad():
            self._rules.before_optimizer_step(self._step_info)

    def _sync_replicas_if_due(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        """After the optimizer step, synchronize the replicas' parameters if that is due.

        This runs the `after_update` phase of the synchronization methods. With several optimizers
        it follows the last one's step.
        """
        self._check_optimizer_order(len(self._optimizers) > 1 and not self._mid_update)
        self._mid_update = False
        with torch.no_grad():
            self._rules.after_optimizer_step(self._step_info)
        self.watchdog.mark_progress(self._step, "the loop")
        if self._norm is not None:
            self._norm.reset()
        self._loss = None
        self._foreign_steps = 0

    @property
    def _has_empty_batch(self) -> bool:
        """True if this replica has no samples in this step and so must not update. Local."""
        no_samples = not self.has_samples or (self._loss is not None and self._loss[1] == 0)
        return no_samples and not self._shards.sharded_params

    def _clear_grads_if_empty_batch(self, optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
        """Clear the gradients before any optimizer's step if this replica has no samples.

        Torch's optimizers skip parameters without a gradient, so the step changes nothing.
        """
        updated = multi_optimizer.optimizer_params(optimizer)
        if not self._has_empty_batch or not self._synced_params.intersection(updated):
            return None
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)

        def drop_gradients() -> Any:
            loss = closure() if closure else None
            for parameter in updated:
                parameter.grad = None
            return loss

        return ((args[0],), {"closure": drop_gradients}) if closure else drop_gradients()

    def _detect_replaced_optimizer(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        """Raise if the loop keeps stepping another optimizer than the one given to `reconcile`.

        Only that one triggers the synchronization of the replicas, so consecutive steps of other
        optimizers over the same parameters are counted.
        """
        if optimizer in self._optimizers:
            return
        updated = multi_optimizer.optimizer_params(optimizer)
        self._foreign_steps += any(p in self._synced_params for p in updated)
        if self._foreign_steps == _MAX_FOREIGN_STEPS:
            raise UsageError(
                f"another optimizer has made {_MAX_FOREIGN_STEPS} steps since the last step of "
                "the one given to hpctrain.reconcile, which alone synchronizes the replicas. Call "
                "sync.join(), and hpctrain.reconcile with the new optimizer"
            )

    def _check_optimizer_order(self, out_of_order: bool) -> None:
        """Raise `UsageError` if the loop steps several optimizers out of order."""
        if out_of_order:
            raise UsageError(
                "hpctrain.reconcile got several optimizers, and replicas synchronize after the "
                "last one's step: step each of them once, in the order of the list"
            )

    def _gradient_norm(self) -> float:
        """Return the norm of this replica's unclipped gradient. Collective over its ranks."""
        assert self._norm is not None
        squares = torch.tensor(self._norm.squared_norm(), dtype=torch.float64, device="cpu")
        return math.sqrt(allreduce_tensor(self._shard_comm, squares))


def _check_sync_options_supported(rule: SyncConfig) -> None:
    """Check that a replica synchronization method can run in a user's own training loop. Local.

    Some options, such as a schedule in epochs, need information that only the built-in trainer has.

    Raises:
        UsageError: The message names the option.
    """
    problem = ""
    if rule.own_pace:
        problem = "unit and asynchronous: ranks synchronize after a fixed number of optimizer steps"
    elif rule.schedule:
        problem = "schedule, which counts epochs: give `every`"
    elif rule.momentum != "keep":
        problem = 'momentum: the optimizer state belongs to the script; use "keep"'
    elif rule.probe_samples_wanted:
        problem = 'score = "probe", which needs the training set: "train_loss", with sync.observe'
    if problem:
        raise UsageError(f"reconcile(..., {type(rule).__name__}(...)) does not take {problem}")
