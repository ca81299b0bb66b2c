"""The job that is counted: its model, its ranks, and stand-ins for CUDA and NCCL."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from types import ModuleType
from typing import Any
from unittest.mock import MagicMock, patch

import torch
from torch import Tensor
from torch.utils import dlpack

from benchmarks.gpu.counts.counter import DeviceCounter
from benchmarks.gpu.models import VOCABULARY, build_gpt, resnet50
from hpctrain.compress import triton_launch
from hpctrain.custom_loop.ddp.flat_model import DdpFlatModel
from hpctrain.data.spec import Spec
from hpctrain.transport import nccl_reducer
from tests.support.fake_communicator import FakeCommunicator


@dataclass(frozen=True)
class Job:
    """The sizes of a job. By default, a GPT of 1.3 billion parameters trains on 4 x 4 ranks."""

    layers: int = 24
    width: int = 2048
    vocabulary: int = VOCABULARY
    nodes: int = 4
    ranks_per_node: int = 4

    def build_model(
        self, comes_last: Callable[[torch.Size], bool] = lambda _: False, *, untied: bool = False
    ) -> DdpFlatModel:
        """Return the model on the meta device, flattened as by `track`; `untied` adds a head."""
        with torch.device("meta"):
            module = self.build_module()
            if untied:
                module.head = torch.nn.Linear(self.width, self.vocabulary, bias=False)
        with patch.object(dlpack, "from_dlpack", lambda tensor: tensor):  # it needs real memory
            return DdpFlatModel(module, comes_last, list(module.parameters()))

    def build_module(self) -> torch.nn.Module:
        return build_gpt(self.layers, self.width, self.width, self.vocabulary)

    def build_communicator(self) -> FakeCommunicator:
        """Return the world of one rank, to which all others seem to send what it sends."""
        return FakeCommunicator.for_simulated_cluster(self.nodes, self.ranks_per_node)


class ResNetJob(Job):
    """A job that trains ResNet-50 instead."""

    def build_module(self) -> torch.nn.Module:
        return resnet50(Spec("classification", (3, 224, 224), "float32", 1000))


@contextmanager
def count_on_meta_gpu(comm: FakeCommunicator, *modules: ModuleType) -> Iterator[DeviceCounter]:
    """Let meta tensors pass for CUDA tensors in a `with` block, and count what is done with them.

    Streams and events do nothing. In `nccl_reducer` and in `modules`, torch.distributed only counts
    its collectives.
    """
    counter = DeviceCounter()
    dist = _CountingDistributed(comm, counter)
    with ExitStack() as stack:
        cuda = ("Event", "Stream", "current_stream", "device", "stream")
        for name in (*cuda, "set_device", "synchronize"):
            stack.enter_context(patch.object(torch.cuda, name, MagicMock()))
        stack.enter_context(patch.object(torch.cuda, "current_device", lambda: 0))
        stack.enter_context(patch.object(Tensor, "is_cuda", property(lambda t: t.is_meta)))
        stack.enter_context(patch.object(Tensor, "record_stream", lambda *_: None))
        failure = "the meta device has no kernels"
        stack.enter_context(patch.object(triton_launch, "find_kernel_failure", lambda *_: failure))
        for module in (nccl_reducer, *modules):
            stack.enter_context(patch.object(module, "dist", dist))
        replacements: dict[str, Any] = {
            "_reduce_scatter": dist.reduce_scatter_tensor,
            "_all_gather": dist.all_gather_into_tensor,
            "_acquire_process_group": lambda *_: dist.new_group(),
            "_warm_up_process_group": lambda *_: None,
        }
        stack.enter_context(patch.multiple(nccl_reducer, **replacements))
        yield stack.enter_context(counter)


class _CountingDistributed:
    """Stands in for torch.distributed. A process group is the tuple of its ranks."""

    ProcessGroup = tuple
    ReduceOp = torch.distributed.ReduceOp
    is_available = staticmethod(lambda: True)
    is_backend_available = staticmethod(lambda _: True)
    is_initialized = staticmethod(lambda: False)
    get_backend = staticmethod(lambda _: "nccl")
    get_world_size = staticmethod(len)

    def __init__(self, comm: FakeCommunicator, counter: DeviceCounter) -> None:
        self._comm = comm
        self._counter = counter
        self._work = MagicMock()
        self.all_reduce = partial(self._count, "all-reduce")
        self.reduce_scatter_tensor = partial(self._count, "reduce-scatter")
        self.all_gather_into_tensor = partial(self._count, "all-gather")
        self.all_to_all_single = partial(self._count, "all-to-all")
        self.broadcast = partial(self._count, "broadcast")

    def new_group(self, ranks: Sequence[int] = (), **_: Any) -> tuple[int, ...]:
        return tuple(ranks or range(self._comm.size))

    def get_rank(self, group: tuple[int, ...]) -> int:
        return group.index(self._comm.rank)

    def _count(self, name: str, *operands: Any, **_: Any) -> MagicMock:
        self._counter.record(name, operands)
        return self._work
