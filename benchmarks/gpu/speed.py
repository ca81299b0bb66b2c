"""Compare step time and memory of hpctrain with those of plain torch at its best settings.

Both are compiled, and use bfloat16 and fused AdamW. Both are timed in blocks of steps, with one GPU
synchronization at the end of each block. The plain loop's batch is already on the GPU.
"""

from __future__ import annotations

import gc
import json
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from benchmarks.gpu.bench import GpuBenchmark, Tree
from benchmarks.gpu.models import VOCABULARY, write_images
from hpctrain.builders.data import load_datasets
from hpctrain.builders.models import build_module
from hpctrain.config.loader import load_config_from_dict
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions

BLOCKS = 12
"""Number of timed blocks of steps; the first third is warm-up."""


def measure_hardware_limits(bench: GpuBenchmark) -> None:
    """Record the peak memory bandwidth and matrix throughput."""
    nbytes = 1 << (22 if bench.options.tiny else 31)
    source = torch.ones(nbytes // 4, device=bench.options.device)
    target = torch.empty_like(source)
    rate = 2e-6 * nbytes / median_ms(bench, lambda: target.copy_(source))
    bench.record_result("copy", rate, f"{rate:,.0f} GB/s, read and written")
    rate = measure_product_tflops(bench)
    bench.record_result("matrix product", rate, f"{rate:,.3g} TFLOP/s in bfloat16")


def measure_product_tflops(bench: GpuBenchmark) -> float:
    side = 256 if bench.options.tiny else 8192
    a, b = (torch.randn(side, side, device=bench.options.device).bfloat16() for _ in range(2))
    return 2e-9 * side**3 / median_ms(bench, lambda: a @ b)


def median_ms(bench: GpuBenchmark, run: Callable[[], object], repeats: int = 20) -> float:
    """Return the median time of a call in milliseconds, including the GPU's work."""
    times = []
    for _ in range(3 + (2 if bench.options.tiny else repeats)):
        bench.synchronize()
        began = time.perf_counter()
        run()
        bench.synchronize()
        times.append(1e3 * (time.perf_counter() - began))
    return statistics.median(times[3:])


@dataclass(frozen=True)
class Workload:
    """A model and the configuration with which its training step is timed."""

    config: Tree
    block: int
    """Number of steps per timed block."""
    tflop: float = 0.0
    """TFLOP of the matrix products in one step; 0 if not counted."""


def gpt_workload(bench: GpuBenchmark, folder: Path) -> Workload:
    """Return the workload of GPT-2 with 124 million parameters on 16 x 1,024 tokens."""
    layers, width, context, batch, vocab = 12, 768, 1024, 16, VOCABULARY
    if bench.options.tiny:
        layers, width, context, batch, vocab = 1, 32, 16, 2, 512
    arguments = {"count": 8 * batch, "context": context, "vocabulary": vocab}
    config: Tree = {
        "data": {"kind": "benchmarks.gpu.models:tokens", "args": arguments, "n_outputs": vocab},
        "model": {"kind": "gpt", "n_layer": layers, "n_head": width // 64 or 1, "d_model": width},
        "batch": {"batch_global": batch},
    }
    # Per token, forward and backward: 12 square matrices per layer, the logits, and attention.
    flop = 6 * (12 * layers * width**2 + vocab * width) + 12 * layers * width * context
    return Workload(config, 2 if bench.options.tiny else 10, 1e-12 * flop * batch * context)


def resnet_workload(bench: GpuBenchmark, folder: Path) -> Workload:
    """Return the workload of ResNet-50 on 128 images of 224 x 224."""
    batch, side = (4, 32) if bench.options.tiny else (128, 224)
    write_images(folder, 8 * batch, side)
    keys = {"layers": [1, 1], "width": 8} if bench.options.tiny else {}
    config: Tree = {
        "data": {"kind": "idx", "root": str(folder), "folder": "."},
        "model": {"kind": "benchmarks.gpu.models:resnet50", "args": keys},
        "batch": {"batch_global": batch},
    }
    return Workload(config, 2 if bench.options.tiny else 10)


def benchmark_step(make: Callable[[GpuBenchmark, Path], Workload], bench: GpuBenchmark) -> None:
    """Record the step time and peak memory of a workload with plain torch and with hpctrain."""
    task = make(bench, bench.folder)
    tree = task.config | {
        "optimiser": {"kind": "adamw"},
        "lr": {"base": 1e-4},
        "train": {
            "steps": BLOCKS * task.block,
            "device": bench.options.device,
            "precision": "float32" if bench.options.tiny else "bfloat16",
            "compile": not bench.options.tiny,
        },
        "evaluate": {"every_epochs": 0, "batch": 2},
        "checkpoint": {"at_end": False},
        "record": {"progress": "none", "every_steps": task.block},
    }
    time_plain = partial(_time_plain_torch_ms, bench, tree, task.block)
    plain_ms, plain_peak = measure_time_and_memory(bench, time_plain)
    text = f"{plain_ms:.2f} ms, {1e-9 * plain_peak:.1f} GB at most"
    bench.record_result("plain torch", [plain_ms, plain_peak], text)

    ms, peak = measure_time_and_memory(bench, partial(_time_hpctrain_ms, bench, tree))
    text = f"{ms:.2f} ms, {ms / plain_ms:.3f} of plain"
    if peak:
        text += f"; {1e-9 * peak:.1f} GB at most, {peak / plain_peak:.2f} of plain"
    if task.tflop:
        text += f"; {1e3 * task.tflop / ms / measure_product_tflops(bench):.0%} of the matrix rate"
    bench.record_result("hpctrain", [ms, peak], text)


def measure_time_and_memory(bench: GpuBenchmark, timer: Callable[[], float]) -> tuple[float, int]:
    """Return the milliseconds per step and the peak GPU memory in bytes (0 on a CPU)."""
    if bench.options.tiny:
        return timer(), 0
    gc.collect()  # the previous measurement's model
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    return timer(), torch.cuda.max_memory_allocated()


def _time_hpctrain_ms(bench: GpuBenchmark, tree: Tree) -> float:
    out = bench.folder / "run"
    config = load_config_from_dict(tree)
    run_training(ProcessGroupInfo(bench.comm), config, TrainCommandOptions(out=out))
    lines = [json.loads(line) for line in (out / "metrics.jsonl").read_text().splitlines()]
    return _median_step_ms([(row["time_s"], row["step"]) for row in lines if row["kind"] == "step"])


def _time_plain_torch_ms(bench: GpuBenchmark, tree: Tree, block: int) -> float:
    """Return the milliseconds per step of the same model and settings in a minimal torch loop."""
    run = load_config_from_dict(tree).run
    sets = load_datasets(run.data, bench.comm.node(), 0)
    indices = np.arange(run.batch.batch_global)
    inputs, targets = (part.to(bench.options.device) for part in sets.train.batch(indices, epoch=0))
    module = build_module(run.model, sets.spec).to(bench.options.device)
    if inputs.ndim == 4:
        module = module.to(memory_format=torch.channels_last)
        inputs = inputs.contiguous(memory_format=torch.channels_last)
    optimizer = torch.optim.AdamW(module.parameters(), lr=1e-4, fused=True)

    def loss_of(inputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(module(inputs).flatten(0, -2).float(), targets.flatten())

    compiled = loss_of if bench.options.tiny else torch.compile(loss_of)
    before = torch.backends.cudnn.benchmark, torch.get_float32_matmul_precision()
    torch.backends.cudnn.benchmark = True
    torch.set_float32_matmul_precision("high")
    ends = []
    for number in range(BLOCKS * block):
        with torch.autocast(bench.options.device, torch.bfloat16, enabled=not bench.options.tiny):
            loss = compiled(inputs, targets)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if (number + 1) % block == 0:
            bench.synchronize()
            ends.append((time.perf_counter(), number + 1))
    torch.backends.cudnn.benchmark = before[0]
    torch.set_float32_matmul_precision(before[1])
    return _median_step_ms(ends)


def _median_step_ms(ends: list[tuple[float, int]]) -> float:
    """Return the median milliseconds per step, from (seconds, step) at the end of each block."""
    rates = [1e3 * (b[0] - a[0]) / (b[1] - a[1]) for a, b in pairwise(ends)]
    return statistics.median(rates[len(rates) // 3 :])
