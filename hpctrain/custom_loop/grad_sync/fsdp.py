"""Gradient averaging between nodes for a model that FSDP2 (`fully_shard`) shards within each node.

    node 0   rank 0: shard 0   rank 1: shard 1    within a node: torch all-gathers parameters and
    node 1   rank 2: shard 0   rank 3: shard 1    reduce-scatters gradients
                     |                 |
        between nodes, shard by shard: hpctrain's gradient exchange

Every rank sends its gradient shard, so each node sends the full gradient once. The exchange starts
after the backward pass and does not overlap with it. Memory: two copies of the rank's shard.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from hpctrain import torch_compat
from hpctrain.custom_loop.core.collectives import broadcast_object, equal_on_all_ranks
from hpctrain.custom_loop.core.multi_optimizer import unwrap_optimizers
from hpctrain.custom_loop.grad_sync.backward_hooks import (
    BackwardCoordinator,
)
from hpctrain.custom_loop.grad_sync.gradient_reducer import GradientReducer
from hpctrain.custom_loop.updates.hooks import UpdateHooks
from hpctrain.data.loading.nested_batch import iter_leaves
from hpctrain.errors import UsageError
from hpctrain.exchange import ExchangeConfig
from hpctrain.optimizer.weight_copies import moving_weight_copies
from hpctrain.params import dtensor
from hpctrain.params.state_serialization import serialize
from hpctrain.state import State
from hpctrain.transport.communicator import Communicator


@dataclass(frozen=True)
class FsdpCommunicators:
    """The two communicators of a sharded model: within one replica, and across the replicas."""

    shard_comm: Communicator
    """The ranks that hold one copy of the model together with this rank."""
    replica_comm: Communicator
    """The ranks that hold the same shard as this rank."""
    process_group: dist.ProcessGroup | None = None
    """FSDP's own group of the ranks of `shard_comm`, if the model is sharded."""


def build_fsdp_communicators(module: nn.Module, comm: Communicator) -> FsdpCommunicators:
    """Split `comm` into the ranks that share one FSDP2 model copy, and those with equal shards.

    In an unsharded model every rank is a replica by itself. Collective.

    Raises:
        UsageError: The model is partly sharded, or its mesh is not 1-D and of equal size
            everywhere.
    """
    sharded: list[Any] = list(filter(dtensor.is_dtensor, module.parameters()))
    if not sharded:
        return FsdpCommunicators(comm.split_by(range(comm.size)), comm)
    if len(sharded) < len(list(module.parameters())):
        raise UsageError(
            "fully_shard has sharded some of the model's parameters and not others; call it on the "
            "whole model too, without ignored_params"
        )
    mesh = sharded[0].device_mesh
    if mesh.ndim != 1 or any(param.device_mesh != mesh for param in sharded):
        raise UsageError(
            "fully_shard shards this model over a mesh of several dimensions; use fully_shard("
            "module, mesh=hpctrain.node_mesh()), and hpctrain synchronizes between the nodes"
        )
    # The lowest rank of each mesh identifies its copy of the model.
    first = torch.tensor(comm.rank, device=sharded[0].device)
    dist.all_reduce(first, dist.ReduceOp.MIN, mesh.get_group())
    shard_comm = comm.split(int(first), comm.rank)
    replica_comm = comm.split(mesh.get_local_rank(), int(first))
    assert shard_comm is not None
    assert replica_comm is not None
    if replica_comm.size * shard_comm.size != comm.size:
        raise UsageError(
            f"the ranks hold the model in groups of different sizes (this one in {shard_comm.size} "
            f"parts, of {comm.size} ranks); start the same number of ranks on every node"
        )
    return FsdpCommunicators(shard_comm, replica_comm, mesh.get_group())


class LocalShardModule:
    """A plain `nn.Module` with copies of this rank's parameter shards of an FSDP2 model.

    This "mirror" lets code that expects ordinary tensors work on DTensor parameters. All methods
    are local. For an unsharded model the mirror is the model itself, and the methods do nothing.

    Attributes:
        module: The mirror. Its parameters are copies of the shards; its buffers are the model's.
        sharded_params: Maps each parameter of the mirror to the model's DTensor parameter.
    """

    def __init__(self, model: nn.Module) -> None:
        self.sharded_params: dict[nn.Parameter, Any] = {}
        self.module = self._model = model
        if not any(map(dtensor.is_dtensor, model.parameters())):
            return
        self.module = nn.Module()
        for name, sharded in model.named_parameters():
            mirror = nn.Parameter(dtensor.local_shard(sharded).clone(), sharded.requires_grad)
            parent = _get_or_add_parent_module(self.module, name)
            parent.register_parameter(name.rpartition(".")[2], mirror)
            self.sharded_params[mirror] = sharded
        for name, layer in model.named_modules():  # includes buffers assigned later
            member_prefix = f"{name}." if name else ""
            mirror_layer = _get_or_add_parent_module(self.module, member_prefix)
            torch_compat.share_module_buffers(layer, mirror_layer)

    @torch.no_grad()
    def copy_params_from_fsdp(self) -> None:
        """Copy this rank's shards of the FSDP2 parameters into their plain-tensor copies."""
        for mirror, sharded in self.sharded_params.items():
            mirror.copy_(sharded.to_local())

    @torch.no_grad()
    def copy_params_to_fsdp(self) -> None:
        """Reshard the FSDP2 model, and write the plain-tensor copies back into its shards."""
        if self.sharded_params:
            dtensor.reshard_fsdp2_parameters(self._model)
        for mirror, sharded in self.sharded_params.items():
            sharded.to_local().copy_(mirror)

    @torch.no_grad()
    def take_grads_from_fsdp(self) -> None:
        """Point each plain parameter copy's `.grad` at the local shard of the FSDP2 gradient."""
        for mirror, sharded in self.sharded_params.items():
            mirror.requires_grad_(sharded.requires_grad)  # the loop may freeze and unfreeze
            mirror.grad = None if sharded.grad is None else sharded.grad.to_local()

    def assign_grads_to_fsdp(self) -> None:
        """Assign the plain-tensor copies' gradients to the FSDP2 parameters, as DTensors."""
        for mirror, sharded in self.sharded_params.items():
            grad = mirror.grad
            sharded.grad = None if grad is None else dtensor.dtensor_like(sharded, grad)

    def clear_model_grads(self) -> None:
        """Set the sharded parameters' `.grad` to None, even while FSDP has the model unsharded."""
        for sharded in self.sharded_params.values():
            sharded.grad = None


