"""Flat parameter and gradient vectors for a model whose `.grad` tensors belong to DDP."""

from __future__ import annotations

import mmap
from collections.abc import Callable, Collection
from functools import cached_property

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from hpctrain import torch_compat
from hpctrain.custom_loop.model.checkpointed_model import unwrap_model
from hpctrain.exchange import ExchangeConfig
from hpctrain.exchange.base import Exchange
from hpctrain.params.flat import FedFlatModel, alias_with_own_storage
from hpctrain.transport.communicator import Communicator


class DdpFlatModel(FedFlatModel):
    """A `FlatModel` whose gradient vector is filled from DDP's buckets. All methods are local.

    No `.grad` is a view of the vector. The exchange therefore keeps its own fixed buckets and
    residuals by parameter, whichever buckets DDP makes, and a resume gives the same bits although
    DDP rebuilds its buckets after every start.

    Each parameter has a storage object of its own, although all lie in one vector. Libraries take
    tensors with one storage for tied weights, and would save only one of them.
    """

    def __init__(
        self,
        module: nn.Module,
        comes_last: Callable[[torch.Size], bool],
        held: Collection[nn.Parameter],
    ) -> None:
        super().__init__(module, comes_last, held, allows_bfloat16=True)
        self._lent: dict[nn.Parameter, Tensor] = {}
        """The gradients that the exchange reads and overwrites in DDP's buckets."""

    @cached_property
    def grads_P(self) -> Tensor:
        """The gradient vector. On a CPU, its zeros take neither time nor memory until written."""
        if self.device.type != "cpu" or not self.n_params:
            return super().grads_P
        # The file descriptor -1 asks for anonymous pages, which the kernel zeroes on first use.
        pages = mmap.mmap(-1, self.n_params * self.dtype.itemsize, mmap.MAP_PRIVATE)
        return torch.frombuffer(pages, dtype=self.dtype)

    def place_gradients(self, memory_P: Tensor, *, is_zero: bool = False) -> None:
        """Make `memory_P` the gradient vector, which `put_gradient` overwrites before any use."""
        self.grads_P = memory_P

    def put_gradient(
        self, parameter: nn.Parameter, gradient_N: Tensor, factor: float, exchange: Exchange
    ) -> None:
        """Pass a parameter's gradient from a DDP bucket to the exchange, scaled by `factor`.

        The exchange uses DDP's memory if it can; otherwise the gradient is copied into the flat
        vector. The exchange starts to send each of its own buckets once that bucket is complete.
        """
        position = self.positions[parameter]
        self._lent.pop(parameter, None)
        if exchange.borrow_gradient(position, gradient_N, factor):
            self._lent[parameter] = gradient_N
        elif gradient_N.dtype == self.dtype:
            torch.mul(gradient_N, factor, out=self.get_gradient(parameter))
        else:  # `mul` would round the product to bfloat16
            self.get_gradient(parameter).copy_(gradient_N).mul_(factor)
        self.announce_gradient(parameter)

    def get_gradient(self, parameter: nn.Parameter) -> Tensor:
        if parameter in self._lent:
            return self._lent[parameter]
        return super().get_gradient(parameter)

    def owns_gradient(self, parameter: nn.Parameter) -> bool:
        """Return True, because the vector never needs to take a gradient from `.grad`."""
        return True

    def _make_gradient_views(self) -> None:
        """Leave `.grad` to DDP, so that only an exchange allocates the gradient vector."""

    def _set_channels_last_format(self, flags: list[bool]) -> None:
        if flags != self._channels_last:
            super()._set_channels_last_format(flags)
            # The existing gradients still have the former strides.
            self.module.zero_grad()

    def _parameter_memory(self, where: slice) -> Tensor:
        part_N = super()._parameter_memory(where)
        return part_N if self._separate_storages else alias_with_own_storage(part_N)


def flatten_ddp_model(
    ddp: DistributedDataParallel, config: ExchangeConfig, comm: Communicator
) -> DdpFlatModel:
    """Give the parameters that DDP reduces the same flat layout on all ranks. Collective."""
    reduced = torch_compat.find_ddp_parameters(ddp)
    model = unwrap_model(ddp)
    flat = DdpFlatModel(model, config.comes_last, [p for p in model.parameters() if p in reduced])
    flat.agree_on_layout(comm)
    return flat
