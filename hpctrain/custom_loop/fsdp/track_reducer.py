"""Averages an FSDP2 model's gradient shards over its replicas, in place of HSDP's all-reduce.

FSDP2 reduce-scatters a unit's gradients, adds them to `.grad`, and calls the parameters' hooks on
its own stream. At the unit's last hook, the shards go to the exchange, which starts each bucket as
it becomes complete. No hook waits. A callback after FSDP2's own waits for the exchange, so code
between `backward()` and the update, such as clipping, sees the mean gradient.
"""

from __future__ import annotations

import math
from collections.abc import Sequence, Set
from contextlib import ExitStack
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from hpctrain import torch_compat
from hpctrain.custom_loop.core.multi_optimizer import optimizer_params
from hpctrain.custom_loop.fsdp.layout import FsdpCommunicators
from hpctrain.custom_loop.fsdp.shard_exchange import ShardExchange
from hpctrain.custom_loop.grad_sync.gradient_order import GradientOrderObserver
from hpctrain.custom_loop.updates.hooks import OptimizerStep, UpdateHooks
from hpctrain.data.loading.nested_batch import iter_leaves
from hpctrain.errors import UsageError
from hpctrain.exchange import ExchangeConfig
from hpctrain.params.dtensor import fsdp2_modules, local_shard
from hpctrain.params.fsdp_shards import FsdpShards
from hpctrain.transport.network_hierarchy import RankGroupResolver