class FsdpGradientReducer(GradientReducer):
    """Averages an FSDP2 model's gradients over the ranks that hold the same shard.

    Args:
        module: The sharded model.
        layout: Its communicators.
        coordinator: The backward coordinator of the ranks that hold the same shard.
        optimizer, config, hooks: See `GradientReducer`.
    """

    shard_comm: Communicator
    _coordinator: BackwardCoordinator

    def __init__(
        self,
        module: nn.Module,
        layout: FsdpCommunicators,
        coordinator: BackwardCoordinator,
        optimizer: torch.optim.Optimizer,
        config: ExchangeConfig,
        hooks: UpdateHooks,
    ) -> None:
        self._shards = LocalShardModule(module)
        self.shard_comm = layout.shard_comm
        mirror = self._shards.module
        super().__init__(mirror, optimizer, config, layout.replica_comm, coordinator, hooks)
        self.user_model = module
        self._hooks.append(module.register_forward_hook(self._register_output_grad_hooks))

    def trainable_tensors(self) -> list[Tensor]:
        """Return the current values of this rank's trainable shards. Local."""
        self._shards.copy_params_from_fsdp()
        return super().trainable_tensors()

    @torch.no_grad()
    def broadcast_model_state(self, root: int) -> None:
        """Broadcast parameter shards, buffers and optimizer state from rank `root`. Collective."""
        self._shards.copy_params_from_fsdp()
        self.flat.broadcast(self.comm, root)
        with moving_weight_copies(unwrap_optimizers(self.optimizer)):
            self._shards.copy_params_to_fsdp()
        text, tensors = serialize(self.optimizer.state_dict(), "the optimizer's state")
        if not equal_on_all_ranks(self.comm, text.encode()):
            raise UsageError(
                "the optimizers of the nodes differ in their learning rate or their state; load "
                "the same checkpoint on all ranks before hpctrain.attach"
            )
        for tensor in tensors:
            tensor.copy_(broadcast_object(self.comm, tensor, "the optimizer's state", root))

    def error_feedback_state(self) -> State:
        """Return the gradient compression error that is still to be sent, for a checkpoint. Local.

        This error-feedback residual is keyed by the index of this rank's FSDP shard.
        """
        state = super().error_feedback_state()
        return dtensor.prefix_keys_with_shard_id(state, self.shard_comm.rank)

    def load_error_feedback_state(self, state: State) -> None:
        """Restore this FSDP shard's error-feedback residual from a checkpoint. Local.

        The residual is the gradient compression error that is still to be sent. It is dropped if
        the sharding has changed.
        """
        self._shards.copy_params_from_fsdp()
        super().load_error_feedback_state(dtensor.select_shard_state(state, self.shard_comm.rank))

    def add_parameters(self, parameters: list[nn.Parameter], factor: float) -> None:
        """Raise `UsageError`: parameters cannot be added to a sharded model after `attach`.

        Local.
        """
        raise UsageError(
            f"{len(parameters)} parameter(s) of this sharded model were made after "
            "hpctrain.attach; make them before fully_shard"
        )

    def _hand_over_gradients(self) -> None:
        self._shards.assign_grads_to_fsdp()
        super()._hand_over_gradients()

    def _script_parameter(self, parameter: nn.Parameter) -> Tensor:
        sharded: Tensor = self._shards.sharded_params.get(parameter, parameter)
        return sharded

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
        if not self._coordinator.in_backward and not self._coordinator.accumulating:
            torch_compat.queue_post_backward_callback(self._shards.take_grads_from_fsdp)
        # The result is not needed, since `_ScaleGradient` applies the weight.
        with torch.no_grad():
            self._accumulate_grad_pre_hook((gradient,))

    def _stash_gradients(self) -> None:
        """Stash the sharded model's existing gradients and clear them for the new pass. Local."""
        self._shards.take_grads_from_fsdp()
        super()._stash_gradients()
        self._shards.clear_model_grads()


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


def _get_or_add_parent_module(root: nn.Module, name: str) -> nn.Module:
    """Return the submodule that owns a dotted parameter name, creating missing modules."""
    for part in name.split(".")[:-1]:
        if part not in torch_compat.child_dict(root):
            root.add_module(part, nn.Module())
        root = root.get_submodule(part)
    return root
