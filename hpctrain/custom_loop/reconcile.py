"""`hpctrain.reconcile`: local SGD and related methods in a custom training loop.

Replicas train independently and synchronize periodically by the rules of `[[sync]]`. Nothing
crosses the network between two synchronization rounds. With a model sharded by `fully_shard`, a
node is one replica, and every rank synchronizes with the ranks of other nodes that hold the same
shard.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim import optimizer as torch_optimizer

from hpctrain.custom_loop import multi_optimizer
from hpctrain.custom_loop.base_loop_handle import LoopHandle, finish_previous_training
from hpctrain.custom_loop.collectives import allreduce_tensor, broadcast_optimizer_state
from hpctrain.custom_loop.dist_info import warn_about_idle_cores
from hpctrain.custom_loop.grad_sync import optimizer_step_checks
from hpctrain.custom_loop.grad_sync.backward_hooks import SyncPoint
from hpctrain.custom_loop.grad_sync.fsdp import LocalShardModule, build_fsdp_communicators
from hpctrain.custom_loop.method_arguments import RankGroups, check_groups, check_rules
from hpctrain.custom_loop.model_registration import CheckpointedModel
from hpctrain.custom_loop.reject_ddp_wrapper import forbid_ddp_wrapping
from hpctrain.custom_loop.replica_sync import ReplicaSynchronizer, make_scope_resolver
from hpctrain.custom_loop.rng import seed_per_rank
from hpctrain.custom_loop.watchdog import SYNC_ROUND_PHASE
from hpctrain.errors import UsageError
from hpctrain.models import dtensor
from hpctrain.models.flat import FlatModel
from hpctrain.state import State
from hpctrain.sync import RuleTable, SyncConfig
from hpctrain.sync.replica_layout import ReplicaLayout
from hpctrain.transport.communicator import Communicator
from hpctrain.units import parse_duration_arg


def reconcile(
    model: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer],
    *rules: SyncConfig | Sequence[SyncConfig],
    groups: RankGroups | None = None,
    comm: Communicator | None = None,
    abort_s: str | float | None = None,
) -> LocalSgdHandle:
    """Train copies of a model independently and sync them periodically (local SGD). Collective.

    `reconcile` first copies the parameters and buffers of rank 0 to all other ranks. The model
    copies (replicas) synchronize inside `optimizer.step()`, so every rank must take the same number
    of optimizer steps. When you call `handle.join()` at the end of training, hpctrain averages the
    parameters of all replicas. After `join`, every rank holds the same averaged model.

    Args:
        model: Any module whose trainable parameters share one dtype and device.
        optimizer: The PyTorch optimizer that updates the model. Each rank keeps its own optimizer
            state. If you pass a list of optimizers, call `step()` once on each optimizer, in the
            order of the list. The replicas synchronize their parameters after the last optimizer in
            the list has stepped.
        *rules: One or more synchronization methods from `hpctrain.sync`, such as `Average(every=8)`
            or `Leader(every=8)`. Pass the methods as separate arguments or as one list. If you
            combine several synchronization methods, put the method that spans the fewest ranks
            first.
        groups: How to divide the ranks into groups, for methods that set `scope="group"`. You can
            pass the same values as for the configuration key `topology.groups`, such as "nodes:2",
            "switch", "size:4" or lists of ranks. By default, the ranks of each node form one group.
        comm: An hpctrain communicator that selects which ranks take part. By default, all ranks of
            the job take part.
        abort_s: A timeout for detecting hangs, such as 1800 (seconds) or "30m". If no training step
            completes within the timeout, all ranks abort with exit code 71. By default, hpctrain
            keeps waiting for a rank as long as the rank's process is alive.

    Returns:
        A `LocalSgdHandle`, which has methods for model averaging, checkpointing and communication
        between ranks.

    Raises:
        UsageError: A synchronization method uses an option that is available only in
            `hpctrain train`. This error is also raised if the optimizer holds parameters that are
            not part of the model.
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
    listed = [rule for part in rules for rule in (part if type(part) in (list, tuple) else [part])]
    checked = check_rules(listed)
    groups = check_groups(groups, [rule.scope for rule in checked])
    handle = LocalSgdHandle(model, optimizer, checked, groups, comm)
    handle.watchdog.update_timeouts(abort_s=limit_s)
    warn_about_idle_cores(comm)
    return handle


