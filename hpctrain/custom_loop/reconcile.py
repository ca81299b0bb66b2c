"""`hpctrain.reconcile`: local SGD and related methods in a custom training loop.

Replicas train independently and synchronize periodically by the rules of `[[sync]]`. Nothing
crosses the network between two synchronization rounds. With a model sharded by `fully_shard`, a
node is one replica, and every rank synchronizes with the ranks of other nodes that hold the same
shard.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hpctrain.custom_loop.core import multi_optimizer
from hpctrain.custom_loop.core.collectives import allreduce_tensor
from hpctrain.custom_loop.core.dist_info import warn_about_idle_cores
from hpctrain.custom_loop.core.method_arguments import (
    RankGroups,
    check_groups,
    check_rules,
)
from hpctrain.custom_loop.grad_sync import optimizer_step_checks
from hpctrain.custom_loop.grad_sync.reject_ddp_wrapper import forbid_ddp_wrapping
from hpctrain.custom_loop.handles.base_loop_handle import finish_previous_training
from hpctrain.custom_loop.handles.replica_handle import ReplicaHandle
from hpctrain.custom_loop.handles.replica_setup import add_rules_without_ddp
from hpctrain.custom_loop.model.checkpointed_model import CheckpointedModel
from hpctrain.custom_loop.model.rng import seed_per_rank
from hpctrain.custom_loop.updates.hooks import Event, OptimizerStep, Stage
from hpctrain.errors import UsageError
from hpctrain.params import dtensor
from hpctrain.params.flat import FlatModel
from hpctrain.params.fsdp_shards import FsdpShards
from hpctrain.sync import RuleTable, SyncConfig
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
        model: Any module whose trainable parameters share one dtype and device. A float32 model
            may also have bfloat16 parameters, or only those.
        optimizer: The PyTorch optimizer that updates the model. Each rank keeps its own optimizer
            state. You can also pass a list of optimizers, which may step at different times. One
            update then consists of at most one step of each optimizer.
        *rules: One or more synchronization methods from `hpctrain.sync`, such as `Average(every=8)`
            or `Leader(every=8)`. Pass the methods as separate arguments or as one list. If you
            combine several synchronization methods, put the method that spans the fewest ranks
            first.
        groups: How to divide the ranks into groups, for methods that set `scope="group"` or send 4
            bits, which are summed inside each group first. You can pass the same values as for the
            configuration key `topology.groups`, such as "nodes:2", "switch", "size:4" or lists of
            ranks. By default, the ranks of each node form one group.
        comm: An hpctrain communicator that selects which ranks take part. By default, all ranks of
            the job take part.
        abort_s: A timeout for detecting hangs, such as 1800 (seconds) or "30m". If no training step
            completes within the timeout, all ranks abort with exit code 71. By default, the
            timeouts are those of `track`.

    Returns:
        A `LocalSgdHandle`, which has methods for model averaging, checkpointing and communication
        between ranks.

    Raises:
        UsageError: A synchronization method uses an option that is available only in
            `hpctrain train`. This error is also raised if the optimizer holds parameters that are
            not part of the model.
    """
    limit_s = parse_duration_arg("reconcile(abort_s=...)", abort_s)
    comm = finish_previous_training(comm)
    optimizer = multi_optimizer.as_single_optimizer(optimizer)
    if not hasattr(optimizer, "param_groups"):
        raise UsageError(
            "reconcile needs an optimizer as its second argument, because "
            "replicas synchronize in optimizer.step(): hpctrain.reconcile(model, optimizer, "
            "Average(every=8)). Replace manual parameter updates by an optimizer, such as "
            "torch.optim.SGD(model.parameters(), lr=lr)"
        )
    dtensor.reshard_fsdp2_parameters(model)
    optimizer_step_checks.check_model_and_optimizer(model, optimizer)
    listed: list[object] = []
    for part in rules:
        if type(part) in (list, tuple):
            listed.extend(part)
        else:
            listed.append(part)
    checked = check_rules(listed)
    groups = check_groups(groups, checked)
    handle = LocalSgdHandle(model, optimizer, checked, groups, comm)
    handle.watchdog.update_timeouts(abort_s=limit_s)
    warn_about_idle_cores(comm)
    return handle


