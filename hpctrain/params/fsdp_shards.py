"""This rank's shards of an FSDP2 model, in the form that exchanges and synchronization rules take.

The parameters stay where FSDP2 has put them, and are only numbered as one vector. For an exchange,
the gradients do lie in one. FSDP2 reduce-scatters those of each unit, which is what one call of
`fully_shard` has sharded, into a new buffer. They are moved into the vector with one copy. Each
`.grad` then wraps a view of the vector, and the buffer is freed at once.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from hpctrain import torch_compat
from hpctrain.errors import ConfigError
from hpctrain.params import dtensor
from hpctrain.params.checksum import combined_tensor_checksum
from hpctrain.params.flat import FedFlatModel
from hpctrain.params.rank_consistency_check import check_shapes_match_on_ranks
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.tensor_collectives import TensorCollectives


class FsdpShards(FedFlatModel):
    """A `FlatModel` of this rank's shards, without a vector of parameters.

    `parameters` are the script's DTensors, and `shapes` are those of their local shards. All
    methods but `broadcast` are local.

    Args:
        module: The sharded model.
        comes_last: See `FlatModel`. Only an exchange gives it, and gets a vector of gradients.
        held: See `FlatModel`.
        comes_first: The parameters to place before the others that `comes_last` treats alike.
        judges_shards: True if the exchange must take each shard for a whole parameter.

    Attributes:
        unit_ending_with: The parameters of each unit, by the one that FSDP2 reports last.
    """

    def __init__(
        self,
        module: nn.Module,
        comes_last: Callable[[torch.Size], bool] | None = None,
        held: Collection[nn.Parameter] | None = None,
        *,
        comes_first: Collection[nn.Parameter] = (),
        judges_shards: bool = False,
    ) -> None:
        dtensor.reshard_fsdp2_parameters(module)
        self._comes_first = set(comes_first)
        self._judges_shards = judges_shards
        self._has_gradients = comes_last is not None
        self._given_gradients: dict[nn.Parameter, weakref.ref[Tensor]] = {}
        """The DTensors that wrap a view of the vector, and that the script may have kept."""
        self._collected: set[nn.Parameter] = set()
        """The parameters whose gradients `grads_P` holds for the exchange."""
        super().__init__(module, comes_last, held, allows_bfloat16=True)
        self.unit_ending_with: dict[nn.Parameter, list[nn.Parameter]] = {}
        for group in torch_compat.fsdp2_groups(dtensor.fsdp2_modules(module)):
            if unit := [p for p in torch_compat.fsdp2_parameters(group) if p in self.positions]:
                self.unit_ending_with[unit[-1]] = unit

    @property
    def params_P(self) -> Tensor:
        """Raises `ConfigError`, because the shards of the parameters lie in no common vector."""
        raise ConfigError(
            "this exchange reads the parameters as one vector, which a sharded model does not "
            "have. Use Dense() or Topk()"
        )

    def _check_parameters(
        self, named: list[tuple[str, nn.Parameter]], allows_bfloat16: bool
    ) -> None:
        if self._has_gradients:
            super()._check_parameters(named, allows_bfloat16)
            return
        for item in named:  # without a vector of gradients, they need not share a dtype
            super()._check_parameters([item], allows_bfloat16)

    def _whole_shape(self, parameter: nn.Parameter) -> torch.Size:
        return dtensor.local_shard(parameter).shape if self._judges_shards else parameter.shape

    def _is_placed_later(self, parameter: nn.Parameter) -> bool:
        return parameter not in self._comes_first

    def _move_into_vectors(self) -> None:
        self._shards = list(map(dtensor.local_shard, self.parameters))
        if self._has_gradients:
            self._make_gradient_views()

    def _set_channels_last_format(self, flags: list[bool]) -> None:
        """Do nothing, because FSDP2 shards only contiguous parameters."""

    def tensors_in_vector_order(self) -> list[Tensor]:
        """Return the shards themselves."""
        # The shards are cached, because DTensor's dispatch is slow. They are fetched again only if
        # FSDP2 has replaced one, for example to pad it.
        if dtensor.shard_addresses(self.parameters) != dtensor.shard_addresses(self._shards):
            self._shards = list(map(dtensor.local_shard, self.parameters))
        return list(self._shards)

    @contextmanager
    def borrow_parameters(self) -> Iterator[None]:
        """Free FSDP2's gathered parameters, so that a `with` block can change the shards."""
        dtensor.reshard_fsdp2_parameters(self.module)
        yield

    def broadcast(self, comm: Communicator, root: int = 0) -> None:
        """Take all shards and buffers from one of the ranks that hold the same shard. Collective.

        Raises:
            ConfigError: On all ranks, if their models differ.
        """
        dtensor.reshard_fsdp2_parameters(self.module)
        self.agree_on_layout(comm, root)
        named = [*self.module.named_parameters(), *self.module.named_buffers()]
        check_shapes_match_on_ranks(comm, named, "other parameters or buffers")
        shards = [dtensor.local_shard(tensor) for _, tensor in named]
        # Seeded or pretrained weights are equal already, and a checksum is faster than a network.
        if len(set(comm.allgather_bytes(combined_tensor_checksum(shards)))) == 1:
            return
        for shard in shards:
            dense = shard.contiguous()
            TensorCollectives(comm).broadcast(dense.view(-1), root)
            if not shard.is_contiguous():
                shard.copy_(dense)

    def place_gradients(self, memory_P: Tensor, *, is_zero: bool = False) -> None:
        """Make `memory_P` the gradient vector. The present gradients get memory of their own."""
        for parameter in self.parameters:
            self._release_view(parameter)
        self.grads_P = memory_P
        self._make_gradient_views()

    def owns_gradient(self, parameter: nn.Parameter) -> bool:
        gradient = parameter.grad
        if gradient is None:
            return False
        return torch_compat.dtensor_local_shard(gradient) is self._grad_views[parameter]

    def adopt_gradient(self, parameter: nn.Parameter) -> None:
        self.adopt([parameter])

    def adopt(self, parameters: Iterable[nn.Parameter]) -> None:
        """Move these parameters' gradients into the vector, in one copy. None becomes zeros."""
        moved = []
        for parameter in parameters:
            if parameter.grad is None:
                self._release_view(parameter)
                self._grad_views[parameter].zero_()
                self._give_view(parameter)
            elif not self.owns_gradient(parameter):
                self._release_view(parameter)
                moved.append(parameter)
        views = [self._grad_views[p] for p in moved]
        torch_compat.copy_each(views, [torch_compat.dtensor_local_shard(p.grad) for p in moved])
        for parameter in moved:
            self._give_view(parameter)

    def collect(self, parameters: Sequence[nn.Parameter]) -> None:
        """Bring these parameters' gradients into `grads_P`, where the exchange reads them."""
        self.adopt(parameters)
        widened = [p for p in parameters if p in self._float32_grads]
        targets = [self._float32_grads[p] for p in widened]
        torch_compat.copy_each(targets, [self._grad_views[p] for p in widened])
        self._collected.update(parameters)

    def collect_gradient(self, parameter: nn.Parameter) -> None:
        if parameter not in self._collected:
            self.collect([parameter])

    def attach_gradients(self) -> None:
        """Leave the exchange's sums in the `.grad` tensors, which `collect` has made views."""
        widened = list(self._float32_grads.values())
        torch_compat.copy_each([self._grad_views[p] for p in self._float32_grads], widened)
        torch_compat.zero_each(widened)  # so that `gradient_vectors` holds each gradient once
        self._collected.clear()

    def _give_view(self, parameter: nn.Parameter) -> None:
        """Make a parameter's `.grad` wrap its part of the vector."""
        view = self._grad_views[parameter]
        if parameter.grad is None:
            parameter.grad = dtensor.dtensor_like(parameter, view)
        torch_compat.set_dtensor_local_shard(parameter.grad, view)
        self._given_gradients[parameter] = weakref.ref(parameter.grad)

    def _release_view(self, parameter: nn.Parameter) -> None:
        """Give an earlier `.grad` that is still in use a copy, before its memory is overwritten."""
        reference = self._given_gradients.pop(parameter, None)
        kept = reference() if reference else None
        if kept is not None:
            values = torch_compat.dtensor_local_shard(kept).clone()
            torch_compat.set_dtensor_local_shard(kept, values)
