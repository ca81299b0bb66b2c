"""Broadcast, all-reduce and cross-rank comparison of tensors and Python values."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from numbers import Number
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from hpctrain.custom_loop.core.multi_optimizer import (
    MultiOptimizer,
    optimizer_params,
    unwrap_optimizers,
)
from hpctrain.errors import UsageError
from hpctrain.optimizer import weight_copies
from hpctrain.params.complex_tensors import view_as_real_if_complex
from hpctrain.params.memory_format import match_optimizer_state_strides
from hpctrain.params.state_serialization import deserialize, serialize
from hpctrain.transport.communicator import Communicator

_NUMERIC_KINDS = ("b", "i", "u", "f", "c")
"""NumPy's codes for booleans, signed and unsigned integers, floats and complex numbers."""


def broadcast_object(comm: Communicator, value: Any, label: str, root: int = 0) -> Any:
    """Broadcast a nested value from rank `root` and return it on every rank. Collective.

    The value may be anything that `state_serialization.pack` accepts; `label` names it in error
    messages. Tensors arrive in host memory. On `root` the value itself is returned.

    Raises:
        UsageError: On `root`, if the value contains something that cannot be serialized.
    """
    text, tensors = serialize(value, label) if comm.rank == root else ("", [])
    shapes = [(str(t.dtype).removeprefix("torch."), tuple(t.shape)) for t in tensors]
    text, shapes = comm.broadcast_json([text, shapes], root)
    received = []
    for position, (dtype, shape) in enumerate(shapes):
        if comm.rank == root:
            host = to_contiguous_cpu(tensors[position])
        else:
            host = torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
        comm.broadcast(host.reshape(-1).view(torch.uint8).numpy(), root)
        received.append(host)
    return value if comm.rank == root else deserialize(text, received)


def allreduce_tensor(comm: Communicator, values: Tensor) -> Tensor:
    """Return the sum of a tensor over all ranks, on the tensor's device. Collective.

    The shape must be equal on all ranks. The result is int64 for integers and booleans, float32 for
    half precision, and otherwise has the dtype of `values`.
    """
    is_integer = not (values.is_floating_point() or values.is_complex())
    dtype = torch.int64 if is_integer else torch.float64
    total = to_contiguous_cpu(view_as_real_if_complex(values)).to(dtype, copy=True)
    comm.allreduce(total.view(-1).numpy())
    if is_integer:
        return total.to(values.device)
    total = torch.view_as_complex(total) if values.is_complex() else total
    return total.to(values.device, torch.promote_types(values.dtype, torch.float32))


def allreduce_sum(comm: Communicator, value: Any) -> Any:
    """Return the sum over ranks of a tensor, a NumPy array or a number (as a float). Collective.

    Raises:
        UsageError: The type of `value` is not supported.
    """
    local, restore_type = _to_tensor_with_inverse(value)
    return restore_type(allreduce_tensor(comm, local))


def allreduce_mean(comm: Communicator, value: Any, samples: float) -> Any:
    """Return the mean over ranks of a tensor, array or number, weighted by `samples`. Collective.

    Raises:
        UsageError: The type of `value` is not supported.
    """
    local, restore_type = _to_tensor_with_inverse(value)
    weight = torch.tensor(float(samples), dtype=torch.float64, device="cpu")
    total = allreduce_tensor(comm, weight).to(local.device)
    wide = local.to(torch.promote_types(local.dtype, torch.float64))
    mean = allreduce_tensor(comm, wide * float(samples)) / total
    is_float = local.is_floating_point() or local.is_complex()
    dtype = local.dtype if is_float else torch.get_default_dtype()
    return restore_type(mean.to(torch.promote_types(dtype, torch.float32)))


def _to_tensor_with_inverse(value: Any) -> tuple[Tensor, Callable[[Tensor], Any]]:
    """Convert a number or array to a tensor; also return the function that converts back. Local."""
    if isinstance(value, Tensor):
        return value, lambda total: total
    kind = np.asarray(value).dtype.kind if isinstance(value, (Number, np.generic)) else ""
    if kind in _NUMERIC_KINDS:
        dtype = torch.complex128 if kind == "c" else torch.float64
        return torch.tensor(value, dtype=dtype, device="cpu"), lambda total: total.item()
    if isinstance(value, np.ndarray) and value.dtype.kind in _NUMERIC_KINDS:
        return torch.from_numpy(np.ascontiguousarray(value)), lambda total: total.numpy()
    raise UsageError(
        f"a sum or mean over ranks takes a number, a NumPy array or a tensor; got {value!r:.60}. "
        "Put the numbers of a list or a dictionary into one tensor"
    )


