"""A model that torch's `fully_shard` spreads over some ranks, attached to those that lie across.

    node 0   rank 0: part 0   rank 1: part 1        within a node: torch gathers parameters and
    node 1   rank 2: part 0   rank 3: part 1        leaves each rank the mean of its part's gradient
                     |                |
               between nodes, part by part: the exchange

Every rank sends what it holds of the gradient, and so the nodes together send it once. It does that
when the backward pass has ended: nothing hides behind it. Memory: two copies of the rank's part.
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
    """How a model lies over the ranks."""

    inside: Communicator
    """Those that hold it together with this one."""
    across: Communicator
    """Those that hold the same part of it."""


def over_ranks(module: nn.Module, comm: Communicator) -> Spread:
    """Collective. How a model lies over ranks, of which each may hold all of it.

    Raises:
        UsageError: it is spread in a way that the exchange cannot take.
    """
    parts: list[Any] = list(filter(is_spread, module.parameters()))
    if not parts:
        return Spread(comm.split_by(range(comm.size)), comm)
    if len(parts) < len(list(module.parameters())):
        raise UsageError(
            "fully_shard has spread some of the model's parameters and not others; call it on the "
            "whole model too, without ignored_params"
        )
    mesh = parts[0].device_mesh
    if mesh.ndim != 1 or any(part.device_mesh != mesh for part in parts):
        raise UsageError(
            "fully_shard spreads this model over a mesh of several dimensions; give it that of one "
            "node, fully_shard(module, mesh=hpctrain.node_mesh()): hpctrain goes between the nodes"
        )
    first = torch.tensor(comm.rank, device=parts[0].device)
    dist.all_reduce(first, dist.ReduceOp.MIN, mesh.get_group())
    inside = comm.split(int(first), comm.rank)
    found = comm.split(mesh.get_local_rank(), int(first))
    assert inside is not None
    assert found is not None
    if found.size * inside.size != comm.size:
        raise UsageError(
            f"the ranks hold the model in groups of different sizes (this one in {inside.size} "
            f"parts, of {comm.size} ranks); start as many ranks on every node"
        )
    return Spread(inside, found)


class LocalParts:
    """What a rank holds of a spread model, as a module of its own. Local.

    Of a model that it holds as a whole that is the model, and no method has anything to do.

    Attributes:
        module: Its parameters are copies, its buffers the model's own.
        held: These parameters, each with the part of the model that it stands for.
    """

    def __init__(self, whole: nn.Module) -> None:
        self.held: dict[nn.Parameter, Any] = {}
        self.module = self._whole = whole
        if not any(map(is_spread, whole.parameters())):
            return
        self.module = nn.Module()
        for name, part in whole.named_parameters():
            held = nn.Parameter(local_part(part).clone(), part.requires_grad)
            _place(self.module, name).register_parameter(name.rpartition(".")[2], held)
            self.held[held] = part
        for name, layer in whole.named_modules():  # also those that the model assigns later
            torch_compat.share_buffers(layer, _place(self.module, f"{name}.".lstrip(".")))

    @torch.no_grad()
    def refresh(self) -> None:
        """Take over the model's parameters."""
        for held, part in self.held.items():
            held.copy_(part.to_local())

    @torch.no_grad()
    def write_back(self) -> None:
        """Copy these parameters into the model's shards, and drop its gathered copies."""
        if self.held:
            reshard(self._whole)
        for held, part in self.held.items():
            part.to_local().copy_(held)

    @torch.no_grad()
    def take_gradients(self) -> None:
        """Every `.grad` becomes this rank's part of the model's."""
        for held, part in self.held.items():
            held.requires_grad_(part.requires_grad)  # the loop may freeze and unfreeze
            held.grad = None if part.grad is None else part.grad.to_local()

    def give_gradients(self) -> None:
        """The opposite."""
        for held, part in self.held.items():
            part.grad = None if held.grad is None else spread_like(part, held.grad)

    def drop_gradients(self) -> None:
        """The model has none, also while torch has put whole parameters into the parts' places."""
        for part in self.held.values():
            part.grad = None


