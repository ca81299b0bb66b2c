"""The models, the data and the plain PyTorch loops that `real_model_step` and `short_step` time."""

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

from benchmarks.speed.real_model_step import CLIP_NORM, LR, MODELS, STEPS_ENV

READINGS = int(os.environ.get(STEPS_ENV, "1"))


class Rows(TensorDataset):
    """Gives a whole batch at once, so that no way pays for collating single samples."""

    def __getitems__(self, rows: list[int]) -> list[tuple[Tensor, ...]]:
        return list(zip(*(tensor[rows] for tensor in self.tensors), strict=True))


def samples(name: str) -> tuple[TensorDataset, TensorDataset]:
    """Return random training samples for a model, and one of them as the test set."""
    generator = torch.Generator().manual_seed(1)
    if name == "resnet50":
        inputs = torch.randn(64, 3, 224, 224, generator=generator)
        targets = torch.randint(1000, (64,), generator=generator)
    elif name == "cnn":
        inputs = torch.randn(8000, 1, 28, 28, generator=generator)
        targets = torch.randint(10, (8000,), generator=generator)
    elif name == "gpt":
        inputs = torch.randint(96, (8000, 64), generator=generator)
        targets = inputs
    else:
        inputs = torch.randint(50000, (256, 128), generator=generator)
        targets = inputs
    return Rows(inputs, targets), Rows(inputs[:1], targets[:1])


def build_small_model(name: str) -> nn.Module:
    """Return the CNN of configs/full.toml, or a transformer with four layers of width 96."""
    layers: list[nn.Module] = []
    if name == "cnn":
        for before, after in pairwise((1, 16, 32)):
            layers += [nn.Conv2d(before, after, 3, padding=1), nn.ReLU(True), nn.MaxPool2d(2)]
        head = [nn.Linear(1568, 192), nn.ReLU(True), nn.Linear(192, 10)]
        return nn.Sequential(*layers, nn.Flatten(), *head)
    for _ in range(4):
        options = {"batch_first": True, "norm_first": True}
        layers.append(nn.TransformerEncoderLayer(96, 4, 384, 0.0, **options))
    return nn.Sequential(nn.Embedding(96, 96), *layers, nn.Linear(96, 96))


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
        super().__init__()
        self._model = model = MODELS[name]
        if model.repository:
            import transformers

            self.net = getattr(transformers, model.architecture).from_pretrained(model.repository)
        else:
            self.net = build_small_model(name)
        self.train()
        self._timed_steps = -model.warmup_steps
        self._readings: list[dict[str, float]] = []

    def per_sample_loss(self, inputs: Tensor, targets: Tensor) -> Tensor:
        if self.training and torch.is_grad_enabled():
            self._begin_step()
        if self._model.repository:
            loss: Tensor = self.net(inputs, labels=targets).loss
            return loss.expand(len(inputs))
        if inputs.dim() == 4:  # channels-last, as in the built-in CNN
            inputs = inputs.as_strided(inputs.shape, (784, 1, 28, 1))
        scores = self.net(inputs).flatten(0, -2)
        losses = nn.functional.cross_entropy(scores, targets.flatten(), reduction="none")
        return losses.view(len(inputs), -1).mean(1)

    forward = per_sample_loss

    def _begin_step(self) -> None:
        if self._timed_steps >= 0 and self._timed_steps % self._model.steps_per_reading == 0:
            self._readings.append({"step_s": time.perf_counter()} | read_cpu_seconds())
            if len(self._readings) == READINGS + 1:
                self._report()
        self._timed_steps += 1

    def _report(self) -> None:
        intervals = list(pairwise(self._readings))
        result = {}
        for key in self._readings[0]:
            seconds = statistics.median(end[key] - start[key] for start, end in intervals)
            result[key] = seconds / self._model.steps_per_reading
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
    n_steps = MODELS[name].count_steps(READINGS)
    steps: Iterable[int] = range(n_steps)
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
        steps = hpctrain.track(model, optimizer, exchange=Topk(density=0.01)).steps(n_steps)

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
    distributed.barrier()  # Gloo's hook may still be sending when the first rank exits


if __name__ == "__main__":
    train(*sys.argv[1:])