class _FlatParameters(FlatModel):
    def _make_gradient_views(self) -> None:
        """Leave `.grad` to the script, since rules need no gradient vector."""


class LocalSgdHandle(ReplicaHandle):
    """The handle that `reconcile` returns for local SGD and related methods.

    Each rank normally trains its own copy of the model, which is called a replica. If the model is
    sharded within each node, the ranks of a node share one replica. The replicas synchronize their
    parameters automatically during `optimizer.step()`. Checkpoints include the internal state of
    the synchronization methods. The methods for checkpointing and for communication between ranks
    are inherited from `LoopHandle`.
    """

    _name = "sync"
    _loss_remedy = "call sync.observe(loss) before every optimizer.step()"
    _scaler_remedy = (
        "train in bfloat16, which needs no scaler, or wrap the model in DDP and use "
        "hpctrain.track(..., sync=[...], scaler=scaler)"
    )

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        rules: Sequence[RuleTable],
        groups: RankGroups,
        comm: Communicator,
    ) -> None:
        self._is_sharded = any(map(dtensor.is_dtensor, model.parameters()))
        flat = (
            FsdpShards(model) if self._is_sharded else _FlatParameters(model, allows_bfloat16=True)
        )
        for parameter in flat.parameters:
            parameter.grad = None
        record = CheckpointedModel(model, optimizer)
        record.rule_configs = rules
        with record.closed_on_error():
            self._shard_comm = add_rules_without_ddp(record, flat, rules, groups, comm)
            record.watch_unapplied_gradients()
            record.hooks.match_state_strides()
            record.hooks.subscribe(Stage.CHECKS, {Event.BEFORE_UPDATE: self._skip_empty_batch})
            record.cleanup.enter_context(forbid_ddp_wrapping(record.hooks))
            super().__init__(comm, record)
        self._restore_rng = seed_per_rank(comm)
        self._observed_samples: int | None = None
        """The samples that `observe` has reported for the running update."""
        self._observes = False
        """True once the script has called `observe`; the losses of `record` are then ignored."""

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
        self._new_losses = self._sum_over_shards(mean * samples, samples)
        _, self._observed_samples = self._new_losses
        self._observes = True

    def _sum_over_shards(self, loss_sum: float, samples: int) -> tuple[float, int]:
        """Return a loss sum and its samples for the whole replica. Collective over its shards."""
        sums = torch.tensor([loss_sum, samples], dtype=torch.float64, device="cpu")
        total, count = allreduce_tensor(self._shard_comm, sums).tolist()
        return total, int(count)

    def _takes_recorded_loss(self) -> bool:
        return not self._observes and self.has_samples and super()._takes_recorded_loss()

    def _take_loss(self) -> tuple[float, int]:
        if self._has_empty_batch or self._observed_samples == 0:
            return 0.0, 0
        if self._sync.election_period and not self._observes:
            self._new_losses = self._sum_over_shards(*self._new_losses)
        return super()._take_loss()

    def _after_update(self) -> None:
        super()._after_update()
        self._observed_samples = None

    def _remove_model_hooks(self, *, collective: bool) -> None:
        """Remove the hooks; with `collective`, leave the average of all replicas in the model."""
        if collective:
            self._average_replicas()
        super()._remove_model_hooks(collective=collective)
        self._restore_rng(collective)

    @property
    def _has_empty_batch(self) -> bool:
        """True if this replica has no samples in this step and so must not update. Local."""
        no_samples = not self.has_samples or self._observed_samples == 0
        return no_samples and not self._is_sharded

    def _skip_empty_batch(self, step: OptimizerStep) -> None:
        """Clear the gradients if this replica has no samples, so that the step changes nothing."""
        if self._has_empty_batch:
            for parameter in multi_optimizer.optimizer_params(step.optimizer):
                parameter.grad = None