class ShardedModel(AttachedModel):
    """Averages the gradients of a spread model over the ranks that hold the same part of it.

    Args:
        module: The model.
        spread: How it lies over the ranks.
        passes: Of the ranks that hold the same part.
        optimizer, config, scale: As of `AttachedModel`.
    """

    inside: Communicator

    def __init__(
        self,
        module: nn.Module,
        spread: Spread,
        passes: Passes,
        optimizer: torch.optim.Optimizer,
        config: ExchangeConfig,
        scale: Callable[[], float] | None = None,
    ) -> None:
        self._passes = passes
        self._parts = LocalParts(module)
        self.inside = spread.inside
        super().__init__(
            self._parts.module,
            optimizer,
            config,
            spread.across,
            passes.on_gradient,
            passes.counts_here,
            scale,
        )
        self.given = module
        self._hooks.append(module.register_forward_hook(self._watch_output))

    def trained(self) -> list[Tensor]:
        """Local. As `AttachedModel.trained`, of what this rank holds."""
        self._parts.refresh()
        return super().trained()

    @torch.no_grad()
    def take_from(self, root: int) -> None:
        """Collective. Overwrite parameters and buffers with those of rank `root`."""
        self._parts.refresh()
        self.flat.broadcast(self.comm, root)
        self._parts.write_back()
        text, tensors = pack(self.optimizer.state_dict(), "the optimizer's state")
        if not all_equal(self.comm, text.encode()):
            raise UsageError(
                "the optimizers of the nodes differ in step size or in what they remember; load "
                "the same checkpoint on all ranks before hpctrain.attach"
            )
        for tensor in tensors:
            tensor.copy_(from_root(self.comm, tensor, "the optimizer's state", root))

    def _owed(self) -> State:
        return by_slot(super()._owed(), self.inside.rank)

    def _owe(self, state: State) -> None:
        """Local. As `AttachedModel._owe`; lost where other ranks hold the model together."""
        self._parts.refresh()
        super()._owe(of_slot(state, self.inside.rank))

    def add(self, parameters: list[nn.Parameter], factor: float) -> None:
        """Local. Refuse parameters that are new in the module.

        Raises:
            UsageError: says what to do.
        """
        raise UsageError(
            f"{len(parameters)} parameter(s) of this model of fully_shard were made after "
            "hpctrain.attach; make them before fully_shard"
        )

    def average(self, counted: tuple[int, int], here: tuple[int, int], ranks: list[int]) -> None:
        """Collective. As `AttachedModel.average`, of the model's own gradients."""
        super().average(counted, here, ranks)
        self._parts.give_gradients()

    def _watch_output(self, module: nn.Module, inputs: Any, output: Any) -> Any:
        """Hook of the model: a backward pass begins at what it returns."""
        for tensor in tensors_of(output):
            if isinstance(tensor, Tensor) and tensor.requires_grad:
                tensor.register_hook(self._begin)
        return torch_compat.tree_map_only(Tensor, self._weighted, output)

    def _weighted(self, output: Tensor) -> Tensor:
        """What the loop gets, whose gradient is weighted where it enters the model.

        The model may have made other outputs of the same tensor, as a loss of the logits.
        """
        if not output.requires_grad:
            return output
        outside: Tensor = _Weighted.apply(output, self._passes)
        return outside

    def _begin(self, gradient: Tensor) -> None:
        """Hook of the model's output, before or after torch's own one there."""
        if not self._passes.unfinished and not self._passes.accumulating:
            at_end_of_pass(self._parts.take_gradients)
        with torch.no_grad():
            self._reached((gradient,))

    def _set_aside(self) -> None:
        """Local. As `AttachedModel._set_aside`, of the model's own gradients."""
        self._parts.take_gradients()
        super()._set_aside()
        self._parts.drop_gradients()


class _Weighted(torch.autograd.Function):
    """The same memory, whose gradient is multiplied by `Passes.pending`.

    A view with a hook would lose the hook where the loop changes it in place.
    """

    @staticmethod
    def forward(ctx: Any, output: Tensor, passes: Passes) -> Tensor:
        ctx.passes = passes
        return output.detach()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient * ctx.passes.pending, None


def _place(root: nn.Module, name: str) -> nn.Module:
    """The submodule to which a dotted name belongs; made where it is missing."""
    for part in name.split(".")[:-1]:
        if part not in torch_compat.child_dict(root):
            root.add_module(part, nn.Module())
        root = root.get_submodule(part)
    return root
