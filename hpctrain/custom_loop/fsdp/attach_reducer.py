"""The gradient reducer of `hpctrain.attach` for a model that FSDP2 shards within each node.

The exchange starts after the backward pass, so a layer may get gradients at any time in that pass.
`track_reducer.py` overlaps the two.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

import torch
from torch import Tensor, nn

from hpctrain import torch_compat
from hpctrain.custom_loop.core.collectives import broadcast_object, equal_on_all_ranks
from hpctrain.custom_loop.core.multi_optimizer import unwrap_optimizers
from hpctrain.custom_loop.fsdp.layout import FsdpCommunicators
from hpctrain.custom_loop.fsdp.shard_exchange import ShardExchange
from hpctrain.custom_loop.grad_sync.backward_hooks import BackwardCoordinator
from hpctrain.custom_loop.grad_sync.gradient_reducer import GradientReducer
from hpctrain.custom_loop.updates.hooks import UpdateHooks
from hpctrain.data.loading.nested_batch import iter_leaves
from hpctrain.errors import UsageError
from hpctrain.exchange import ExchangeConfig
from hpctrain.optimizer.weight_copies import moving_weight_copies
from hpctrain.params.dtensor import local_shard
from hpctrain.params.fsdp_shards import FsdpShards
from hpctrain.params.state_serialization import serialize
from hpctrain.state import JUDGES_SHARDS, State
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.gpu_assignment import check_gpu_sharing


class FsdpGradientReducer(ShardExchange, GradientReducer):
    """Averages an FSDP2 model's gradients over the ranks that hold the same shard.

    Args:
        module: The sharded model.
        layout: Its communicators.
        coordinator: The backward coordinator of the ranks that hold the same shard.
        optimizer, config, hooks: See `GradientReducer`.
    """

    flat: FsdpShards
    shard_comm: Communicator
    _coordinator: BackwardCoordinator
    _judges_shards = False
    """True in a stored run whose residuals and bases follow the shapes of the shards."""

    def __init__(
        self,
        module: nn.Module,
        layout: FsdpCommunicators,
        coordinator: BackwardCoordinator,
        optimizer: torch.optim.Optimizer,
        config: ExchangeConfig,
        hooks: UpdateHooks,
    ) -> None:
        self._layout = layout
        self.shard_comm = layout.shard_comm
        super().__init__(module, optimizer, config, layout.replica_comm, coordinator, hooks)
        self._hooks.append(module.register_forward_hook(self._register_output_grad_hooks))

    def register_grad_hooks(self, parameters: Iterable[nn.Parameter]) -> None:
        """Watch FSDP2 assign the gradients, since autograd does not reach the shards. Local."""
        for parameter in parameters:
            if parameter.is_floating_point() or parameter.is_complex():
                self.parameters.append(parameter)
                self._grad_nodes[parameter] = None
            if parameter.requires_grad:
                self._hooks.append(parameter.register_post_accumulate_grad_hook(self._on_shard))

    def trainable_tensors(self) -> list[Tensor]:
        """Return this rank's trainable shards. Local."""
        return [local_shard(p) for p in self.parameters if p.requires_grad or p in self._bucketed]

    @torch.no_grad()
    def broadcast_model_state(self, root: int) -> None:
        """Broadcast parameter shards, buffers and optimizer state from rank `root`. Collective."""
        check_gpu_sharing(self.comm, self.flat.device)
        with moving_weight_copies(unwrap_optimizers(self.optimizer)):
            self.flat.broadcast(self.comm, root)
        text, tensors = serialize(self.optimizer.state_dict(), "the optimizer's state")
        if not equal_on_all_ranks(self.comm, text.encode()):
            raise UsageError(
                "the optimizers of the nodes differ in their learning rate or their state; load "
                "the same checkpoint on all ranks before hpctrain.attach"
            )
        for tensor in tensors:
            tensor.copy_(broadcast_object(self.comm, tensor, "the optimizer's state", root))

    def restore_buckets(self, saved: State, exchanged: Collection[str]) -> None:
        if saved.counters.get(JUDGES_SHARDS):
            self._judges_shards = True
            self.exchange.close()
            self._build_grad_exchange(self.flat.parameters)
        super().restore_buckets(saved, exchanged)

    def error_feedback_state(self) -> State:
        state = super().error_feedback_state()
        if self._judges_shards:
            state.counters[JUDGES_SHARDS] = True
        return state

    def load_error_feedback_state(self, state: State) -> None:
        if self._judges_shards and self._shard_index:
            # The checkpoint has the first shard's order, from which that of a smaller one differs.
            state = State(state.tensors, state.counters | {"layout": ",".join(self.flat.names)})
        super().load_error_feedback_state(state)

    def add_parameters(self, parameters: list[nn.Parameter], factor: float) -> None:
        """Raise `UsageError`: parameters cannot be added to a sharded model after `attach`.

        Local.
        """
        raise UsageError(
            f"{len(parameters)} parameter(s) of this sharded model were made after "
            "hpctrain.attach; make them before fully_shard"
        )

    def _flatten(self, parameters: list[nn.Parameter]) -> FsdpShards:
        comes_last = self._config.comes_last
        return FsdpShards(
            self.user_model, comes_last, parameters, judges_shards=self._judges_shards
        )

    @torch.no_grad()
    def _on_shard(self, parameter: nn.Parameter) -> None:
        """Move a complete unit's gradients into the vector, which frees FSDP2's buffer."""
        unit = self.flat.unit_ending_with.get(parameter, ())
        self.flat.adopt(p for p in unit if p.grad is not None)

    def _register_output_grad_hooks(self, module: nn.Module, inputs: Any, output: Any) -> Any:
        """Register backward hooks on the model's outputs, where its backward pass begins."""
        for tensor in iter_leaves(output):
            if isinstance(tensor, Tensor) and tensor.requires_grad:
                tensor.register_hook(self._on_backward_start)
        return torch_compat.tree_map_only(Tensor, self._scale_output_grad, output)

    def _scale_output_grad(self, output: Tensor) -> Tensor:
        """Wrap an output so that its gradient is scaled by the loss weight on entering the model.

        The wrapper is a new tensor because other outputs may depend on this one, as a loss does on
        the logits, and their gradients must not be scaled twice.
        """
        if not output.requires_grad:
            return output
        wrapped: Tensor = _ScaleGradient.apply(output, self._coordinator)
        return wrapped

    def _on_backward_start(self, gradient: Tensor) -> None:
        """Prepare for gradient averaging when the backward pass reaches the model's outputs.

        This tensor hook may run before or after FSDP's own hook on the same output.
        """
        # The result is not needed, since `_ScaleGradient` applies the weight.
        with torch.no_grad():
            self._accumulate_grad_pre_hook((gradient,))


class _ScaleGradient(torch.autograd.Function):
    """Identity function whose backward pass multiplies by `BackwardCoordinator.grad_scale`.

    A view with a hook would not do: it loses the hook if the loop modifies it in place.
    """

    @staticmethod
    def forward(ctx: Any, output: Tensor, coordinator: BackwardCoordinator) -> Tensor:
        ctx.coordinator = coordinator
        return output.detach()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient * ctx.coordinator.grad_scale, None
