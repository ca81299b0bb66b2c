"""Support for torch's `fully_shard` on the simulated GPU.

torch gathers and scatters as on a CPU. Its results are on the simulated GPU: the local shards of
its `DTensor`s and, in a `Linear` of this module, the full weights.
"""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from hpctrain import torch_compat
from hpctrain.custom_loop.fsdp.attach_reducer import FsdpGradientReducer
from hpctrain.custom_loop.fsdp.track_reducer import HsdpGradientReducer
from hpctrain.params.fsdp_shards import FsdpShards
from tests.support.fake_gpu import FakeGpu, OnGpu, hooked, move

HOOKS = [
    (FsdpGradientReducer, "_on_shard"),
    (HsdpGradientReducer, "_on_shard"),
    (HsdpGradientReducer, "_begin_pass"),
    (HsdpGradientReducer, "_end_pass"),
]


class Linear(nn.Linear):
    """Takes inputs on the GPU."""

    def forward(self, inputs: Tensor) -> Tensor:
        return F.linear(inputs, *move([self.weight, self.bias], OnGpu))


def with_dtensors(gpu: FakeGpu, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make `DTensor` accept and return local shards on the simulated GPU."""
    from_local = DTensor.from_local

    def returning_on_gpu(method):
        def call(tensor, *args, **kwargs):
            with torch._C.DisableTorchFunction():
                return move(method(tensor, *args, **kwargs), OnGpu)

        return call

    def from_gpu(local, *args, **kwargs):
        assert isinstance(local, OnGpu), "a part on the CPU for a mesh of GPUs"
        with torch._C.DisableTorchFunction():
            return from_local(move(local, Tensor), *args, **kwargs)

    def read_shard(tensor):
        with torch._C.DisableTorchFunction():
            return move(tensor._local_tensor, OnGpu) if isinstance(tensor, DTensor) else tensor

    def set_shard(tensor, local):
        assert isinstance(local, OnGpu), "a part on the CPU for a mesh of GPUs"
        with torch._C.DisableTorchFunction():
            tensor._local_tensor = move(local, Tensor)
        tensor.given_shard = local

    def owns_gradient(flat, parameter):  # `move` makes a new object of the view each time
        return getattr(parameter.grad, "given_shard", None) is flat._grad_views[parameter]

    monkeypatch.setattr(DTensor, "to_local", returning_on_gpu(DTensor.to_local))
    monkeypatch.setattr(DTensor, "full_tensor", returning_on_gpu(DTensor.full_tensor))
    monkeypatch.setattr(DTensor, "from_local", staticmethod(from_gpu))
    monkeypatch.setattr(FsdpShards, "owns_gradient", owns_gradient)
    monkeypatch.setattr(torch_compat, "dtensor_local_shard", read_shard)
    monkeypatch.setattr(torch_compat, "set_dtensor_local_shard", set_shard)
    for reducer, name in HOOKS:
        monkeypatch.setattr(reducer, name, hooked(gpu, getattr(reducer, name)))
