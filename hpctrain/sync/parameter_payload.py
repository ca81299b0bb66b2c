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

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import compress
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from hpctrain import torch_compat
from hpctrain.errors import ConfigError
from hpctrain.params import vector_ops
from hpctrain.params.complex_tensors import view_as_real_if_complex
from hpctrain.params.flat import FlatModel
from hpctrain.sync.hidden_matrices import MatrixRange, find_hidden_matrices
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.pinned_memory import lasting_host_buffer
from hpctrain.transport.tensor_collectives import TensorCollectives

if TYPE_CHECKING:
    from hpctrain.sync.config import BufferPolicy


class FlatParameterPacker:
    """Presents a model's parameters, buffers and momentum, in that order, as one vector.

    This vector is the payload that a rule synchronizes between replicas. `read` and `write` access
    a range of it on the parameters' device, and `pack` and `unpack` all of it on the host. It is
    float32 if the parameters are bfloat16.

    Args:
        flat: The model.
        momentum_vectors: The optimizer state to synchronize, by name, each (P,).
        replica: The communicator of this replica's ranks.
        buffers: "mix" to include floating-point buffers, "own" to leave them out.
        reset_optimizer: Called after each synchronization round to zero the optimizer state.
    """

    def __init__(
        self,
        flat: FlatModel,
        momentum_vectors: Mapping[str, Tensor],
        replica: Communicator,
        buffers: BufferPolicy = "mix",
        reset_optimizer: Callable[[], None] | None = None,
    ) -> None:
        self._replica = replica
        self.n_params = flat.n_params
        self._flat = flat
        self._momentum = list(momentum_vectors.values())
        candidates = flat.buffers if buffers == "mix" else {}
        floating = {name: b for name, b in candidates.items() if b.is_floating_point()}
        if flat.allows_complex:
            floating |= {name: b for name, b in candidates.items() if b.is_complex()}
        self._shapes = {n: b.shape for n, b in floating.items() if bool(torch.isfinite(b).all())}
        """Shapes of the buffers that the payload includes, by name."""
        ignored = torch_compat.names_ignored_by_ddp(flat.module)
        self._buffer_parts = [(s.numel(), n not in ignored) for n, s in self._shapes.items()]
        """The size of each finite buffer, and whether the payload includes it."""
        self._shapes = {n: shape for n, shape in self._shapes.items() if n not in ignored}
        self._reset_optimizer = reset_optimizer
        dtypes = {parameter.dtype.to_real() for parameter in flat.parameters}
        self.dtype = torch.float64 if torch.float64 in dtypes else torch.float32
        self._is_rounded = dtypes != {self.dtype}
        """True if some parameters have less precision than the vector."""
        extra = self._buffers_and_momentum()
        self.size = self.n_params + sum(part.numel() for part in extra)
        """Number of elements in the packed vector."""
        self.device = flat.device
        self._host = torch.empty(0, dtype=self.dtype, device="cpu")
        self.before_access: Callable[[], None] = lambda: None
        """Called before every access to the vector."""

    def list_parts(self) -> list[tuple[int, bool]]:
        """Return the size of each part that could be packed, and whether it is. Local."""
        momentum = sum(part.numel() for part in self._momentum)
        return [(self.n_params, True), *self._buffer_parts, (momentum, True)]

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
            if ranges:
                last_range, last_value = ranges[-1]
                if last_value == value:
                    ranges[-1] = slice(last_range.start, where.stop), value
                    continue
            if where.stop > where.start:
                ranges.append((where, value))
        return ranges

    def hidden_matrices(self, *, scheduled: bool = False) -> list[MatrixRange]:
        """Return the matrices that the rule "fixed" or "scheduled" orthogonalizes. Local."""
        return find_hidden_matrices(self._flat, scheduled=scheduled)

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

    def read(self, where: slice, out: Tensor | None = None) -> Tensor:
        """Return a range of the vector: in `out`, as a view of the model, or as a copy. Local."""
        pieces = [tensor.contiguous().view(-1)[part] for tensor, part in self._locate(where)]
        if out is None:
            is_one_piece = len(pieces) == 1
            if is_one_piece and pieces[0].dtype == self.dtype and pieces[0].device == self.device:
                return pieces[0]
            out = vector_ops.empty_vector(where.stop - where.start, self.dtype, self.device)
        offset = 0
        for piece in pieces:
            out[offset : offset + len(piece)].copy_(piece, non_blocking=piece.is_cuda)
            offset += len(piece)
        if out.is_cpu and self.device.type == "cuda":
            torch.cuda.current_stream(self.device).synchronize()
        return out

    def write(self, where: slice, values_K: Tensor) -> None:
        """Copy (K,) values, on any device, into a range of the model's tensors. Local."""
        offset = 0
        for piece in self._iter_writable(where):
            source = values_K[offset : offset + len(piece)]
            if source.data_ptr() != piece.data_ptr():  # `read` may have returned a view
                piece.copy_(source, non_blocking=piece.is_cuda)
            offset += len(piece)

    def all_gather(self, parts: Sequence[slice], ranks: TensorCollectives) -> None:
        """Give each range `parts[r]` of the model the values that rank r has. Collective."""
        pieces = [
            (owner, tensor.view(-1)[inner])
            for owner, part in enumerate(parts)
            for tensor, inner in self._locate(slice(part.start, min(part.stop, self.n_params)))
        ]
        ranks.all_gather(pieces)
        for owner, part in enumerate(parts):
            extras = slice(max(part.start, self.n_params), part.stop)
            if extras.start < extras.stop:  # in one message, since buffers are many and small
                values_K = self.read(extras)
                ranks.broadcast(values_K, owner)
                self.write(extras, values_K)

    def undo_rounding(self, where: slice, values_K: Tensor, center_K: Tensor) -> None:
        """Add back the rounding error from writing `center_K` to bfloat16 parameters. Local.

        Afterward, `values_K - center_K` is only the change that training has made since that write.

        Args:
            where: A range of the parameters.
            values_K: The result of `read` for a range that starts there; changed in place.
            center_K: The float32 values that were last written to that range.
        """
        offset = 0
        if not self._is_rounded:
            return
        for tensor, part in self._locate(where):
            own = slice(offset, offset + part.stop - part.start)
            for values, center in vector_ops.iter_blocks(values_K[own], center_K[own]):
                values.add_(center - center.to(tensor.dtype))
            offset = own.stop

    def pack(self) -> Tensor:
        """Return the whole (N,) vector on the host, identical on the replica's ranks.

        It may be the parameters' own memory, or overwrite the result of an earlier call. Collective
        over the replica.
        """
        self.average_buffers()
        everything = slice(0, self.size)
        if self.device.type == "cpu" and len(self._locate(everything)) == 1:
            self._host = self.read(everything)
            return self._host
        if not self._host.numel():
            self._host = lasting_host_buffer([self.size], self.dtype, self.device)
        return self.read(everything, out=self._host)

    def unpack(self) -> None:
        """Copy the result of `pack` back into the model, and end the round. Local."""
        self.write(slice(0, len(self._host)), self._host)
        self.end_round()

    def end_round(self) -> None:
        """Reset the optimizer state, if the rule has momentum = "reset". Local."""
        if self._reset_optimizer:
            self._reset_optimizer()

    def _locate(self, where: slice) -> list[tuple[Tensor, slice]]:
        """Return the tensors that a range of the vector touches, each with the range in it."""
        self.before_access()
        tensors = self._flat.tensors_in_vector_order()
        if where.stop > self.n_params:
            tensors += self._buffers_and_momentum()
        found = []
        offset = 0
        for tensor in tensors:
            part = slice(max(where.start - offset, 0), min(where.stop - offset, tensor.numel()))
            if part.start < part.stop:
                found.append((tensor, part))
            offset += tensor.numel()
        return found

    def _iter_writable(self, where: slice) -> Iterator[Tensor]:
        """Yield a range of the vector in contiguous 1-D pieces, whose changes reach the model."""
        for tensor, part in self._locate(where):
            dense = tensor.contiguous()
            yield dense.view(-1)[part]
            if not tensor.is_contiguous():
                tensor.copy_(dense)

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