class HsdpGradientReducer(ShardExchange):
    """Averages the gradients of a sharded model with an exchange. Collective to create.

    Args:
        model: The sharded model.
        config: A configuration from `hpctrain.exchange` that yields gradients without delay.
        layout: The model's communicators.
        hooks: The hooks on the model's optimizers.
        scopes: The groups of the job's ranks.
        **connections: `torch_ranks` and `script_groups` of `make_dense_reducer`, if NCCL may run.
    """

    flat: FsdpShards
    _entry_point = "track"

    def __init__(
        self,
        model: nn.Module,
        config: ExchangeConfig,
        layout: FsdpCommunicators,
        hooks: UpdateHooks,
        scopes: RankGroupResolver,
        **connections: Any,
    ) -> None:
        self._layout = layout
        super().__init__(model, config, layout.replica_comm, hooks, scopes)
        units = fsdp2_modules(model)
        self._groups = torch_compat.fsdp2_groups(units)
        # The root's gradients arrive last, even those of a head, and buckets start from the end.
        root_groups = torch_compat.fsdp2_groups([model] if model in units else [])
        of_root = [p for group in root_groups for p in torch_compat.fsdp2_parameters(group)]
        trained = [p for p in model.parameters() if p.requires_grad]
        self.flat = FsdpShards(model, config.comes_last, trained, comes_first=of_root)
        self._build_exchange(self.flat, **connections, prints=self._shard_index == 0)
        self._frozen = {n: p for n, p in model.named_parameters() if not p.requires_grad}
        self._order_observer: GradientOrderObserver | None = GradientOrderObserver(self.flat)
        self._is_in_pass = False
        self._sends = False
        """True if the running backward pass is to be exchanged, and does not only accumulate."""
        self._unsent: set[nn.Parameter] = set()
        """The parameters whose gradients hold something that only this replica has."""
        self._delivered: set[nn.Parameter] = set()
        """The parameters whose gradients the exchange has got in the running pass."""
        self._overflowed: list[nn.Parameter] = []
        """The parameters whose gradients an overflow has made NaN."""
        self._factor = 1.0
        """The factor on this replica's gradients in the running pass."""
        self._stream: torch.cuda.Stream | None = None
        """The stream on which FSDP2 has called the last hook."""
        self._undo = ExitStack()
        for group in self._groups:
            self._undo.enter_context(torch_compat.fsdp2_without_all_reduce(group))
            on_shard = torch.compiler.disable(partial(self._on_shard, group))
            for parameter in torch_compat.fsdp2_parameters(group):
                if parameter.requires_grad:
                    self._undo.enter_context(parameter.register_post_accumulate_grad_hook(on_shard))
        # A script may call any unit directly, so each of them can begin a backward pass.
        watch = torch.compiler.disable(self._watch_outputs)
        for unit in units:
            self._undo.enter_context(unit.register_forward_hook(watch))

    def close(self, *, collective: bool) -> None:
        """Give the all-reduce back to FSDP2; with `collective`, all ranks close the exchange."""
        self._undo.close()
        super().close(collective=collective)

    def _watch_outputs(self, module: nn.Module, inputs: Any, outputs: Any) -> None:
        for tensor in iter_leaves(outputs):
            if isinstance(tensor, Tensor) and tensor.grad_fn is not None:
                tensor.register_hook(self._begin_pass)

    def _begin_pass(self, _: Tensor | None = None) -> None:
        """Notice discarded gradients before FSDP2 assigns new ones, and queue the pass's end."""
        if not self._is_in_pass:
            self._is_in_pass = True
            self._update_hooks.gradients.on_gradient()
            self._forget_handled_overflow()
            torch_compat.queue_post_backward_callback(self._end_pass)

    def _on_overflow(self, reached: set[int]) -> None:
        super()._on_overflow(reached)
        self._overflowed = [self.flat.parameters[i] for i in reached if self.flat.shapes[i].numel()]

    @torch.no_grad()
    def _forget_handled_overflow(self) -> None:
        """Zero the NaN that an overflow has left, once the loop has cleared some of the gradients.

        One that no optimizer clears would be exchanged again, and spoil every later step.
        """
        gradients = [local_shard(p.grad) for p in self._overflowed if p.grad is not None]
        spoiled = [gradient for gradient in gradients if gradient.isnan().any()]
        if len(spoiled) < len(self._overflowed):
            torch_compat.zero_each(spoiled)
            self._overflowed = []

    @torch.no_grad()
    def _on_shard(self, group: Any, parameter: nn.Parameter) -> None:
        """Note a new gradient, and pass on those of a unit once it is complete."""
        if parameter in self._delivered:
            raise UsageError(
                f"{self.flat.names[self.flat.positions[parameter]]} has got a second gradient "
                "after its exchange had started. Use checkpoints with use_reentrant=False, and "
                "compute a penalty on the weights after the forward pass"
            )
        self._begin_pass()
        self._unsent.add(parameter)
        sends = torch_compat.fsdp2_requires_all_reduce(group)
        self._sends |= sends
        unit = self.flat.unit_ending_with.get(parameter)
        # Autograd itself calls this hook for a penalty on the shards, before FSDP2 does.
        if unit is None or torch_compat.is_accumulating_gradient():
            return
        if self.flat.device.type == "cuda":
            self._stream = torch.cuda.current_stream(self.flat.device)
        arrived = [p for p in unit if p in self._unsent and p.grad is not None]
        if sends:
            self._deliver(arrived)
        else:
            self.flat.adopt(arrived)

    def _deliver(self, parameters: Sequence[nn.Parameter]) -> None:
        """Give gradients to the exchange, which starts the buckets that they complete."""
        flat = self.flat
        if not self._delivered:
            self._prepare_residual()
            self.exchange.arm()
            self._factor = self._find_factor()
        self._delivered.update(parameters)
        flat.collect(parameters)
        unscaled = []
        for parameter in parameters:
            gradient_N = flat.get_gradient(parameter)
            # Top-k multiplies in a pass that it makes anyway.
            position = flat.positions[parameter]
            if not self.exchange.borrow_gradient(position, gradient_N, self._factor):
                unscaled.append(gradient_N)
        torch_compat.multiply_each(unscaled, self._factor)
        for parameter in parameters:
            flat.announce_gradient(parameter)

    def _find_factor(self) -> float:
        """Return the factor on each replica's gradient, by which their sum is that of HSDP."""
        has_divisor = set(map(torch_compat.fsdp2_has_own_divisor, self._groups))
        if len(has_divisor) > 1:
            raise UsageError(
                "exchange= needs set_gradient_divide_factor on all of the model's sharded modules, "
                "or on none"
            )
        # The script's own divisor is that of the sum over all ranks, and FSDP2 has applied it.
        return 1.0 if True in has_divisor else 1.0 / self.comm.size

    @torch.no_grad()
    def _end_pass(self) -> None:
        self._is_in_pass = False
        for name, parameter in self._frozen.items():
            if parameter.requires_grad and parameter.grad is not None:
                raise UsageError(
                    f"{name} was frozen when track was called, and exchange= cannot add it to a "
                    "sharded model. Freeze it only after track, or use hpctrain.attach"
                )
        if self._sends:
            self._sends = False
            self._finish_exchange()
        self._update_hooks.gradients.record()

    def _finish_exchange(self) -> None:
        """Exchange the remaining gradients, and wait for all sums. Collective."""
        flat = self.flat
        if self._stream:  # after `set_is_last_backward(False)`, FSDP2 has not waited for it
            torch.cuda.current_stream(flat.device).wait_stream(self._stream)
        # Replicas may reach different parameters. One that has reached all needs no answer.
        is_new = [p in self._unsent and p.grad is not None for p in flat.parameters]
        reached = np.array(is_new, np.uint8)
        agreement = self._aux_comm.iallreduce(reached, "max")
        unused = []
        if not all(is_new):
            agreement.wait()
            unused = np.flatnonzero(reached == 0).tolist()
        # An unused parameter keeps what an earlier pass has left, and sends zeros.
        earlier = {flat.parameters[i]: flat.parameters[i].grad for i in unused}
        for parameter in earlier:
            parameter.grad = None
        self._deliver([p for p in flat.parameters if p not in self._delivered])
        self._unsent.clear()
        self._delivered.clear()

        # This is a bool, or a flag on the GPU. Comparing it with `is` avoids a wait for the GPU.
        finite = self._finish_sums()
        agreement.wait()
        self.exchange.apply(keep=finite is not False, unreached=unused)
        if finite is False:  # an overflow spreads, so that a GradScaler skips the step
            flat.grads_P.fill_(math.nan)
        flat.attach_gradients()
        for parameter, gradient in earlier.items():
            parameter.grad = gradient
        self._note_exchange(unused, finite=finite)
        if self.clipping:
            self.clipping.record_unclipped_norm(flat.gradient_vectors[0], self._residual_scale)
        if self._order_observer:
            self._order_observer.agree(self._aux_comm)
            self._order_observer.close()
            self._order_observer = None

    def _on_update(self, step: OptimizerStep) -> None:
        unsent = self._unsent.intersection(optimizer_params(step.optimizer)) if self._unsent else ()
        if self._is_in_pass or any(parameter.grad is not None for parameter in unsent):
            raise UsageError(
                "the optimizer steps on gradients that the replicas have not averaged. Step after "
                "backward(), and call set_requires_all_reduce(True) before a step's last pass"
            )
        if self.clipping and self._rollback.pending and not self._rollback.has_applied:
            with torch.no_grad():  # the loop may have replaced `.grad` with clipped copies
                self.flat.adopt(p for p in self.flat.parameters if p.grad is not None)
            self.clipping.infer_clipping_factor(self.flat.gradient_vectors[0], step.optimizer)
        super()._on_update(step)

    def _restore_parameters(self, names: Set[str]) -> bool:
        return False  # the exchanged parameters never change
