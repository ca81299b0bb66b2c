"""The models, the data and the plain PyTorch loops that `real_model_step` times."""

from __future__ import annotations

import json
import os
import resource
import statistics
import sys
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

from benchmarks.speed.real_model_step import CLIP_NORM, LR, MODELS, STEPS_ENV, WARMUP_STEPS

STEPS = WARMUP_STEPS + int(os.environ.get(STEPS_ENV, "1")) + 1
"""The start of the last step ends the timing."""


def samples(name: str) -> tuple[TensorDataset, TensorDataset]:
    """Return random training samples for a model, and one of them as the test set."""
    generator = torch.Generator().manual_seed(1)
    if name == "resnet50":
        inputs = torch.randn(64, 3, 224, 224, generator=generator)
        targets = torch.randint(1000, (64,), generator=generator)
    else:
        inputs = torch.randint(50000, (256, 128), generator=generator)
        targets = inputs
    return TensorDataset(inputs, targets), TensorDataset(inputs[:1], targets[:1])


def read_cpu_seconds() -> dict[str, float]:
    """Return the CPU time of the main thread, Python's other threads, and those of libraries."""
    kinds = {thread.native_id: "python_threads_cpu_s" for thread in threading.enumerate()}
    kinds[os.getpid()] = "main_cpu_s"
    seconds = {"main_cpu_s": 0.0, "python_threads_cpu_s": 0.0, "library_threads_cpu_s": 0.0}
    for task in Path("/proc/self/task").iterdir():
        kind = kinds.get(int(task.name), "library_threads_cpu_s")
        with suppress(OSError):  # the thread may have ended
            seconds[kind] += int((task / "schedstat").read_text().split()[0]) / 1e9
    return seconds


class TimedModel(nn.Module):
    """A model that reports the time between its training passes, so all ways are timed alike."""

    def __init__(self, spec: object = None, name: str = "") -> None:
        import transformers

        super().__init__()
        model = MODELS[name]
        self.net = getattr(transformers, model.architecture).from_pretrained(model.repository)
        self.train()
        self._readings: list[dict[str, float]] = []

    def per_sample_loss(self, inputs: Tensor, targets: Tensor) -> Tensor:
        if self.training and torch.is_grad_enabled():
            self._readings.append({"step_s": time.perf_counter()} | read_cpu_seconds())
            if len(self._readings) == STEPS:
                self._report()
        loss: Tensor = self.net(inputs, labels=targets).loss
        return loss.expand(len(inputs))

    forward = per_sample_loss

    def _report(self) -> None:
        steps = list(pairwise(self._readings[WARMUP_STEPS:]))
        result = {}
        for key in self._readings[0]:
            result[key] = statistics.median(end[key] - start[key] for start, end in steps)
        result["peak_mib"] = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024
        os.write(1, f"RESULT {json.dumps(result)}\n".encode())


def make_optimizer(name: str, model: nn.Module) -> torch.optim.Optimizer:
    settings = dict(MODELS[name].optimizer)
    optimizer_class = torch.optim.SGD if settings.pop("kind") == "sgd" else torch.optim.AdamW
    return optimizer_class(model.parameters(), LR, fused=True, **settings)


def train(name: str, way: str, address: str) -> None:
    """Train in a loop of plain PyTorch; `address` is that of the first rank's node."""
    if way == "script":  # `hpctrain run` has set the address
        distributed.init_process_group("gloo")
    else:
        rank = int(os.environ["OMPI_COMM_WORLD_RANK"])
        size = int(os.environ["OMPI_COMM_WORLD_SIZE"])
        distributed.init_process_group("gloo", f"tcp://{address}:29517", rank=rank, world_size=size)

    model: Any = TimedModel(name=name)
    optimizer: Any = make_optimizer(name, model)
    steps: Iterable[int] = range(STEPS)
    uses_horovod = way in ("horovod", "horovod16")
    if uses_horovod:
        import horovod.torch as hvd

        hvd.init()
        compression = hvd.Compression.fp16 if way == "horovod16" else hvd.Compression.none
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), compression)
    elif way == "powersgd":  # over Gloo, this hook needs one bucket
        model = DistributedDataParallel(model, bucket_cap_mb=1024, gradient_as_bucket_view=True)
        state = powerSGD_hook.PowerSGDState(None, 4, start_powerSGD_iter=2)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    elif way == "script":
        import hpctrain
        from hpctrain.exchange import Topk

        model = DistributedDataParallel(model, gradient_as_bucket_view=True)
        steps = hpctrain.track(model, optimizer, exchange=Topk()).steps(STEPS)

    data, _ = samples(name)
    for _ in steps:
        batch = data[torch.randint(len(data), (MODELS[name].batch_per_rank,))]
        optimizer.zero_grad()
        model(*batch).mean().backward()
        if uses_horovod:
            optimizer.synchronize()
        nn.utils.clip_grad_norm_(model.parameters(), CLIP_NORM)
        if uses_horovod:
            with optimizer.skip_synchronize():
                optimizer.step()
        else:
            optimizer.step()
        if way == "plain":  # the ranks must compete for the cores until the last step
            distributed.barrier()


if __name__ == "__main__":
    train(*sys.argv[1:])
