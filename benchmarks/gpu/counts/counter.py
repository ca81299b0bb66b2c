"""Counts the operations, traffic and memory of a device for which meta tensors stand."""

from __future__ import annotations

import weakref
from collections import Counter
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from hpctrain.params.dtensor import is_dtensor

WITHOUT_KERNEL = ("empty", "new_empty", "_unsafe_view", "set_", "record_stream")
IGNORES_FIRST = ("copy_", "fill_", "zero_", "new_zeros", "new_full", "zeros_like")
"""Operations that do not read the values of their first argument."""


class DeviceCounter(TorchDispatchMode):
    """Counts what this thread does with meta tensors inside a `with` block.

    The host reads ones from a meta tensor.

    Attributes:
        operations: The kernels, copies and collectives by name. Views and allocations are free.
        traffic_bytes: The size of all their inputs and outputs on the device, as without a cache.
        transfer_bytes: The bytes copied between the device and the host, in both directions.
        peak_bytes: The most memory that tensors created in the block have held, on the "device"
            and on the "host". NumPy's own arrays are not seen.
    """

    def __init__(self) -> None:
        super().__init__()
        self.peak_bytes: Counter[str] = Counter()
        self._live_bytes: Counter[str] = Counter()
        self.reset()

    def reset(self) -> None:
        """Forget the operations and their bytes so far, such as those of the setup."""
        self.operations: Counter[str] = Counter()
        self.traffic_bytes = 0
        self.transfer_bytes = 0

    def record(self, name: str, *operands: Any) -> None:
        """Count one operation that reads or writes each tensor among `operands` once."""
        self.operations[name] += 1
        self.traffic_bytes += sum(t.nbytes for t in _find_tensors(operands) if t.is_meta)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(map(is_dtensor, types)):
            return NotImplemented  # DTensor then calls the operation with its local shard
        name = func.overloadpacket.__name__
        kwargs = kwargs or {}
        result = self._run(name, func, args, kwargs)
        inputs = _find_tensors((args, kwargs))
        outputs = _find_tensors(result)
        for output in outputs:
            if not any(output.untyped_storage() is t.untyped_storage() for t in inputs):
                self._track_memory(output)
        is_free = func.is_view or name.startswith(WITHOUT_KERNEL)
        if not is_free and any(t.is_meta for t in inputs + outputs):
            self.record(name, args[1:] if name in IGNORES_FIRST else args, outputs)
        return result

    def _run(self, name: str, func: Any, args: Any, kwargs: Any) -> Any:
        """Run an operation, and count it if it copies between the device and the host."""
        if name == "_local_scalar_dense" and args[0].is_meta:
            self.transfer_bytes += args[0].nbytes
            return torch.ones((), dtype=args[0].dtype).item()
        if name == "copy_" and args[0].is_meta != args[1].is_meta:
            self.transfer_bytes += args[0].nbytes
            return args[0].fill_(1)
        if name == "_to_copy" and kwargs.get("device") not in (None, args[0].device):
            result = torch.ones_like(args[0], dtype=kwargs.get("dtype"), device=kwargs["device"])
            self.transfer_bytes += result.nbytes
            return result
        return func(*args, **kwargs)

    def _track_memory(self, tensor: Tensor) -> None:
        place = "device" if tensor.is_meta else "host"
        storage = tensor.untyped_storage()
        self._live_bytes[place] += storage.nbytes()
        self.peak_bytes[place] = max(self.peak_bytes[place], self._live_bytes[place])
        weakref.finalize(storage, self._live_bytes.subtract, {place: storage.nbytes()})


def _find_tensors(tree: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, Tensor)]
