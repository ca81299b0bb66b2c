"""Makes a model's whole `state_dict` equal on all ranks, permanently or temporarily.

    equal on all ranks already:   keeps its bits, and is not sent
    floating-point or complex:    the mean over the replicas
    integer, or extra state:      rank 0's, as DDP does with buffers
    buffers of different shapes:  the largest

Tensors are read and written through their present `.data`, which the script may have swapped, and
are sent in chunks of bounded size. Trained parameters stay on their device, where each rank of a
replica averages one shard. Sparse and quantized tensor types are left as they are.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Collection
from contextlib import ExitStack

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from hpctrain import torch_compat
from hpctrain.custom_loop.core.collectives import broadcast_object, equal_on_all_ranks, hash_tensors
from hpctrain.custom_loop.replicas.backup import ReplicaBackup
from hpctrain.errors import UsageError, warn_user
from hpctrain.params import dtensor
from hpctrain.params.complex_tensors import view_as_real_if_complex
from hpctrain.params.memory_format import is_channels_last
from hpctrain.params.state_serialization import serialize
from hpctrain.state import strip_wrapper_prefixes
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.replica_layout import ReplicaLayout
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.tensor_collectives import CollectivesPool

_MIN_CHUNK = 1 << 16
_MAX_CHUNK = 1 << 22

_BufferSlots = dict[str, tuple[nn.Module, str]]
"""The module and the attribute of each buffer, by the buffer's full name."""


