"""Values of one's own loop over ranks: what rank 0 has, and whether all ranks have the same."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from numbers import Number
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpctrain.custom_loop.multi_optimizer import each
from hpctrain.errors import UsageError
from hpctrain.models.memory_format import lay_like_parameters
from hpctrain.models.state_serialization import pack, unpack
from hpctrain.transport.communicator import Communicator


def from_root(comm: Communicator, value: Any, what: str, root: int = 0) -> Any:
    """Collective. Rank `root`'s value, on every rank; see `packing.pack` for what it may be.

    Tensors arrive in the host's memory. On `root` the value itself is returned.

    Raises:
        UsageError: on `root`, where the value holds something that cannot be sent.
    """
    text, tensors = pack(value, what) if comm.rank == root else ("", [])
    shapes = [(str(t.dtype).removeprefix("torch."), tuple(t.shape)) for t in tensors]
    text, shapes = comm.broadcast_json([text, shapes], root)
    received = []
    for position, (dtype, shape) in enumerate(shapes):
        if comm.rank == root:
            host = on_host(tensors[position])
        else:
            host = torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
        comm.broadcast(host.reshape(-1).view(torch.uint8).numpy(), root)
        received.append(host)
    return value if comm.rank == root else unpack(text, received)


def summed(comm: Communicator, values: Tensor) -> Tensor:
    """Collective. The sum over ranks of tensors of one shape, where `values` is.

    Its type holds sums: int64 for whole numbers and booleans, float32 for half precision, else that
    of `values`.
    """
    counts = not (values.is_floating_point() or values.is_complex())
    total = on_host(as_real(values)).to(torch.int64 if counts else torch.float64, copy=True)
    comm.allreduce(total.view(-1).numpy())
    if counts:
        return total.to(values.device)
    total = torch.view_as_complex(total) if values.is_complex() else total
    return total.to(values.device, torch.promote_types(values.dtype, torch.float32))


def sum_over(comm: Communicator, value: Any) -> Any:
    """Collective. As `summed`, of a tensor or NumPy array; of a number as a float.

    Raises:
        UsageError: it is something else.
    """
    own, as_given = _tensor_of(value)
    return as_given(summed(comm, own))


def mean_over(comm: Communicator, value: Any, samples: float) -> Any:
    """Collective. The mean over ranks of what `sum_over` takes, weighted by `samples`.

    Raises:
        UsageError: it is something else.
    """
    own, as_given = _tensor_of(value)
    total = summed(comm, torch.tensor(float(samples), dtype=torch.float64, device="cpu")).to(
        own.device
    )
    wide = own.to(torch.promote_types(own.dtype, torch.float64))
    mean = summed(comm, wide * float(samples)) / total
    fraction = own.is_floating_point() or own.is_complex()
    dtype = own.dtype if fraction else torch.get_default_dtype()
    return as_given(mean.to(torch.promote_types(dtype, torch.float32)))


def _tensor_of(value: Any) -> tuple[Tensor, Callable[[Tensor], Any]]:
    """A value as a tensor, and the way back. Local."""
    if isinstance(value, Tensor):
        return value, lambda total: total
    kind = np.asarray(value).dtype.kind if isinstance(value, (Number, np.generic)) else ""
    if kind and kind in "biufc":
        dtype = torch.complex128 if kind == "c" else torch.float64
        return torch.tensor(value, dtype=dtype, device="cpu"), lambda total: total.item()
    if isinstance(value, np.ndarray) and value.dtype.kind in "biufc":
        return torch.from_numpy(np.ascontiguousarray(value)), lambda total: total.numpy()
    raise UsageError(
        f"a sum or mean over ranks is of a number, a NumPy array or a tensor; got {value!r:.60}. "
        "Put the numbers of a list or a dictionary into one tensor"
    )


def as_real(values: Tensor) -> Tensor:
    """Complex numbers as pairs, (..., 2); others as they are. Local."""
    return torch.view_as_real(values.resolve_conj()) if values.is_complex() else values


def on_host(values: Tensor) -> Tensor:
    """Contiguous, in the host's memory, and with no operation pending. Local."""
    return values.detach().cpu().resolve_conj().resolve_neg().contiguous()


def all_equal(comm: Communicator, mine: bytes) -> bool:
    """Collective. Whether every rank brought the same bytes."""
    return len(set(comm.allgather_bytes(mine))) == 1


def fingerprint(tensors: Iterable[Tensor], text: str = "") -> bytes:
    """A hash of values, bit by bit. Local; copies what lies on a GPU to the host."""
    digest = hashlib.blake2b(text.encode(), digest_size=16)
    for tensor in tensors:
        host = on_host(tensor)
        digest.update(f"{host.dtype}{tuple(host.shape)}".encode())
        digest.update(host.reshape(-1).view(torch.uint8).numpy().data)
    return digest.digest()


def same_optimizer(comm: Communicator, optimizer: torch.optim.Optimizer, root: int = 0) -> None:
    """Collective. Bring rank `root`'s step sizes, momenta and counts into every rank's optimizer.

    Nothing is touched where all ranks have the same.
    """
    text, tensors = pack(optimizer.state_dict(), "the optimizer's state")
    if all_equal(comm, fingerprint(tensors, text)):
        return
    state = from_root(comm, optimizer.state_dict(), "the optimizer's state", root)
    if comm.rank != root:
        give_state(optimizer, state)


def give_state(holder: Any, state: Any) -> None:
    """Local. `load_state_dict` of what came from a file or another rank, and so has no strides."""
    holder.load_state_dict(state)
    if isinstance(holder, torch.optim.Optimizer):
        for optimizer in each(holder):
            lay_like_parameters(optimizer)
