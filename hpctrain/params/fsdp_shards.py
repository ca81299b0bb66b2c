"""This rank's parameter shards of an FSDP2 model, in the form that synchronization rules take."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import accumulate, pairwise

import torch
from torch import Tensor, nn

from hpctrain.errors import ConfigError
from hpctrain.params.checksum import combined_tensor_checksum
from hpctrain.params.dtensor import local_shard, reshard_fsdp2_parameters, shard_addresses
from hpctrain.params.rank_consistency_check import check_shapes_match_on_ranks
from hpctrain.state import strip_wrapper_prefixes
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.tensor_collectives import TensorCollectives


class FsdpShards:
    """The trainable shards, numbered as one vector without being copied into one. Local.

    The attributes are those of `FlatModel`.

    Raises:
        ConfigError: There is no trainable parameter, or one has an unsupported dtype.
    """

    allows_complex = False

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        trained = {name: p for name, p in module.named_parameters() if p.requires_grad}
        if not trained:
            raise ConfigError("the model has no trainable parameter (requires_grad) to train")
        for name, parameter in trained.items():
            if parameter.dtype not in (torch.bfloat16, torch.float32, torch.float64):
                raise ConfigError(
                    f'parameter "{name}" is {parameter.dtype}; convert the model to float32, '
                    "bfloat16 or float64"
                )
        self.names = list(map(strip_wrapper_prefixes, trained))
        self.parameters = list(trained.values())
        self._shards = list(map(local_shard, self.parameters))
        edges = [0, *accumulate(shard.numel() for shard in self._shards)]
        self.slices = [slice(start, stop) for start, stop in pairwise(edges)]
        self.n_params = edges[-1]
        self.device = self.parameters[0].device

    @property
    def buffers(self) -> dict[str, Tensor]:
        """The module's persistent buffers, by name."""
        from hpctrain.params.module_state import persistent_buffers

        return persistent_buffers(self.module)

    def tensors_in_vector_order(self) -> list[Tensor]:
        """Return the shards themselves."""
        # The shards are cached, because DTensor's dispatch is slow. They are fetched again only if
        # FSDP2 has replaced one, for example to pad it.
        if shard_addresses(self.parameters) != shard_addresses(self._shards):
            self._shards = list(map(local_shard, self.parameters))
        return list(self._shards)

    @contextmanager
    def borrow_parameters(self) -> Iterator[None]:
        """Free FSDP2's gathered parameters, so that a `with` block can change the shards."""
        reshard_fsdp2_parameters(self.module)
        yield

    def broadcast(self, comm: Communicator) -> None:
        """Take all shards and buffers from the first rank that holds the same shard. Collective.

        Raises:
            ConfigError: On all ranks, if their models differ.
        """
        trained = zip(self.names, self.parameters, strict=True)
        check_shapes_match_on_ranks(comm, trained, "trainable parameters")
        broadcast_shards(self.module, comm)


def broadcast_shards(module: nn.Module, comm: Communicator, root: int = 0) -> None:
    """Take a sharded model's shards and buffers from the rank `root` of `comm`. Collective.

    Raises:
        ConfigError: On all ranks, if their models differ.
    """
    reshard_fsdp2_parameters(module)
    named = [*module.named_parameters(), *module.named_buffers()]
    check_shapes_match_on_ranks(comm, named, "other parameters or buffers")
    shards = [local_shard(tensor) for _, tensor in named]
    # Seeded or pretrained weights are equal already, and a checksum is faster than a network.
    if len(set(comm.allgather_bytes(combined_tensor_checksum(shards)))) == 1:
        return
    for shard in shards:
        dense = shard.contiguous()
        TensorCollectives(comm).broadcast(dense.view(-1), root)
        if not shard.is_contiguous():
            shard.copy_(dense)
