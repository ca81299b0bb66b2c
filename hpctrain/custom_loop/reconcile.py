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
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from hpctrain.compress.numba_fallback import report_fallbacks
from hpctrain.custom_loop.collectives import same_optimizer, summed
from hpctrain.custom_loop.ddp_guard import refuse_ddp_wrappers
from hpctrain.custom_loop.grad_sync.backward_hooks import At
from hpctrain.custom_loop.grad_sync.fsdp import LocalParts, over_ranks
from hpctrain.custom_loop.grad_sync.gradient_norm import GradientNorm
from hpctrain.custom_loop.grad_sync.step_checks import inside_scaler, require_own
from hpctrain.custom_loop.handle import Door, finish_joined, warn_about_cores
from hpctrain.custom_loop.multi_optimizer import each, follow_layout, optimizer_params, together
from hpctrain.custom_loop.rng import seed_apart
from hpctrain.custom_loop.tracked_model import Model
from hpctrain.custom_loop.watchdog import ROUND
from hpctrain.errors import UsageError
from hpctrain.models.dtensor import by_slot, of_slot, reshard
from hpctrain.models.flat import FlatModel
from hpctrain.optimiser.base import AppliedUpdate
from hpctrain.state import State
from hpctrain.sync import Leader, SyncConfig
from hpctrain.sync.payload import TravellingVector
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.replicas import Replicas
from hpctrain.sync.rule import RuleContext, StepInfo
from hpctrain.sync.sync_schedule import Elapsed
from hpctrain.trainer.build_distributed import make_rules
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.hierarchy import Levels
from hpctrain.units import argument_seconds


def reconcile(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    *rules: SyncConfig,
    comm: Communicator | None = None,
    abort_s: str | float | None = None,
) -> Reconciled:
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
    limit_s = argument_seconds("reconcile(abort_s=...)", abort_s)
    comm, optimizer = finish_joined(comm), together(optimizer)
    if not hasattr(optimizer, "param_groups"):
        raise UsageError(
            "replicas synchronize in optimizer.step(): hpctrain.reconcile(model, optimizer, "
            "Average(every=8)). Replace manual parameter updates by an optimizer, such as "
            "torch.optim.SGD(model.parameters(), lr=lr)"
        )
    reshard(model)
    require_own(model, optimizer)
    for rule in rules:
        _require_fit(rule)
    for rule in rules[:-1]:
        if rule.counts_from_start:
            raise UsageError(
                f"reconcile(..., {type(rule).__name__}(...), ...): this rule would mistake the "
                "updates of the rules after it for local training progress: put it last"
            )
    handle = Reconciled(model, optimizer, rules, comm)
    handle.watchdog.set_limits(abort_s=limit_s)
    warn_about_cores(comm)
    return handle


_TAKEN_OVER = 100
"""Consecutive steps of other optimizers after which the registered one counts as replaced."""


