"""The flat vector that a sync rule communicates: parameters, and optionally buffers and momentum.

    buffers  = "mix": running statistics of normalization layers are synchronized like parameters;
               "own": every replica keeps its own
    momentum = "mix": the optimizer state is synchronized too; "keep": every replica keeps its own;
               "reset": it is zeroed whenever the parameters have been synchronized

"mix" adds to the communication volume. Integer buffers (step counters) are never synchronized, nor
are buffers that contain inf when the payload is created, such as attention masks, nor those that
DDP was told to ignore.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import compress
from typing import TYPE_CHECKING, Protocol

import numpy as np
import torch
from torch import Tensor

from hpctrain import torch_compat
from hpctrain.errors import ConfigError
from hpctrain.models.complex_tensors import view_as_real_if_complex
from hpctrain.models.flat import FlatModel
from hpctrain.state import State
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.pinned_memory import empty_host_buffer

if TYPE_CHECKING:
    from hpctrain.sync.config import BufferPolicy


class ShardedParameterCopy(Protocol):
    """Interface to a copy of this rank's shard of a sharded (FSDP) model's parameters."""

    def copy_params_from_fsdp(self) -> None:
        """Refresh the copy of this rank's FSDP parameter shards from the model. Local."""
        ...

    def copy_params_to_fsdp(self) -> None:
        """Write the copy of this rank's FSDP parameter shards back into the model. Local."""
        ...


