"""Benchmark all GPUs of this machine in one job: their speed, all-reduce, and a sharded model.

    tools/launch 4 -- python -m benchmarks.gpu.multi_gpu          # as many ranks as GPUs
    tools/launch 2 -- python -m benchmarks.gpu.multi_gpu --tiny   # on the CPU: a dry run

Rank 0 prints one line of JSON: [name, value].
"""

from __future__ import annotations

import argparse
import json

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

import hpctrain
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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--tiny", action="store_true", help="a dry run on the CPU")
    tiny: bool = parser.parse_args().tiny
    comm = mpi.start()
    device = choose_device("cpu" if tiny else "auto", comm)
    backend, width, n_bytes = ("gloo", 256, 1 << 20) if tiny else ("nccl", 8192, 256 << 20)
    speeds = benchmark_device(comm, device, backend, str(device), width, n_bytes)
    error = compare_sharded_with_unsharded(device)
    if comm.rank == 0:
        rates = [round(speed.tflops, 3) for speed in speeds]
        steps = [round(speed.step_ms, 2) for speed in speeds]
        gb_per_s = min(speed.bus_gb_per_s["node"] for speed in speeds)
        verdict = "ok" if error < FLOAT64_TOLERANCE else "WRONG"
        for line in (
            (f"{comm.size} ranks, bfloat16 matrix product of each, TFLOP/s", rates),
            (f"{comm.size} ranks, a step of one transformer layer, ms", steps),
            (f"{comm.size} ranks, a sum over {backend}, GB/s", round(gb_per_s, 3)),
            (f"{comm.size} ranks, fully_shard beside one process", f"{verdict}: {error:.1e}"),
        ):
            print(json.dumps(line), flush=True)


if __name__ == "__main__":
    main()
