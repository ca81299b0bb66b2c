"""For people who own their loop: replicas that train on their own and meet now and then.

`reconcile(model, optimizer, rule)` brings the rules of [[sync]] into a loop: nothing crosses the
network between two meetings. With a model of `fully_shard` a node is one replica, and every rank
meets those of the other nodes that hold the same part.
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
from hpctrain.custom_loop.handle import Door, finish_joined, ranks_for
from hpctrain.custom_loop.multi_optimizer import each, follow_layout, together
from hpctrain.custom_loop.rng import seed_apart
from hpctrain.custom_loop.tracked_model import Model
from hpctrain.custom_loop.watchdog import ROUND
from hpctrain.errors import UsageError, say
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
from hpctrain.trainer.cpu_affinity import find_cores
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
    """Collective. From now on every rank trains on its own, and the rules reconcile what they have.

    On entry every rank takes rank 0's parameters and buffers. The rules act in `optimizer.step()`,
    of which every rank makes the same number.

    Args:
        model: Any module; its trainable parameters share one dtype and device.
        optimizer: Any torch optimizer over them; its memory stays each rank's own. Of a list of
            several the loop steps each once, in that order, and replicas meet after the last.
        rules: Tables of hpctrain.sync, such as `Average(every=8)` or `Leader(every=8)`; the
            innermost scope first.
        comm: The ranks; default: all that the launcher started.
        abort_s: As for `hpctrain.attach`.

    Raises:
        UsageError: a rule needs what a loop of one's own does not tell.
    """
    limit_s = argument_seconds("reconcile(abort_s=...)", abort_s)
    comm, optimizer = ranks_for(comm), together(optimizer)
    finish_joined(comm)
    if not hasattr(optimizer, "param_groups"):
        raise UsageError(
            "replicas meet in optimizer.step(): hpctrain.reconcile(model, optimizer, "
            "Average(every=8)). A loop that updates by hand takes an optimizer for it, such as "
            "torch.optim.SGD(model.parameters(), lr=lr)"
        )
    reshard(model)
    require_own(model, optimizer)
    for rule in rules:
        _require_fit(rule)
    for rule in rules[:-1]:
        if rule.counts_from_start:
            raise UsageError(
                f"reconcile(..., {type(rule).__name__}(...), ...): this rule would take the moves "
                "of those after it for work of the ranks: put it last"
            )
    reconciled = Reconciled(model, optimizer, rules, comm)
    reconciled.watchdog.set_limits(abort_s=limit_s)
    if (remark := find_cores(comm).remark) and comm.rank == 0:
        say(remark)
    return reconciled


_TAKEN_OVER = 100
"""After so many steps of others alone an optimizer is not used any more."""


class Reconciled(Door, Model):
    """What `reconcile` returns: replicas that meet by rules. As a `Model`, what one of them holds.

    Every rank is a replica, or every node that holds the model together.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        rules: tuple[SyncConfig, ...],
        comm: Communicator,
    ) -> None:
        spread = over_ranks(model, comm)
        self._inside, peers = spread.inside, spread.across
        self._parts = LocalParts(model)
        self._meets = {p for p in model.parameters() if p.requires_grad}
        self._flat = FlatModel(self._parts.module)
        for parameter in self._flat.parameters:
            parameter.grad = None
        self._flat.broadcast(peers)
        self._parts.write_back()
        if not self._parts.held:
            same_optimizer(comm, optimizer)
        alone, group = Replicas.make(peers, range(peers.size)), optimizer.param_groups[0]
        lr = float(group.get("initial_lr", group["lr"]))  # the former where a schedule warms up
        with report_fallbacks(comm):
            self._rules = make_rules(
                rules,
                Levels.of(peers, os.environ).groups,
                alone,
                peers,
                self._flat,
                AppliedUpdate(),  # its own optimizer's memory stays with each rank
                partial(RuleContext, gradient_norm=self._gradient_norm, lr_base=lr),
                held=self._parts,
            )
        self._norm: GradientNorm | None = None
        if any(rule.reads_gradient_norm for rule in rules):
            self._norm = GradientNorm(p for p in model.parameters() if p.requires_grad)
        self.algorithm = ", ".join(self._rules.names)
        self._vector = TravellingVector(self._flat, {}, alone.inside, held=self._parts)
        self._all = ReplicaGroup(peers, alone.of_rank, (0,) * peers.size, self._vector.size)
        self._elects = any(isinstance(r, Leader) and r.score == "train_loss" for r in rules)
        of_rank = tuple(comm.allgather_json(peers.rank))
        self.replicas = Replicas(of_rank, self._inside, comm.rank)
        self._end_draws = seed_apart(comm)
        self._step, self._began_s = 0, time.monotonic()
        self._loss: tuple[float, float] | None = None
        self._optimizers = each(optimizer)
        self._updating = False
        """Whether the first optimizer has made its step, and not yet the last."""
        self._hooks = [
            self._optimizers[0].register_step_pre_hook(self._before),
            self._optimizers[-1].register_step_post_hook(self._after),
            register_optimizer_step_pre_hook(self._before_any),
            register_optimizer_step_post_hook(self._after_any),
            *follow_layout(optimizer),
        ]
        self._steps_of_others = 0
        """Steps that other optimizers of the model made since this one's last."""
        Model.__init__(self, model, optimizer)
        Door.__init__(self, comm, self)
        self.watchdog.has_replicas = True
        self.may_recover = self._rules.mends
        self._ddp_refusal = refuse_ddp_wrappers(model, self._optimizers[-1])

    def tally(self) -> dict[str, Any]:
        return {"sync": self._rules.tally()}

    def states(self, name: str) -> dict[str, State]:
        self._rules.finish_pending()
        rules = self._rules.state()
        rules.counters["own_loop.step"] = self._step
        if self._parts.held:
            rules = by_slot(rules, self._inside.rank)
        parts = super().states(name)
        parts[f"model.{name}"].counters |= self._flat.layout
        return parts | {f"sync.{name}": rules}

    def load_states(self, name: str, parts: dict[str, State]) -> None:
        self._flat.take_layout(parts[f"model.{name}"].counters)
        super().load_states(name, parts)
        rules = parts[f"sync.{name}"]
        if self._parts.held:
            rules = of_slot(rules, self._inside.rank)
        self._step = int(rules.counters.get("own_loop.step") or 0)
        self._rules.load_state(rules)

    def backward(self, loss: Tensor | None, samples: int) -> None:
        """As `Attached.backward`, so that a loop is the same: here the gradient is this rank's own.

        Args:
            loss: Mean over this rank's samples; None where it has none.
            samples: Their number; without any the replica makes no step.
        """
        if loss is not None:
            loss.backward()
        if self._elects or not samples:
            self.observe(0.0 if loss is None else loss, samples)

    def observe(self, loss: Tensor | float, samples: int = 1) -> None:
        """Tell a step's loss, before `optimizer.step()`: leaders are elected by it.

        Collective over the ranks of a node where they hold the model together.

        Args:
            loss: Mean over this rank's samples.
            samples: Their number.
        """
        mean = float(loss.detach() if isinstance(loss, Tensor) else loss)
        sums = torch.tensor([mean * samples, samples], dtype=torch.float64, device="cpu")
        loss_sum, count = summed(self._inside, sums).tolist()
        self._loss = loss_sum, count

    @contextmanager
    def average(self) -> Iterator[None]:
        """Collective. Inside the block the model is the average of all replicas, for evaluation."""
        self.watchdog.beat(self._step, "sync.average()")
        own_N = self._vector.pack().clone()
        self._take_average()
        try:
            yield
        finally:
            self._vector.pack().copy_(own_N)
            self._vector.unpack(met=False)

    def _come(self, at: At) -> None:
        self.watchdog.beat(self._step, at.words)

    def _end(self, *, together: bool) -> None:
        """Collective with `together`: the model becomes the average of all replicas."""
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
        vector_N = self._vector.pack()
        self._all.mean(vector_N.numpy())
        self._vector.unpack(met=False)

    def _before(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        """Hook of `optimizer.step`."""
        if inside_scaler():
            raise UsageError(
                "a GradScaler leaves out steps, each rank its own, and the others would wait where "
                "they meet; train in bfloat16, which needs none"
            )
        self._require_turn(self._updating)
        self._updating = len(self._optimizers) > 1
        updated = [p for group in self.optimizer.param_groups for p in group["params"]]
        if any(p.grad is not None and p not in self._meets for p in updated):
            raise UsageError(
                "the optimizer updates parameters that were frozen or not there yet when "
                "hpctrain.reconcile was called, and the replicas would never bring them together. "
                "Make them before it, and freeze them after it"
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
        """Hook of `optimizer.step`."""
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
        """Whether this replica has no samples, and so makes no step. Local."""
        none = not self.has_samples or (self._loss is not None and self._loss[1] == 0)
        return none and not self._parts.held

    def _before_any(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> Any:
        """Hook of any optimizer's step: without gradients torch's optimizers change nothing."""
        updated = [p for group in optimizer.param_groups for p in group["params"]]
        if not self._idle or not self._meets.intersection(updated):
            return None
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)

        def without_gradients() -> Any:
            loss = closure() if closure else None
            for parameter in updated:
                parameter.grad = None
            return loss

        return ((args[0],), {"closure": without_gradients}) if closure else without_gradients()

    def _after_any(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        """Hook of any optimizer's step. One that has taken this one's place brings no meetings."""
        if optimizer in self._optimizers:
            return
        updated = (p for group in optimizer.param_groups for p in group["params"])
        self._steps_of_others += any(p in self._meets for p in updated)
        if self._steps_of_others == _TAKEN_OVER:
            raise UsageError(
                f"another optimizer has made {_TAKEN_OVER} steps since the last one of that which "
                "hpctrain.reconcile got, and replicas meet in the steps of that one. Call "
                "sync.join(), and hpctrain.reconcile with the new optimizer"
            )

    def _require_turn(self, wrong: bool) -> None:
        if wrong:
            raise UsageError(
                "hpctrain.reconcile got several optimizers, and replicas meet after the last one's "
                "step: step each of them once, in the order of the list"
            )

    def _gradient_norm(self) -> float:
        """Return the norm of this replica's unclipped gradient. Collective over its ranks."""
        assert self._norm is not None
        squares = self._norm.squared()
        total = summed(self._inside, torch.tensor(squares, dtype=torch.float64, device="cpu"))
        return math.sqrt(total)


def _require_fit(rule: SyncConfig) -> None:
    """Refuse what a loop of one's own does not tell. Local.

    Raises:
        UsageError: says which key.
    """
    wrong = ""
    if rule.own_pace:
        wrong = "unit and asynchronous: ranks meet in optimizer.step(), after so many of them"
    elif rule.schedule:
        wrong = "schedule, which counts epochs: give `every`"
    elif rule.momentum != "keep":
        wrong = 'momentum: the optimizer is your own; "keep"'
    elif rule.probe_samples_wanted:
        wrong = 'score = "probe", which needs the training set: "train_loss", with sync.observe'
    if wrong:
        raise UsageError(f"reconcile(..., {type(rule).__name__}(...)) does not take {wrong}")