class ModelAverager:
    """Averages a model over its replicas, except tensors that DDP ignores. Collective to create.

    Args:
        model: The script's model.
        trained: Its parameters that the rules synchronize, which are equal within a replica.
        comm: The ranks that hold the same parameters, or the same shard of them.
        replicas: The replicas among them.
        pool: Provides NCCL between them.
        shard_comm: The ranks over which the model is sharded.
        own_buffers: Leave each rank its buffers.
    """

    def __init__(
        self,
        model: nn.Module,
        trained: Collection[Tensor],
        comm: Communicator,
        replicas: ReplicaLayout,
        pool: CollectivesPool,
        shard_comm: Communicator | None,
        *,
        own_buffers: bool,
    ) -> None:
        self._model = model
        self._trained = trained
        self._comm = comm
        self._shard_comm = shard_comm
        self._own_buffers = own_buffers
        self._share = 1.0 / (replicas.n_replicas * replicas.replica_comm.size)
        largest = max((dtensor.local_shard(p).numel() for p in trained), default=0)
        self._chunk = min(max(largest, _MIN_CHUNK), _MAX_CHUNK)
        # All ranks are in group 0.
        self._everyone = ReplicaGroup(
            comm, replicas.replica_of_rank, (0,) * comm.size, self._chunk, pool
        )
        self._device = pool.device
        self._stays_on_device = True
        """False if any rank has moved trained parameters to another device, as for an export."""
        self.backup = ReplicaBackup(self._everyone.inside_collectives)

    @torch.no_grad()
    def average(self, undo: ExitStack | None = None, *, take_first: bool = False) -> None:
        """Make the model equal on all ranks. Collective.

        Args:
            undo: Receives the callbacks that restore this rank's model. They hold a shard of the
                trained parameters, and host copies of buffers and of other tensors that differed.
            take_first: Take rank 0's values in place of the mean.
        """
        self._reshard()
        n_moved = np.array([sum(p.device != self._device for p in self._trained)], np.int64)
        self._comm.allreduce(n_moved)
        self._stays_on_device = not n_moved[0]
        ignored = set(map(strip_wrapper_prefixes, torch_compat.names_ignored_by_ddp(self._model)))
        parameters: list[Tensor] = [
            p
            for name, p in self._model.named_parameters()
            if strip_wrapper_prefixes(name) not in ignored and not torch_compat.is_ignored_by_ddp(p)
        ]
        slots = {n: slot for n, slot in _buffer_slots(self._model).items() if n not in ignored}
        if undo is not None:
            for module, name in slots.values():
                undo.callback(setattr, module, name, getattr(module, name))
            self._save_trained(undo)
            for tensor in _buffers_in(slots).values():
                _restore_later(tensor, undo)
        if self._own_buffers:
            slots = {}
        if self._shard_comm is not None:
            whole = [p for p in parameters if not dtensor.is_dtensor(p)]
            self._equalize(self._shard_comm, 1.0 / self._shard_comm.size, whole, slots, undo)
        self._equalize(self._comm, None if take_first else self._share, parameters, slots, undo)
        if undo is not None:
            undo.callback(self._reshard)

    def has_same_parameters(self) -> bool:
        """Return True if the parameters' shapes and dtypes are equal on all ranks. Collective."""
        kinds = [(p.shape, p.dtype) for p in self._model.parameters()]
        return equal_on_all_ranks(self._comm, hash_tensors([], str(kinds)))

    def _save_trained(self, undo: ExitStack) -> None:
        """Make `undo` restore the trained parameters. Collective over the replica."""
        inside = self._everyone.inside
        shared: dict[Tensor, Tensor] = {}
        if inside.size > 1 and self._stays_on_device:
            unequal = set(find_unequal(inside, list(self._trained)))
            layouts = str([p.stride() for p in self._trained])
            # This check is collective. The ranks can split one backup among them only if their
            # parameters have the same memory layout.
            have_same_layout = equal_on_all_ranks(inside, hash_tensors([], layouts))
            if have_same_layout:
                for p in self._trained:
                    # With its channels moved to the end, a channels-last tensor is contiguous.
                    values = p.data.movedim(1, -1) if is_channels_last(p) else p.data
                    if p not in unequal and values.is_contiguous():
                        shared[p] = values.view(-1)
        if shared:
            undo.enter_context(self.backup.preserving(list(shared.values())))
        for parameter in self._trained:
            if parameter in shared:
                undo.callback(setattr, parameter, "data", parameter.data)
            else:
                _restore_later(parameter, undo)

    def _average_by_shards(self, chunk_N: Tensor) -> None:
        """Average a vector that is equal within each replica, in place. Collective."""
        group = self._everyone
        shards = chunk_N.tensor_split(len(group.parts))
        if group.across is not None:
            own_K = shards[group.inside.rank]
            mean_K = own_K.to(torch.promote_types(own_K.dtype, torch.float32))
            group.mean_shard(mean_K)
            own_K.copy_(mean_K)
        for owner, shard in enumerate(shards):
            group.inside_collectives.broadcast(shard, owner)

    def _reshard(self) -> None:
        if any(map(dtensor.is_dtensor, self._trained)):
            dtensor.reshard_fsdp2_parameters(self._model)

    def _equalize(
        self,
        comm: Communicator,
        share: float | None,
        parameters: list[Tensor],
        slots: _BufferSlots,
        undo: ExitStack | None,
    ) -> None:
        """Equalize the model over `comm`, where this rank has the weight `share`. Collective.

        Without a weight, all take the values of rank 0.
        """
        if comm.size == 1:
            return
        _adopt_largest_buffers(comm, self._model, slots)
        tensors = [*filter(_is_dense, parameters), *_buffers_in(slots).values()]
        for tensor in find_unequal(comm, tensors):
            is_trained = tensor in self._trained
            if undo is not None and isinstance(tensor, nn.Parameter) and not is_trained:
                _restore_later(tensor, undo)
            values = _values(tensor)
            dense = values.contiguous()
            by_replica = is_trained and comm is self._comm and share is not None
            chunk_size = self._chunk if by_replica else _MAX_CHUNK
            for chunk in dense.view(-1).split(chunk_size):
                result = chunk if by_replica and self._stays_on_device else chunk.cpu()
                if by_replica:
                    self._average_by_shards(result)
                elif result.is_floating_point() and share is not None:
                    result = result.double() * share
                    comm.allreduce(result.numpy())
                else:
                    comm.broadcast(result.view(torch.uint8).numpy(), 0)
                _write(chunk, result)
            _write(values, dense)
        if not self._own_buffers:
            _broadcast_extra_state(comm, self._model, undo)


def find_unequal(comm: Communicator, tensors: list[Tensor]) -> list[Tensor]:
    """Return the tensors whose bits differ between the ranks. Collective.

    Each is reduced on its device to a checksum, a random linear form of its bits modulo 2^64.
    """
    largest = max((_values(tensor).numel() for tensor in tensors), default=0)
    length = min(2 * largest, _MAX_CHUNK)  # an element has up to two 32-bit words
    # The factors are odd, so that a product modulo 2^64 loses no bit.
    factors = torch.from_numpy(np.random.default_rng(0).integers(1 << 62, size=length) | 1)
    sums = np.zeros(len(tensors), np.int64)
    for index, tensor in enumerate(tensors):
        values_N = _values(tensor).contiguous().view(-1)
        if not values_N.numel():
            continue
        # Read the bits as integers of the element's size, but of at most four bytes.
        word = {1: torch.uint8, 2: torch.int16}.get(values_N.element_size(), torch.int32)
        factors = factors.to(values_N.device)
        total = factors.new_zeros(())
        for chunk in values_N.view(word).split(_MAX_CHUNK):
            total = total * factors[0] + (chunk * factors[: len(chunk)]).sum()
        sums[index] = int(total)
    # Inverting the bits reverses the order, so one all-reduce finds the maxima and the minima.
    extremes = np.concatenate([sums, ~sums])
    comm.allreduce(extremes, "max")
    maxima = extremes[: len(sums)]
    minima = ~extremes[len(sums) :]
    differs = maxima != minima
    return [tensor for tensor, flag in zip(tensors, differs, strict=True) if flag]