class Reconciled(Door, Model):
    """Handle returned by `reconcile`; runs the synchronization rules in `optimizer.step()`.

    A replica is one rank, or one node if the model is sharded within nodes. The handle is also the
    `TrackedModel` of this rank's replica, so checkpoints include the rules' state.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        rules: tuple[SyncConfig, ...],
        comm: Communicator,
    ) -> None:
        layout = over_ranks(model, comm)
        self._inside, peers = layout.inside, layout.across
        self._parts = LocalParts(model)
        self._meets = {p for p in model.parameters() if p.requires_grad}
        self._flat = FlatModel(self._parts.module)
        for parameter in self._flat.parameters:
            parameter.grad = None
        self._flat.broadcast(peers)
        self._parts.write_back()
        if not self._parts.held:
            same_optimizer(comm, optimizer)
        replicas, group = Replicas.make(peers, range(peers.size)), optimizer.param_groups[0]
        lr = float(group.get("initial_lr", group["lr"]))  # initial_lr: before any warm-up
        with report_fallbacks(comm):
            self._rules = make_rules(
                rules,
                Levels.of(peers, os.environ).groups,
                replicas,
                peers,
                self._flat,
                AppliedUpdate(),  # the script's optimizer state is never synchronized
                partial(RuleContext, gradient_norm=self._gradient_norm, lr_base=lr),
                held=self._parts,
            )
        self._norm: GradientNorm | None = None
        if any(rule.reads_gradient_norm for rule in rules):
            self._norm = GradientNorm(p for p in model.parameters() if p.requires_grad)
        self.algorithm = ", ".join(self._rules.names)
        self._vector = TravellingVector(self._flat, {}, replicas.inside, held=self._parts)
        self._all = ReplicaGroup(peers, replicas.of_rank, (0,) * peers.size, self._vector.size)
        self._elects = any(isinstance(r, Leader) and r.score == "train_loss" for r in rules)
        of_rank = tuple(comm.allgather_json(peers.rank))
        self.replicas = Replicas(of_rank, self._inside, comm.rank)
        self._end_draws = seed_apart(comm)
        self._step, self._began_s = 0, time.monotonic()
        self._loss: tuple[float, float] | None = None
        self._optimizers = each(optimizer)
        self._updating = False
        """True between the first optimizer's step and the last one's."""
        self._hooks = [
            self._optimizers[0].register_step_pre_hook(self._before),
            self._optimizers[-1].register_step_post_hook(self._after),
            register_optimizer_step_pre_hook(self._before_any),
            register_optimizer_step_post_hook(self._after_any),
            *follow_layout(optimizer),
        ]
        self._steps_of_others = 0
        """Steps of other optimizers over this model since the registered optimizer's last step."""
        Model.__init__(self, model, optimizer)
        Door.__init__(self, comm, self)
        self.watchdog.has_replicas = True
        self.may_recover = self._rules.mends
        self._ddp_refusal = refuse_ddp_wrappers(model, self._optimizers[-1])

    def tally(self) -> dict[str, Any]:
        """Return the synchronization rules' statistics for the step's metrics row. Local."""
        return {"sync": self._rules.tally()}

    def states(self, name: str) -> dict[str, State]:
        """Return the checkpoint components of the model and the rules. Collective.

        Synchronization rounds that are still in flight are completed first.
        """
        self._rules.finish_pending()
        rules = self._rules.state()
        rules.counters["own_loop.step"] = self._step
        if self._parts.held:
            rules = by_slot(rules, self._inside.rank)
        parts = super().states(name)
        parts[f"model.{name}"].counters |= self._flat.layout
        return parts | {f"sync.{name}": rules}

    def load_states(self, name: str, parts: dict[str, State]) -> None:
        """Restore the model, the rules and the step count from a checkpoint. Collective."""
        self._flat.take_layout(parts[f"model.{name}"].counters)
        super().load_states(name, parts)
        rules = parts[f"sync.{name}"]
        if self._parts.held:
            rules = of_slot(rules, self._inside.rank)
        self._step = int(rules.counters.get("own_loop.step") or 0)
        self._rules.load_state(rules)

    def backward(self, loss: Tensor | None, samples: int) -> None:
        """Run the backward pass and, if a rule needs it, report the loss with `observe`.

        The signature matches `GradSyncHandle.backward`, so one loop works with both handles. The
        gradient stays local to the replica.

        Args:
            loss: The mean loss over this rank's samples, or None if it has none.
            samples: The number of these samples. With 0 the replica skips its update.
        """
        if loss is not None:
            loss.backward()
        if self._elects or not samples:
            self.observe(0.0 if loss is None else loss, samples)

    def observe(self, loss: Tensor | float, samples: int = 1) -> None:
        """Report this step's training loss, by which the `Leader` rule elects its leader.

        Call it before `optimizer.step()`. Collective over the ranks of a node if the model is
        sharded within nodes, otherwise local.

        Args:
            loss: The mean loss over this rank's samples.
            samples: The number of these samples.
        """
        mean = float(loss.detach() if isinstance(loss, Tensor) else loss)
        sums = torch.tensor([mean * samples, samples], dtype=torch.float64, device="cpu")
        self._loss = tuple(summed(self._inside, sums).tolist())

    @contextmanager
    def average(self) -> Iterator[None]:
        """Temporarily replace the model by the average of all replicas. Collective.

        Use `with sync.average():` around validation or an export. The replica's own values are
        restored at the end of the block.
        """
        self.watchdog.beat(self._step, "sync.average()")
        local_N = self._vector.pack().clone()
        self._take_average()
        try:
            yield
        finally:
            self._vector.pack().copy_(local_N)
            self._vector.unpack(met=False)

    def _come(self, point: At) -> None:
        self.watchdog.beat(self._step, point.words)

    def _end(self, *, together: bool) -> None:
        """Remove the hooks; with `collective`, leave the average of all replicas in the model."""
        super()._end(together=together)
        for hook in self._hooks:
            hook.remove()
        if self._norm is not None:
            self._norm.close()
        self._ddp_refusal.close()
        if together:
            self._rules.finish_pending()
            self._take_average()
        self._end_draws(together)

    def _take_average(self) -> None:
        """Overwrite the model with the mean over all replicas. Collective."""
        self._all.mean(self._vector.pack().numpy())
        self._vector.unpack(met=False)

    def _before(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        """Validate the step and run the rules' pre-update phase, before the first optimizer."""
        if inside_scaler():
            raise UsageError(
                "a GradScaler skips different steps on each rank, so the others would hang in a "
                "synchronization round; train in bfloat16, which needs no scaler"
            )
        self._require_turn(self._updating)
        self._updating = len(self._optimizers) > 1
        updated = optimizer_params(self.optimizer)
        if any(p.grad is not None and p not in self._meets for p in updated):
            raise UsageError(
                "the optimizer updates parameters that were frozen or not there yet when "
                "hpctrain.reconcile was called, and the replicas would never synchronize them. "
                "Create them before that call, and freeze them after it"
            )
        if self._elects and self._loss is None:
            raise UsageError(
                "a leader is elected by the training loss, which only the loop knows: call "
                "sync.observe(loss) before every optimizer.step()"
            )
        if self._idle:
            self._loss = 0.0, 0.0
        self._step += 1
        self.watchdog.beat(self._step, ROUND)
        loss_sum, samples = self._loss or (0.0, 1.0)
        seconds = time.monotonic() - self._began_s
        lr = float(self.optimizer.param_groups[0]["lr"])
        self._at = StepInfo(
            Elapsed(self._step, 0.0, self._step, seconds), lr, loss_sum, int(samples)
        )
        with torch.no_grad():
            self._rules.before_update(self._at)

    def _after(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        """Run the rules' post-update phase, and any round that is due, after the last optimizer."""
        self._require_turn(len(self._optimizers) > 1 and not self._updating)
        self._updating = False
        with torch.no_grad():
            self._rules.after_update(self._at)
        self.watchdog.beat(self._step, "the loop")
        if self._norm is not None:
            self._norm.reset()
        self._loss = None
        self._steps_of_others = 0

    @property
    def _idle(self) -> bool:
        """True if this replica has no samples in this step and so must not update. Local."""
        no_samples = not self.has_samples or (self._loss is not None and self._loss[1] == 0)
        return no_samples and not self._parts.held

    def _before_any(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> Any:
        """Clear the gradients before any optimizer's step if this replica has no samples.

        Torch's optimizers skip parameters without a gradient, so the step changes nothing.
        """
        updated = optimizer_params(optimizer)
        if not self._idle or not self._meets.intersection(updated):
            return None
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)

        def drop_gradients() -> Any:
            loss = closure() if closure else None
            for parameter in updated:
                parameter.grad = None
            return loss

        return ((args[0],), {"closure": drop_gradients}) if closure else drop_gradients()

    def _after_any(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        """Count steps of other optimizers, and raise if one has replaced the registered one.

        Only the registered optimizer triggers synchronization rounds.
        """
        if optimizer in self._optimizers:
            return
        self._steps_of_others += any(p in self._meets for p in optimizer_params(optimizer))
        if self._steps_of_others == _TAKEN_OVER:
            raise UsageError(
                f"another optimizer has made {_TAKEN_OVER} steps since the last step of the one "
                "given to hpctrain.reconcile, whose steps alone synchronize the replicas. Call "
                "sync.join(), and hpctrain.reconcile with the new optimizer"
            )

    def _require_turn(self, out_of_order: bool) -> None:
        """Raise `UsageError` if the loop steps several optimizers out of order."""
        if out_of_order:
            raise UsageError(
                "hpctrain.reconcile got several optimizers, and replicas synchronize after the "
                "last one's step: step each of them once, in the order of the list"
            )

    def _gradient_norm(self) -> float:
        """Return the norm of this replica's unclipped gradient. Collective over its ranks."""
        assert self._norm is not None
        squares = torch.tensor(self._norm.squared(), dtype=torch.float64, device="cpu")
        return math.sqrt(summed(self._inside, squares))


def _require_fit(rule: SyncConfig) -> None:
    """Reject rule options that need information which a custom training loop does not give. Local.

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