class LocalSgdHandle(LoopHandle, CheckpointedModel):
    """The handle that `reconcile` returns for local SGD and related methods.

    Each rank normally trains its own copy of the model, which is called a replica. If the model is
    sharded within each node, the ranks of a node share one replica. The replicas synchronize their
    parameters automatically during `optimizer.step()`. Checkpoints include the internal state of
    the synchronization methods. The methods for checkpointing and for communication between ranks
    are inherited from `LoopHandle`.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        rules: Sequence[RuleTable],
        groups: RankGroups,
        comm: Communicator,
    ) -> None:
        layout = build_fsdp_communicators(model, comm)
        self._shard_comm, peers = layout.shard_comm, layout.replica_comm
        self._shards = shards = LocalShardModule(model)
        self._flat = FlatModel(self._shards.module)
        for parameter in self._flat.parameters:
            parameter.grad = None
        self._flat.broadcast(peers)
        self._shards.copy_params_to_fsdp()
        if not self._shards.sharded_params:
            broadcast_optimizer_state(comm, optimizer)
        replicas = ReplicaLayout.from_replica_indices(peers, range(peers.size))
        scopes = make_scope_resolver(peers, groups)
        self._sync = ReplicaSynchronizer(
            rules, model, optimizer, self._flat, peers, replicas, scopes, shards, self._shard_comm
        )
        self.algorithm = ", ".join(self._sync.rules.sync_rule_names)
        of_rank = tuple(comm.allgather_json(peers.rank))
        self.replicas = ReplicaLayout(of_rank, self._shard_comm, comm.rank)
        self._restore_rng = seed_per_rank(comm)
        self._loss: tuple[float, float] | None = None
        self._optimizers = multi_optimizer.unwrap_optimizers(optimizer)
        self._mid_update = False
        """True between the first optimizer's step and the last one's."""
        self._hooks = [
            self._optimizers[0].register_step_pre_hook(self._before_optimizer_step),
            self._optimizers[-1].register_step_post_hook(self._sync_replicas_if_due),
            torch_optimizer.register_optimizer_step_pre_hook(self._clear_grads_if_empty_batch),
            *multi_optimizer.match_optim_state_strides(optimizer),
        ]
        CheckpointedModel.__init__(self, model, optimizer)
        LoopHandle.__init__(self, comm, self)
        self.watchdog.has_replicas = True
        self.may_recover = self._sync.rules.recovers_non_finite_params
        self._ddp_guard = forbid_ddp_wrapping(model, self._optimizers[-1])

    def step_metrics(self) -> dict[str, Any]:
        """Return statistics of the periodic parameter synchronization, for logging. Local."""
        return {"sync": self._sync.rules.collect_metrics()}

    def checkpoint_states(self, name: str) -> dict[str, State]:
        """Return the state of the model and of its periodic synchronization, for a checkpoint.

        Parameter synchronizations that are still in flight are completed first. Collective.
        """
        rules = self._sync.state()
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
        self._sync.load_state(rules)

    def backward(self, loss: Tensor | None, samples: int) -> None:
        """Call `loss.backward()` on this replica, without averaging gradients over replicas.

        If the synchronization method needs the training loss, `backward` also calls `observe` for
        you. This method takes the same arguments as `GradSyncHandle.backward`, so the same training
        loop works with `attach` and with `reconcile`.

        Args:
            loss: The mean loss over this rank's samples. Pass None if this rank has no samples.
            samples: The number of samples from which this rank computed `loss`. If `samples` is 0,
                this replica skips the optimizer step.
        """
        self._record_batch_size(samples)
        if loss is not None:
            loss.backward()
        if self._sync.election_period or not samples:
            self.observe(0.0 if loss is None else loss, samples)

    def observe(self, loss: Tensor | float, samples: int = 1) -> None:
        """Report this step's training loss, so that hpctrain can compare the model replicas.

        The `Leader` synchronization method uses the reported losses to find the best replica. Call
        `observe` before `optimizer.step()`. If the model is sharded within nodes, all ranks of a
        node must call `observe` together.

        Args:
            loss: The mean loss over this rank's samples.
            samples: The number of samples from which this rank computed `loss`.
        """
        mean = float(loss.detach() if isinstance(loss, Tensor) else loss)
        sums = torch.tensor([mean * samples, samples], dtype=torch.float64, device="cpu")
        self._loss = tuple(allreduce_tensor(self._shard_comm, sums).tolist())

    @contextmanager
    def average(self) -> Iterator[None]:
        """Temporarily set the model's weights to their average over all replicas. Collective.

        To validate or export the averaged model, put that code inside a `with handle.average():`
        block. When the `with` block ends, each replica gets its own weights back.
        """
        self.watchdog.mark_progress(self._sync.step, "sync.average()")
        with self._sync.temporarily_averaged():
            yield

    @property
    def _seconds_in_rounds(self) -> float:
        return self._sync.elapsed_s

    def _sync_ranks_at(self, point: SyncPoint) -> None:
        self.watchdog.mark_progress(self._sync.step, point.description)

    def _remove_model_hooks(self, *, collective: bool) -> None:
        """Remove the hooks; with `collective`, leave the average of all replicas in the model."""
        super()._remove_model_hooks(collective=collective)
        for hook in self._hooks:
            hook.remove()
        self._sync.close()
        self._ddp_guard.close()
        if collective:
            self._sync.rules.finish_pending()
            self._sync.average_replicas()
        self._restore_rng(collective)

    def _before_optimizer_step(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        """Before the optimizer step, check for misuse and notify the replica synchronization.

        This runs the `before_update` phase of the synchronization methods. With several optimizers
        it precedes the first one's step.
        """
        if optimizer_step_checks.called_from_grad_scaler():
            raise UsageError(
                "a GradScaler skips different steps on each rank, so the others would hang in a "
                "synchronization round; train in bfloat16, which needs no scaler, or wrap the "
                "model in DDP and use hpctrain.track(..., sync=[...], scaler=scaler)"
            )
        self._check_optimizer_order(self._mid_update)
        self._mid_update = len(self._optimizers) > 1
        if self._sync.election_period and self._loss is None:
            raise UsageError(
                "a leader is elected by the training loss, which only the loop knows: call "
                "sync.observe(loss) before every optimizer.step()"
            )
        if self._has_empty_batch:
            self._loss = 0.0, 0.0
        self.watchdog.mark_progress(self._sync.step + 1, SYNC_ROUND_PHASE)
        loss_sum, samples = self._loss or (0.0, 1.0)
        self._sync.before_update(loss_sum, int(samples))

    def _sync_replicas_if_due(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        """After the optimizer step, synchronize the replicas' parameters if that is due.

        This runs the `after_update` phase of the synchronization methods. With several optimizers
        it follows the last one's step.
        """
        self._check_optimizer_order(len(self._optimizers) > 1 and not self._mid_update)
        self._mid_update = False
        self._sync.after_update()
        self.watchdog.mark_progress(self._sync.step, "the loop")
        self._loss = None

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
        if not self._has_empty_batch or not self._sync.parameters.intersection(updated):
            return None
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)

        def drop_gradients() -> Any:
            loss = closure() if closure else None
            for parameter in updated:
                parameter.grad = None
            return loss

        return ((args[0],), {"closure": drop_gradients}) if closure else drop_gradients()

    def _check_optimizer_order(self, out_of_order: bool) -> None:
        """Raise `UsageError` if the loop steps several optimizers out of order."""
        if out_of_order:
            raise UsageError(
                "hpctrain.reconcile got several optimizers, and replicas synchronize after the "
                "last one's step: step each of them once, in the order of the list"
            )
