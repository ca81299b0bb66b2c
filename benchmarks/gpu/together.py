"""All GPUs of this machine in one job: the speed of each, their sums, and a model that they share.

    tools/launch 4 -- python -m benchmarks.gpu.together          # as many ranks as GPUs
    tools/launch 2 -- python -m benchmarks.gpu.together --tiny   # on the CPU: a dry run

Rank 0 prints one line of JSON: [name, value].
"""

from __future__ import annotations

import argparse
import json

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

import hpctrain
from hpctrain.doctor.gpu_speed import measure_on
from hpctrain.trainer.device_setup import choose_device
from hpctrain.transport import mpi

WIDTH, STEPS = 256, 10
FLOAT64_CLOSE = 1e-9


def build(device: torch.device) -> nn.Sequential:
    torch.manual_seed(0)
    layers = [nn.Linear(WIDTH, WIDTH, dtype=torch.float64) for _ in range(3)]
    return nn.Sequential(layers[0], nn.Tanh(), layers[1], nn.Tanh(), layers[2]).to(device)


def shared_beside_whole(device: torch.device) -> float:
    """Collective. The furthest that a parameter of a shared model is from a whole one's.

    The first is trained by all ranks through `attach`, the other by each alone with all samples.
    """
    comm = mpi.start()
    spread = fully_shard(build(device), mesh=hpctrain.node_mesh())
    alone = build(device)
    optimizer = torch.optim.SGD(spread.parameters(), lr=0.1)
    plain = torch.optim.SGD(alone.parameters(), lr=0.1)
    random = torch.Generator().manual_seed(1)
    with hpctrain.attach(spread, optimizer):
        for _ in range(STEPS):
            inputs = torch.randn(4 * comm.size, WIDTH, generator=random, dtype=torch.float64)
            samples = inputs.to(device)
            for model, taken in ((spread, samples[comm.rank :: comm.size]), (alone, samples)):
                model.zero_grad()
                (model(taken) - taken.flip(1)).square().mean().backward()
            optimizer.step()
            plain.step()
    pairs = zip(spread.parameters(), alone.parameters(), strict=True)
    return max(float((a.full_tensor() - b).detach().abs().max()) for a, b in pairs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--tiny", action="store_true", help="a dry run on the CPU")
    tiny: bool = parser.parse_args().tiny
    comm = mpi.start()
    device = choose_device("cpu" if tiny else "auto", comm)
    backend, wide, n_bytes = ("gloo", 256, 1 << 20) if tiny else ("nccl", 8192, 256 << 20)
    speeds = measure_on(comm, device, backend, str(device), wide, n_bytes)
    apart = shared_beside_whole(device)
    if comm.rank == 0:
        rates = [round(one.tflops, 3) for one in speeds]
        steps = [round(one.step_ms, 2) for one in speeds]
        sums = min(one.sums["node"] for one in speeds)
        verdict = "ok" if apart < FLOAT64_CLOSE else "WRONG"
        for line in (
            (f"{comm.size} ranks, bfloat16 matrix product of each, TFLOP/s", rates),
            (f"{comm.size} ranks, a step of one transformer layer, ms", steps),
            (f"{comm.size} ranks, a sum over {backend}, GB/s", round(sums, 3)),
            (f"{comm.size} ranks, fully_shard beside one process", f"{verdict}: {apart:.1e}"),
        ):
            print(json.dumps(line), flush=True)


if __name__ == "__main__":
    main()