def _values(tensor: Tensor) -> Tensor:
    """Return a real view of this rank's elements of a tensor, without expanded dimensions."""
    values = view_as_real_if_complex(dtensor.local_shard(tensor).data)
    for dim, stride in enumerate(values.stride()):
        if stride == 0 and values.shape[dim] > 1:
            values = values.narrow(dim, 0, 1)
    return values


def _write(target: Tensor, source: Tensor) -> None:
    """Copy into a tensor, which may be a buffer that was created in inference mode."""
    with torch.inference_mode(target.is_inference()):
        target.copy_(source)


def _restore_later(tensor: Tensor, undo: ExitStack) -> None:
    """Make `undo` give a tensor its present memory and values again."""
    values = _values(tensor)
    undo.callback(_write, values, values.to("cpu", copy=True))
    if not dtensor.is_dtensor(tensor):
        undo.callback(setattr, tensor, "data", tensor.data)


def _buffer_slots(model: nn.Module) -> _BufferSlots:
    """Return where the model keeps its persistent buffers, including those that are None."""
    return {
        strip_wrapper_prefixes(f"{path}.{name}".lstrip(".")): (module, name)
        for path, module in model.named_modules()
        for name in torch_compat.buffer_dict(module)
        if name not in torch_compat.non_persistent_buffers(module)
    }


def _buffers_in(slots: _BufferSlots) -> dict[str, Tensor]:
    """Return the dense buffers that have values, sorted by name."""
    buffers = ((name, getattr(*slots[name])) for name in sorted(slots))
    return {name: b for name, b in buffers if b is not None and _is_dense(b)}


def _is_dense(tensor: Tensor) -> bool:
    """Return False for a tensor that is sparse, packed by quantization, or without values."""
    if is_lazy(tensor) or tensor.is_meta or tensor.is_quantized or tensor.layout != torch.strided:
        return False
    return not hasattr(dtensor.local_shard(tensor), "__tensor_flatten__")


def _adopt_largest_buffers(comm: Communicator, model: nn.Module, slots: _BufferSlots) -> None:
    """Replace each buffer whose shape differs between the ranks by the largest. Collective.

    Raises:
        UsageError: The ranks have registered different buffers.
    """
    buffers = _buffers_in(slots)
    absent = [-1]  # smaller than any real shape
    shapes = {
        name: list(buffers[name].shape) if name in buffers else absent for name in sorted(slots)
    }
    if equal_on_all_ranks(comm, hash_tensors([], str(shapes))):
        return
    by_rank = comm.allgather_json(shapes)
    unshared: set[str] = set()
    for other in by_rank:
        unshared |= other.keys() ^ by_rank[0].keys()
    if unshared:
        raise UsageError(
            f'only some ranks have the buffer "{min(unshared)}", so the replicas cannot be '
            'averaged. Register it on all ranks, if only as None, or set buffers="own"'
        )
    for name, shape in shapes.items():
        if any(other[name] != shape for other in by_rank):
            root = int(np.argmax([math.prod(other[name]) for other in by_rank]))
            largest = broadcast_object(comm, buffers.get(name), name, root)
            device = buffers.get(name, next(model.parameters())).device
            module, attribute = slots[name]
            setattr(module, attribute, largest.to(device).contiguous())


def _broadcast_extra_state(comm: Communicator, model: nn.Module, undo: ExitStack | None) -> None:
    """Give all modules the result of rank 0's `get_extra_state`, where it differs. Collective."""
    for module in model.modules():
        if type(module).set_extra_state is nn.Module.set_extra_state:
            continue
        label = f"the extra state of {type(module).__name__}"
        own = module.get_extra_state()
        try:
            text, tensors = serialize(own, label)
            digest = hash_tensors(tensors, text)
        except UsageError as error:
            digest = b""
            if undo is None and comm.rank == 0:
                warn_user(f"warning: each rank keeps its own version of {label}: {error}")
        digests = comm.allgather_bytes(digest)
        # An empty digest means that a rank could not serialize its state.
        if all(digests) and len(set(digests)) > 1:
            if undo is not None:
                undo.callback(module.set_extra_state, copy.deepcopy(own))
            module.set_extra_state(broadcast_object(comm, own, label))
