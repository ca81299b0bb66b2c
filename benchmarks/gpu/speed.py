"""Compare step time and memory of hpctrain with those of plain torch at its best settings.

Both are compiled, and use bfloat16 and fused AdamW. Both are timed in blocks of steps, with one GPU
synchronization at the end of each block. The plain loop's batch is already on the GPU.
"""

from __future__ import annotations

import contextlib
import io
import json
import statistics
import tempfile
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
from hpctrain.compress.int4.device_codec import DeviceCodec, Int4DeviceCodec
from hpctrain.compress.topk.select_gpu import select_topk_row
from hpctrain.config.loader import load_config_from_dict
from hpctrain.research.exchange.fused_codec import FusedInt4Codec, find_kernel_problem
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport import mpi

COPY, PRODUCT = "copy, read and written, GB/s", "bfloat16 matrix product, TFLOP/s"
BLOCKS = 12
"""Number of timed blocks of steps; the first third is warm-up."""


def measure_hardware_limits(bench: GpuBenchmark) -> None:
    """Measure the peak memory bandwidth and matrix throughput, the baseline of later parts."""
    nbytes = 1 << (22 if bench.tiny else 31)
    source = torch.ones(nbytes // 4, device=bench.device)
    target = torch.empty_like(source)
    rate = 2e-6 * nbytes / median_ms(bench, lambda: target.copy_(source))
    bench.record_result(COPY, rate, f"{rate:,.0f}")
    side = 256 if bench.tiny else 8192
    a, b = (torch.randn(side, side, device=bench.device).bfloat16() for _ in range(2))
    rate = 2e-9 * side**3 / median_ms(bench, lambda: a @ b)
    bench.record_result(PRODUCT, rate, f"{rate:,.3g}")


def benchmark_topk_selection(bench: GpuBenchmark) -> None:
    """Time the top-k selection of a gradient's largest elements against `torch.topk`."""
    n = 10**6 if bench.tiny else 10**8
    vector = torch.randn(n, device=bench.device) * torch.randn(n, device=bench.device).exp()
    for density in (0.01, 0.001):
        k = int(n * density)
        ms = median_ms(bench, lambda k=k: select_topk_row(vector, k))
        exact_ms = median_ms(bench, lambda k=k: torch.topk(vector.abs(), k, sorted=False), 5)
        share = 4e-6 * n / ms / bench.results[COPY]
        text = f"{ms:.2f} ms, {share:.0%} of the copy's rate; torch.topk {exact_ms:.2f} ms"
        bench.record_result(f"select {density:.1%} of {n:.0e}", [ms, exact_ms], text)
        bench.headlines.setdefault("selection of 1 %, share of the copy's rate", share)


def benchmark_int4_kernels(bench: GpuBenchmark) -> None:
    """Check the Triton kernels, and time the three stages of the 4-bit codec with and without."""
    device = torch.device(bench.device)
    codecs: list[DeviceCodec] = [Int4DeviceCodec(device)]
    if not bench.tiny:
        if problem := find_kernel_problem(device):
            raise RuntimeError(problem)
        codecs.append(FusedInt4Codec())
    residual, gradient, error = torch.randn(3, 4, 1 << (12 if bench.tiny else 22), device=device)
    for codec in codecs:
        encode = partial(codec.encode, residual, gradient, 1.0, 0, error)
        encode_sum = partial(codec.encode_sum, encode(), 0, error[0])
        decode = partial(codec.decode, encode(), error.view(-1))
        ms = [median_ms(bench, stage) for stage in (encode, encode_sum, decode)]
        share = 3e-6 * error.nbytes / ms[0] / bench.results[COPY]
        text = f"encode {ms[0]:.2f} ms, {share:.0%} of the copy's rate; "
        text += f"sum {ms[1]:.2f} ms; decode {ms[2]:.2f} ms"
        bench.record_result(f"4 bits of {error.numel():.1e} with {codec.kernel}", ms, text)


def median_ms(bench: GpuBenchmark, run: Callable[[], object], repeats: int = 20) -> float:
    """Return the median time of a call in milliseconds, including the GPU's work."""
    times = []
    for _ in range(3 + (2 if bench.tiny else repeats)):
        synchronize(bench)
        began = time.perf_counter()
        run()
        synchronize(bench)
        times.append(1e3 * (time.perf_counter() - began))
    return statistics.median(times[3:])


def synchronize(bench: GpuBenchmark) -> None:
    if not bench.tiny:
        torch.cuda.synchronize()


@dataclass(frozen=True)
class Workload:
    """A model and the configuration with which its training step is timed."""

    name: str
    config: Tree
    block: int
    """Number of steps per timed block."""
    tflop: float = 0.0
    """TFLOP of the matrix products in one step; 0 if not counted."""


def gpt_workload(bench: GpuBenchmark, folder: Path) -> Workload:
    """Return the workload of GPT-2 with 124 million parameters on 16 x 1,024 tokens."""
    layers, width, context, batch, vocab = 12, 768, 1024, 16, VOCABULARY
    if bench.tiny:
        layers, width, context, batch, vocab = 1, 32, 16, 2, 512
    arguments = {"count": 8 * batch, "context": context, "vocabulary": vocab}
    config: Tree = {
        "data": {"kind": "benchmarks.gpu.models:tokens", "args": arguments, "n_outputs": vocab},
        "model": {"kind": "gpt", "n_layer": layers, "n_head": width // 64 or 1, "d_model": width},
        "batch": {"batch_global": batch},
    }
    # Per token, forward and backward: 12 square matrices per layer, the logits, and attention.
    flop = 6 * (12 * layers * width**2 + vocab * width) + 12 * layers * width * context
    return Workload("GPT of 124 M", config, 2 if bench.tiny else 10, 1e-12 * flop * batch * context)


def resnet_workload(bench: GpuBenchmark, folder: Path) -> Workload:
    """Return the workload of ResNet-50 on 128 images of 224 x 224."""
    batch, side = (4, 32) if bench.tiny else (128, 224)
    write_images(folder, 8 * batch, side)
    keys = {"layers": [1, 1], "width": 8} if bench.tiny else {}
    config: Tree = {
        "data": {"kind": "idx", "root": str(folder), "folder": "."},
        "model": {"kind": "benchmarks.gpu.models:resnet50", "args": keys},
        "batch": {"batch_global": batch},
    }
    return Workload("ResNet-50", config, 2 if bench.tiny else 10)


def benchmark_step(make: Callable[[GpuBenchmark, Path], Workload], bench: GpuBenchmark) -> None:
    """Record the step time and peak memory of a workload with plain torch and with hpctrain."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        task = make(bench, folder)
        tree = task.config | {
            "optimiser": {"kind": "adamw"},
            "lr": {"base": 1e-4},
            "train": {
                "steps": BLOCKS * task.block,
                "device": bench.device,
                "precision": "float32" if bench.tiny else "bfloat16",
                "compile": not bench.tiny,
            },
            "evaluate": {"every_epochs": 0, "batch": 2},
            "checkpoint": {"at_end": False},
            "record": {"progress": "none", "every_steps": task.block},
        }
        timers: dict[str, Callable[[], float]] = {
            "plain torch": partial(_time_plain_torch_ms, bench, tree, task.block),
            "hpctrain": partial(_time_hpctrain_ms, tree, folder / "run"),
        }
        results = {label: _measure_time_and_memory(bench, timer) for label, timer in timers.items()}
    plain, ours = results["plain torch"], results["hpctrain"]
    for label, (ms, peak) in results.items():
        text = f"{ms:.2f} ms, {ms / plain[0]:.3f} of plain"
        text += f"; {1e-9 * peak:.1f} GB at most, {peak / plain[1]:.2f}" if peak else ""
        bench.record_result(f"{task.name}: {label}", [ms, peak], text)
    bench.headlines[f"a step of {task.name}, over plain compiled torch's"] = ours[0] / plain[0]
    if plain[1]:
        bench.headlines[f"memory for {task.name}, over plain torch's"] = ours[1] / plain[1]
    if task.tflop:
        rate = 1e3 * task.tflop / ours[0]
        bench.headlines[f"{task.name}, share of the matrix rate"] = rate / bench.results[PRODUCT]


def _measure_time_and_memory(bench: GpuBenchmark, timer: Callable[[], float]) -> tuple[float, int]:
    """Return the milliseconds per step and the peak GPU memory in bytes (0 on a CPU)."""
    if bench.tiny:
        return timer(), 0
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    return timer(), torch.cuda.max_memory_allocated()


def _time_hpctrain_ms(tree: Tree, out: Path) -> float:
    with contextlib.redirect_stdout(io.StringIO()):
        run_training(
            ProcessGroupInfo(mpi.start()), load_config_from_dict(tree), TrainCommandOptions(out=out)
        )
    lines = [json.loads(line) for line in (out / "metrics.jsonl").read_text().splitlines()]
    return _median_step_ms([(row["time_s"], row["step"]) for row in lines if row["kind"] == "step"])


def _time_plain_torch_ms(bench: GpuBenchmark, tree: Tree, block: int) -> float:
    """Return the milliseconds per step of the same model and settings in a minimal torch loop."""
    run = load_config_from_dict(tree).run
    sets = load_datasets(run.data, mpi.start().node(), 0)
    indices = np.arange(run.batch.batch_global)
    inputs, targets = (part.to(bench.device) for part in sets.train.batch(indices, epoch=0))
    module = build_module(run.model, sets.spec).to(bench.device)
    if inputs.ndim == 4:
        module = module.to(memory_format=torch.channels_last)
        inputs = inputs.contiguous(memory_format=torch.channels_last)
    optimizer = torch.optim.AdamW(module.parameters(), lr=1e-4, fused=True)

    def loss_of(inputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(module(inputs).flatten(0, -2).float(), targets.flatten())

    compiled = loss_of if bench.tiny else torch.compile(loss_of)
    before = torch.backends.cudnn.benchmark, torch.get_float32_matmul_precision()
    torch.backends.cudnn.benchmark = True
    torch.set_float32_matmul_precision("high")
    ends = []
    for number in range(BLOCKS * block):
        with torch.autocast(bench.device, torch.bfloat16, enabled=not bench.tiny):
            loss = compiled(inputs, targets)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if (number + 1) % block == 0:
            synchronize(bench)
            ends.append((time.perf_counter(), number + 1))
    torch.backends.cudnn.benchmark = before[0]
    torch.set_float32_matmul_precision(before[1])
    return _median_step_ms(ends)


def _median_step_ms(ends: list[tuple[float, int]]) -> float:
    """Return the median milliseconds per step, from (seconds, step) at the end of each block."""
    rates = [1e3 * (b[0] - a[0]) / (b[1] - a[1]) for a, b in pairwise(ends)]
    return statistics.median(rates[len(rates) // 3 :])
