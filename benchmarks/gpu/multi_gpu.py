"""Benchmark all GPUs of this machine in one job: their speed, all-reduce, and a sharded model."""

from __future__ import annotations

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

import hpctrain
from benchmarks.gpu.bench import GpuBenchmark
from hpctrain.control.device_setup import choose_device
from hpctrain.doctor.gpu_speed import benchmark_device
from hpctrain.transport import mpi

WIDTH, STEPS = 256, 10
FLOAT64_TOLERANCE = 1e-9


def build_model(device: torch.device) -> nn.Sequential:
    torch.manual_seed(0)
    layers = [nn.Linear(WIDTH, WIDTH, dtype=torch.float64) for _ in range(3)]
    return nn.Sequential(layers[0], nn.Tanh(), layers[1], nn.Tanh(), layers[2]).to(device)


def compare_sharded_with_unsharded(device: torch.device) -> float:
    """Return the largest parameter difference between a sharded and an unsharded model.

    All ranks train the first together through `attach`; each trains the second alone on all
    samples. Collective.
    """
    comm = mpi.start()
    sharded = fully_shard(build_model(device), mesh=hpctrain.node_mesh())
    full = build_model(device)
    optimizer = torch.optim.SGD(sharded.parameters(), lr=0.1)
    plain = torch.optim.SGD(full.parameters(), lr=0.1)
    random = torch.Generator().manual_seed(1)
    with hpctrain.attach(sharded, optimizer):
        for _ in range(STEPS):
            inputs = torch.randn(4 * comm.size, WIDTH, generator=random, dtype=torch.float64)
            samples = inputs.to(device)
            for model, batch in ((sharded, samples[comm.rank :: comm.size]), (full, samples)):
                model.zero_grad()
                (model(batch) - batch.flip(1)).square().mean().backward()
            optimizer.step()
            plain.step()
    pairs = zip(sharded.parameters(), full.parameters(), strict=True)
    return max(float((a.full_tensor() - b).detach().abs().max()) for a, b in pairs)


def benchmark_all_gpus(bench: GpuBenchmark) -> None:
    """Record the speed of each GPU and of their all-reduce, and check sharding. Collective."""
    tiny = bench.options.tiny
    device = choose_device("cpu" if tiny else "auto", bench.comm)
    backend, width, n_bytes = ("gloo", 256, 1 << 20) if tiny else ("nccl", 8192, 256 << 20)
    speeds = benchmark_device(bench.comm, device, backend, str(device), width, n_bytes)
    rates = [round(speed.tflops, 3) for speed in speeds]
    bench.record_result("matrix product", rates, f"{rates} TFLOP/s in bfloat16")
    steps = [round(speed.step_ms, 2) for speed in speeds]
    bench.record_result("transformer layer", steps, f"{steps} ms for a step")
    gb_per_s = min(speed.bus_gb_per_s["node"] for speed in speeds)
    bench.record_result("all-reduce", gb_per_s, f"{gb_per_s:.3f} GB/s over {backend}")
    error = compare_sharded_with_unsharded(device)
    good = error < FLOAT64_TOLERANCE
    text = f"{'ok' if good else 'WRONG'}: {error:.1e} from one process"
    bench.record_result("fully_shard", error, text, good=good)