def grad_as_dense_real(gradient: Tensor) -> Tensor:
    """Return a gradient's stored values as a dense real tensor. Local.

    A sparse gradient gives its nonzero rows, and a complex one gives (..., 2) pairs.
    """
    return view_as_real_if_complex(gradient.coalesce().values() if gradient.is_sparse else gradient)


def to_contiguous_cpu(values: Tensor) -> Tensor:
    """Return a detached, contiguous CPU tensor with lazy conjugation and negation resolved.

    Local.
    """
    return values.detach().cpu().resolve_conj().resolve_neg().contiguous()


def equal_on_all_ranks(comm: Communicator, data: bytes) -> bool:
    """Return True if every rank passed the same bytes. Collective."""
    return len(set(comm.allgather_bytes(data))) == 1


def hash_tensors(tensors: Iterable[Tensor], text: str = "") -> bytes:
    """Return a 16-byte hash of `text` and the tensors' dtypes, shapes and exact bits. Local.

    GPU tensors are copied to the host.
    """
    digest = hashlib.blake2b(text.encode(), digest_size=16)
    for tensor in tensors:
        host = to_contiguous_cpu(tensor)
        digest.update(f"{host.dtype}{tuple(host.shape)}".encode())
        # A single element counts as contiguous with any stride, such as 0 in a sum's gradient.
        digest.update(host.as_strided((host.numel(),), (1,)).view(torch.uint8).numpy().data)
    return digest.digest()


def broadcast_optimizer_state(comm: Communicator, optimizer: Optimizer, root: int = 0) -> None:
    """Copy rank `root`'s optimizer state, including learning rates, to all ranks. Collective.

    The optimizers are left untouched if their states are already equal. Master weights outside the
    state are copied too, if the parameters are equal already.
    """
    for member in unwrap_optimizers(optimizer):
        if not weight_copies.is_torch_optimizer(member):
            own = weight_copies.find_copies_outside_state(member)
            weight_copies.load_copies(member, broadcast_object(comm, own, "master weights", root))
    text, tensors = serialize(optimizer.state_dict(), "the optimizer's state")
    if equal_on_all_ranks(comm, hash_tensors(tensors, text)):
        return
    state = broadcast_object(comm, optimizer.state_dict(), "the optimizer's state", root)
    if comm.rank != root:
        load_received_state_dict(optimizer, state)


def load_received_state_dict(target: Any, state: Any) -> None:
    """Load a state dict that came from a file or from another rank into `target`. Local.

    Serialization drops strides, so an optimizer's state is then given its parameters' memory format
    again. It also keeps its dtypes.
    """
    if isinstance(target, MultiOptimizer):
        for index, member in enumerate(target.optimizers):
            load_received_state_dict(member, state[str(index)])
    elif isinstance(target, Optimizer):
        # Newer torch warns of its casts unless they are requested; they are undone right below.
        preserve_dtypes = getattr(torch.optim, "preserve_state_dtype_on_load", nullcontext)
        with preserve_dtypes(False):
            target.load_state_dict(state)
        _restore_state_dtypes(target, state)
        match_optimizer_state_strides(target)
    else:
        target.load_state_dict(state)


def _restore_state_dtypes(optimizer: Optimizer, state: Any) -> None:
    """Give loaded optimizer state its saved dtypes again, such as float32 for master weights.

    torch's `load_state_dict` casts the state to the dtype of the parameters.
    """
    if not (isinstance(state, dict) and {"state", "param_groups"} <= state.keys()):
        return
    indices = [index for group in state["param_groups"] for index in group["params"]]
    for index, parameter in zip(indices, optimizer_params(optimizer), strict=True):
        stored = state["state"].get(index)
        if not isinstance(stored, dict):
            continue
        for key, value in stored.items():
            loaded = optimizer.state[parameter].get(key)
            if isinstance(value, Tensor) and getattr(loaded, "dtype", value.dtype) != value.dtype:
                optimizer.state[parameter][key] = value.to(loaded.device)
