"""Counts a step of the text examples beside a tuned plain loop's, both in bfloat16.

These models read values, which meta tensors lack, so they run on the tests' simulated GPU. Each has
one layer, and the same share of its vocabulary. A wait counts if it leaves the GPU without work.
hpctrain also reads the loss of the previous step, while the GPU computes the present one.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial, wraps
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest
import torch
from torch import Tensor
from torch.nn.utils import clip_grad
from torch.overrides import _pop_mode_temporarily
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from benchmarks.gpu.bench import Tree
from benchmarks.gpu.counts.counter import IGNORES_FIRST, WITHOUT_KERNEL
from benchmarks.gpu.counts.job import Job
from benchmarks.gpu.example_inputs import TEXT_EXAMPLES, Size, write_example
from benchmarks.gpu.examples import read_text_batches, train_plainly
from hpctrain.config.loader import load_config_from_dict
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.train_step import NonBlockingGpuStepRunner
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import run_threads
from tests.support.fake_gpu import one_gpu

STEPS = 3
"""The last of them is counted."""


class StepCounts(NamedTuple):
    operations: int
    traffic_bytes: int
    waits: int


class _StepCounter(TorchDispatchMode):
    """Counts like `DeviceCounter`, but all tensors. It replaces matrix products by zeros."""

    def __init__(self) -> None:
        super().__init__()
        self.waits = 0
        self._operations = 0
        self._traffic_bytes = 0
        self.steps: list[StepCounts] = []

    def end_step(self, *_: object) -> None:
        self.steps.append(StepCounts(self._operations, self._traffic_bytes, self.waits))
        self._operations = self._traffic_bytes = self.waits = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = func.overloadpacket.__name__
        if name in ("mm", "addmm", "bmm"):
            left, right = args[-2:]
            result = torch.zeros(*left.shape[:-1], right.shape[-1], dtype=left.dtype)
        else:
            result = func(*args, **(kwargs or {}))
        if not (func.is_view or name.startswith(WITHOUT_KERNEL)):
            operands = tree_leaves(_select_operands(name, args, result))
            self._operations += 1
            self._traffic_bytes += sum(t.nbytes for t in operands if isinstance(t, Tensor))
        return result


def _select_operands(name: str, args: Any, result: Any) -> Any:
    """Return what an operation reads and writes. A lookup touches only the named elements."""
    if name == "scatter_":
        return args[2:], args[3]
    if name in ("gather", "embedding", "nll_loss_forward"):
        return args[1:], result, result
    if name == "nll_loss_backward":
        return args[2:], result
    if name in IGNORES_FIRST or (name == "dot" and args[0].data_ptr() == args[1].data_ptr()):
        return args[1:], result
    return args, result


@contextmanager
def _simulate_gpu(counter: _StepCounter) -> Iterator[None]:
    """Simulate a GPU with autocast, and let the counter see its waits and its backward passes."""
    from transformers import PreTrainedModel

    load = PreTrainedModel.from_pretrained.__func__
    engine = torch.autograd.Variable._execution_engine
    autocast = torch.autocast

    def run_backward(*args: Any, **kwargs: Any) -> Any:
        with counter:
            return engine.run_backward(*args, **kwargs)

    with pytest.MonkeyPatch.context() as patch, one_gpu(patch) as gpu:
        wait = gpu.wait

        def count_wait(*clocks: Any) -> None:
            counter.waits += not clocks or gpu.stream.clock in clocks
            wait(*clocks)

        def autocast_on_host(device_type: str, *args: Any, **kwargs: Any) -> Any:
            return autocast("cpu", *args, **kwargs)

        @wraps(load)
        def load_on_host(*args: Any, **kwargs: Any) -> Any:
            with _pop_mode_temporarily():  # the simulation has no meta device
                return load(*args, **kwargs)

        patch.setattr(PreTrainedModel, "from_pretrained", classmethod(load_on_host))
        patch.setattr(gpu, "wait", count_wait)
        patch.setattr(gpu, "_engine", SimpleNamespace(run_backward=run_backward))
        group_by_device = torch.optim.Optimizer._group_tensors_by_device_and_dtype
        patch.setattr(clip_grad, "_group_tensors_by_device_and_dtype", group_by_device)
        patch.setattr(torch, "autocast", autocast_on_host)
        patch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
        yield


def _train_with_hpctrain(tree: Tree, out: Path, comm: Communicator, end_step: Any) -> None:
    run_step = NonBlockingGpuStepRunner.run_step

    def run_counted_step(*args: Any) -> Any:
        stats = run_step(*args)
        end_step()
        return stats

    train = tree["train"] | {"device": "cuda", "precision": "bfloat16"}
    config = load_config_from_dict(tree | {"train": train})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(NonBlockingGpuStepRunner, "run_step", run_counted_step)
        run_training(ProcessGroupInfo(comm), config, TrainCommandOptions(out=out))


def _train_plainly(tree: Tree, comm: Communicator, end_step: Any) -> None:
    train_plainly(tree, read_text_batches(tree, comm), "cuda", end_step)


def _count_last_step(train: Callable[[Communicator, Any], None]) -> StepCounts:
    counter = _StepCounter()

    def run_rank(comm: Communicator) -> None:
        with counter:
            train(comm, counter.end_step)

    with _simulate_gpu(counter):
        run_threads(1, run_rank, only_waits=True)
    return counter.steps[-1]


def count_example(name: str, *, tiny: bool = False) -> tuple[StepCounts, StepCounts]:
    """Return the counts of an example's step with hpctrain, and those of the plain loop."""
    with tempfile.TemporaryDirectory() as folder:
        tree = write_example(name, Path(folder), Size(STEPS, one_layer=True, tiny=tiny))
        ours = _count_last_step(partial(_train_with_hpctrain, tree, Path(folder, "run")))
        return ours, _count_last_step(partial(_train_plainly, tree))


def rows(_: Job) -> Iterator[tuple[str, str]]:
    for name in TEXT_EXAMPLES:
        ours, plain = count_example(name)
        ratio = ours.traffic_bytes / plain.traffic_bytes
        yield f"`{name}`: traffic of a step over a plain loop's", f"{ratio:.3f}"
        for quantity in "operations", "waits":
            counts = f"{getattr(ours, quantity):,}; {getattr(plain, quantity):,}"
            yield f"`{name}`: {quantity} of a step; those of a plain loop", counts
