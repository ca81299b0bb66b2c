"""Gradient averaging between nodes for a model that FSDP2 (`fully_shard`) shards within each node.

    node 0   rank 0: shard 0   rank 1: shard 1    within a node: torch all-gathers parameters and
    node 1   rank 2: shard 0   rank 3: shard 1    reduce-scatters gradients
                     |                 |
        between nodes, shard by shard: hpctrain's gradient exchange

Every rank sends its gradient shard, so each node sends the full gradient once. The exchange starts
after the backward pass and does not overlap with it. Memory: two copies of the rank's shard.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from hpctrain import torch_compat
from hpctrain.custom_loop.collectives import all_equal, from_root
from hpctrain.custom_loop.grad_sync.backward_hooks import Passes, at_end_of_pass
from hpctrain.custom_loop.grad_sync.reducer import AttachedModel
from hpctrain.data.nested_batch import tensors_of
from hpctrain.errors import UsageError
from hpctrain.exchange import ExchangeConfig
from hpctrain.models.dtensor import by_slot, is_spread, local_part, of_slot, reshard, spread_like
from hpctrain.models.state_serialization import pack
from hpctrain.state import State
from hpctrain.transport.communicator import Communicator


@dataclass(frozen=True)
class Spread:
    """The two communicators of a sharded model: within one replica, and across the replicas."""

    inside: Communicator
    """The ranks that hold one copy of the model together with this rank."""
    across: Communicator
    """The ranks that hold the same shard as this rank."""


def over_ranks(module: nn.Module, comm: Communicator) -> Spread:
    """Split `comm` according to the model's FSDP2 mesh. Collective.

    In an unsharded model every rank is a replica by itself.

    Raises:
        UsageError: The model is partly sharded, or its mesh is not 1-D and of equal size
            everywhere.
    """
    sharded: list[Any] = list(filter(is_spread, module.parameters()))
    if not sharded:
        return Spread(comm.split_by(range(comm.size)), comm)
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
    first = torch.tensor(comm.rank, device=sharded[0].device)
    dist.all_reduce(first, dist.ReduceOp.MIN, mesh.get_group())
    shard_comm = comm.split(int(first), comm.rank)
    replica_comm = comm.split(mesh.get_local_rank(), int(first))
    assert shard_comm is not None
    assert replica_comm is not None
    if replica_comm.size * shard_comm.size != comm.size:
        raise UsageError(
            f"the ranks hold the model in groups of different sizes (this one in {shard_comm.size} "
            f"parts, of {comm.size} ranks); start as many ranks on every node"
        )
    return Spread(shard_comm, replica_comm)


class LocalParts:
    """A plain module that mirrors this rank's shards of an FSDP2 model. All methods are local.

    For an unsharded model the mirror is the model itself, and the methods do nothing.

    Attributes:
        module: The mirror. Its parameters are copies of the shards; its buffers are the model's.
        sharded_params: Maps each parameter of the mirror to the model's DTensor parameter.
    """

    def __init__(self, model: nn.Module) -> None:
        self.held: dict[nn.Parameter, Any] = {}
        self.module = self._whole = model
        if not any(map(is_spread, model.parameters())):
            return
        self.module = nn.Module()
        for name, sharded in model.named_parameters():
            mirror = nn.Parameter(local_part(sharded).clone(), sharded.requires_grad)
            _place(self.module, name).register_parameter(name.rpartition(".")[2], mirror)
            self.held[mirror] = sharded
        for name, layer in model.named_modules():  # includes buffers assigned later
            torch_compat.share_buffers(layer, _place(self.module, f"{name}.".lstrip(".")))

    @torch.no_grad()
    def refresh(self) -> None:
        """Copy the model's parameter shards into the mirror module."""
        for mirror, sharded in self.held.items():
            mirror.copy_(sharded.to_local())

    @torch.no_grad()
    def write_back(self) -> None:
        """Copy the mirror's parameters into the model's shards, and reshard the model."""
        if self.held:
            reshard(self._whole)
        for mirror, sharded in self.held.items():
            sharded.to_local().copy_(mirror)

    @torch.no_grad()
    def take_gradients(self) -> None:
        """Point the mirror's `.grad` tensors at the local shards of the model's gradients."""
        for mirror, sharded in self.held.items():
            mirror.requires_grad_(sharded.requires_grad)  # the loop may freeze and unfreeze
            mirror.grad = None if sharded.grad is None else sharded.grad.to_local()

    def give_gradients(self) -> None:
        """Set the model's gradients to the mirror's, wrapped as DTensors."""
        for mirror, sharded in self.held.items():
            sharded.grad = None if mirror.grad is None else spread_like(sharded, mirror.grad)

    def drop_gradients(self) -> None:
        """Set the sharded parameters' `.grad` to None, even while FSDP has the model unsharded."""
        for sharded in self.held.values():
            sharded.grad = None