class FlatParameterPacker:
    """Packs a model's parameters, buffers and momentum into one flat host vector to communicate.

    This vector, with its parts in that order, is the payload that a synchronization rule averages
    between replicas.

    For a CPU model with only parameters to send, the vector is the parameters' own memory.
    Otherwise it is a host copy that `pack` fills and `unpack` writes back.

    Args:
        flat: The model.
        momentum_vectors: The optimizer state to synchronize, by name, each (P,).
        replica: The communicator of this replica's ranks.
        buffers: "mix" to include floating-point buffers, "own" to leave them out.
        reset_optimizer: Called after each synchronization round to zero the optimizer state.
        sharded: The sharded model that the parameters of `flat` are copies of; only `pack` and
            `unpack` copy between them. None if `flat` holds the model's own parameters.
    """

    def __init__(
        self,
        flat: FlatModel,
        momentum_vectors: Mapping[str, Tensor],
        replica: Communicator,
        buffers: BufferPolicy = "mix",
        reset_optimizer: Callable[[], None] | None = None,
        sharded: ShardedParameterCopy | None = None,
    ) -> None:
        self._replica, self._sharded = replica, sharded
        self.n_params = flat.n_params
        self._flat, self._momentum = flat, list(momentum_vectors.values())
        candidates = flat.buffers if buffers == "mix" else {}
        floating = {name: b for name, b in candidates.items() if b.is_floating_point()}
        if flat.allows_complex:
            floating |= {name: b for name, b in candidates.items() if b.is_complex()}
        self._shapes = {n: b.shape for n, b in floating.items() if bool(torch.isfinite(b).all())}
        """Shapes of the buffers that the payload includes, by name."""
        ignored = torch_compat.names_ignored_by_ddp(flat.module)
        self._released_parts = [(s.numel(), n not in ignored) for n, s in self._shapes.items()]
        """The size of each buffer in a payload of release 0.3.0, and whether this one has it."""
        self._shapes = {n: shape for n, shape in self._shapes.items() if n not in ignored}
        self._reset_optimizer = reset_optimizer
        self.dtype = flat.params_P.dtype
        extra = self._buffers_and_momentum()
        self.size = self.n_params + sum(part.numel() for part in extra)
        """Number of elements in the packed vector."""
        self._device = flat.params_P.device
        self._in_place = not extra and self._device.type == "cpu"
        self._host = torch.empty(0, dtype=self.dtype, device="cpu")

    def drop_ignored_buffers(self, state: State) -> State:
        """Remove the buffers that DDP ignores from payloads that release 0.3.0 has saved. Local."""
        momentum = sum(part.numel() for part in self._momentum)
        parts = (self.n_params, True), *self._released_parts, (momentum, True)
        sizes, kept = zip(*parts, strict=True)
        tensors = dict(state.tensors)
        for name, placed in state.tensors.items():
            if not all(kept) and placed.shape == (sum(sizes),):
                vector_N = torch.cat(list(compress(placed.tensor.split(sizes), kept)))
                tensors[name] = replace(placed, tensor=vector_N)
        return State(tensors, state.counters)

    def split_by_value(
        self, values: Sequence[float] | None, rest: float
    ) -> list[tuple[slice, float]]:
        """Split the vector into the longest ranges that share a value, such as a rate. Local.

        Args:
            values: One value for each parameter, or None if all have the value `rest`.
            rest: The value of the buffers and the momentum.
        """
        if values is None:
            return [(slice(0, self.size), rest)]
        ranges: list[tuple[slice, float]] = []
        slices = [*self._flat.slices, slice(self.n_params, self.size)]
        for where, value in zip(slices, [*values, rest], strict=True):
            if ranges and ranges[-1][1] == value:
                ranges[-1] = slice(ranges[-1][0].start, where.stop), value
            elif where.stop > where.start:
                ranges.append((where, value))
        return ranges

    def drop_resized_buffers(self, comm: Communicator) -> None:
        """Leave out the buffers whose shape has changed on any rank of `comm`. Collective."""
        if not self._shapes:
            return
        present = {name: buffer.shape for name, buffer in self._flat.buffers.items()}
        resized = np.array([present.get(n) != shape for n, shape in self._shapes.items()], np.int64)
        comm.allreduce(resized)
        for name in list(compress(self._shapes, resized)):
            self.size -= self._shapes.pop(name).numel()
        self._host = self._host[: self.size]

    def average_buffers(self) -> None:
        """Average module buffers, such as batch-norm statistics, over the replica's ranks.

        Each rank has seen different samples, so their running statistics differ. Only the buffers
        that are synchronized between replicas are included. Collective over the replica.
        """
        if self._replica.size > 1 and self._shapes:
            buffers = self._module_buffers_to_sync()
            mean = torch.cat([buffer.flatten().double() for buffer in buffers]).cpu()
            self._replica.allreduce(mean.numpy())
            mean /= self._replica.size
            parts = mean.split([buffer.numel() for buffer in buffers])
            for buffer, part in zip(buffers, parts, strict=True):
                buffer.copy_(part.view_as(buffer))

    def pack(self) -> Tensor:
        """Return the parameters, buffers and momentum to synchronize as one flat host vector.

        It has shape (N,), where N is `size`, and is identical on all ranks of the replica.
        Overwrites the result of an earlier call. Collective over the replica.
        """
        if self._sharded:
            self._sharded.copy_params_from_fsdp()
        self.average_buffers()
        if self._in_place:
            return self._flat.params_P.detach()
        if not self._host.numel():
            self._host = empty_host_buffer([self.size], self.dtype, self._device)
        offset = 0
        for part in (self._flat.params_P, *self._buffers_and_momentum()):
            self._host[offset : offset + part.numel()].copy_(part.flatten(), non_blocking=True)
            offset += part.numel()
        if self._device.type == "cuda":
            torch.cuda.current_stream(self._device).synchronize()
        return self._host

    def unpack(self, *, end_of_round: bool = True) -> None:
        """Copy the packed vector back into the parameters, buffers and momentum. Local.

        Args:
            end_of_round: Also reset the optimizer state, if the rule has momentum = "reset".
        """
        if not self._in_place:
            offset = 0
            for part in (self._flat.params_P, *self._buffers_and_momentum()):
                packed = self._host[offset : offset + part.numel()]
                part.copy_(packed.view(part.shape), non_blocking=True)
                offset += part.numel()
        if self._sharded:
            self._sharded.copy_params_to_fsdp()
        if end_of_round and self._reset_optimizer:
            self._reset_optimizer()

    def _buffers_and_momentum(self) -> list[Tensor]:
        """Return the module buffers and optimizer momentum sent along with the parameters.

        Local.
        """
        return [*self._module_buffers_to_sync(), *self._momentum]

    def _module_buffers_to_sync(self) -> list[Tensor]:
        """Return the module buffers that are synchronized along with the parameters. Local.

        They are looked up by name on every call.

        Raises:
            ConfigError: a buffer was removed or has changed its shape.
        """
        if not self._shapes:
            return []
        present = self._flat.buffers
        for name, shape in self._shapes.items():
            if name not in present or present[name].shape != shape:
                raise ConfigError(
                    f'the buffer "{name}" had the shape {tuple(shape)}, and has changed since. '
                    'Replicas can only average buffers of fixed shape: set buffers = "own"'
                )
        return [view_as_real_if_complex(present[name].detach()) for name in self._shapes]