class ShardedModel(AttachedModel):
    """Averages an FSDP2 model's gradients over the ranks that hold the same shard.

    Args:
        module: The sharded model.
        layout: Its communicators.
        coordinator: The backward coordinator of the ranks that hold the same shard.
        optimizer, config, scale: See `GradientReducer`.
    """

    inside: Communicator

    def __init__(
        self,
        module: nn.Module,
        layout: Spread,
        coordinator: Passes,
        optimizer: torch.optim.Optimizer,
        config: ExchangeConfig,
        scale: Callable[[], float] | None = None,
    ) -> None:
        self._parts = LocalParts(module)
        self.inside = layout.inside
        super().__init__(self._parts.module, optimizer, config, layout.across, coordinator, scale)
        self.given = module
        self._hooks.append(module.register_forward_hook(self._watch_output))

    def trained(self) -> list[Tensor]:
        """Return the current values of this rank's trainable shards. Local."""
        self._parts.refresh()
        return super().trained()

    @torch.no_grad()
    def take_from(self, root: int) -> None:
        """Broadcast parameter shards, buffers and optimizer state from rank `root`. Collective."""
        self._parts.refresh()
        self.flat.broadcast(self.comm, root)
        self._parts.write_back()
        text, tensors = pack(self.optimizer.state_dict(), "the optimizer's state")
        if not all_equal(self.comm, text.encode()):
            raise UsageError(
                "the optimizers of the nodes differ in their learning rate or their state; load "
                "the same checkpoint on all ranks before hpctrain.attach"
            )
        for tensor in tensors:
            tensor.copy_(from_root(self.comm, tensor, "the optimizer's state", root))

    def _owed(self) -> State:
        """Return the error-feedback residual, keyed by this rank's shard index. Local."""
        return by_slot(super()._owed(), self.inside.rank)

    def _owe(self, state: State) -> None:
        """Restore this shard's residual; it is dropped if the sharding has changed. Local."""
        self._parts.refresh()
        super()._owe(of_slot(state, self.inside.rank))

    def add(self, parameters: list[nn.Parameter], factor: float) -> None:
        """Raise `UsageError`: parameters cannot be added to a sharded model after `attach`.

        Local.
        """
        raise UsageError(
            f"{len(parameters)} parameter(s) of this model of fully_shard were made after "
            "hpctrain.attach; make them before fully_shard"
        )

    def average(
        self, totals: tuple[int, int], local_counts: tuple[int, int], rank_counts: list[int]
    ) -> None:
        """Average the gradient shards across replicas and hand them back to the model.

        Collective.
        """
        super().average(totals, local_counts, rank_counts)
        self._parts.give_gradients()

    def _watch_output(self, module: nn.Module, inputs: Any, output: Any) -> Any:
        """Register backward hooks on the model's outputs, where its backward pass begins."""
        for tensor in tensors_of(output):
            if isinstance(tensor, Tensor) and tensor.requires_grad:
                tensor.register_hook(self._begin)
        return torch_compat.tree_map_only(Tensor, self._weighted, output)

    def _weighted(self, output: Tensor) -> Tensor:
        """Wrap an output so that its gradient is scaled by the loss weight on entering the model.

        The wrapper is a new tensor because other outputs may depend on this one, as a loss does on
        the logits, and their gradients must not be scaled twice.
        """
        if not output.requires_grad:
            return output
        wrapped: Tensor = _Weighted.apply(output, self._passes)
        return wrapped

    def _begin(self, gradient: Tensor) -> None:
        """Start the reducer's backward pass; may run before or after FSDP's own output hook."""
        if not self._passes.unfinished and not self._passes.accumulating:
            at_end_of_pass(self._parts.take_gradients)
        with torch.no_grad():
            self._reached((gradient,))

    def _set_aside(self) -> None:
        """Stash the sharded model's existing gradients and clear them for the new pass. Local."""
        self._parts.take_gradients()
        super()._set_aside()
        self._parts.drop_gradients()


class _Weighted(torch.autograd.Function):
    """Identity function whose backward pass multiplies by `BackwardCoordinator.grad_scale`.

    A view with a hook would not do: it loses the hook if the loop modifies it in place.
    """

    @staticmethod
    def forward(ctx: Any, output: Tensor, passes: Passes) -> Tensor:
        ctx.passes = passes
        return output.detach()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient * ctx.passes.pending, None


def _place(root: nn.Module, name: str) -> nn.Module:
    """Return the submodule that owns a dotted parameter name, creating missing modules."""
    for part in name.split(".")[:-1]:
        if part not in torch_compat.child_dict(root):
            root.add_module(part, nn.Module())
        root = root.get_submodule(part)
    return root
