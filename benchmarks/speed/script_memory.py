"""Measure the peak memory of a DDP script with AdamW, in bytes per parameter on rank 0.

    tools/launch 2 -- hpctrain run --ddp --out NEW_FOLDER benchmarks/speed/script_memory.py int4

The method is ddp (without hpctrain), int4 or topk. Every rank keeps a whole residual, as the only
rank of a node does. The model is an MLP of 103 million parameters.
"""

from __future__ import annotations

import resource
import sys
from collections.abc import Iterable

import torch
from torch import distributed, nn

import hpctrain
from hpctrain.exchange import Dense, ExchangeConfig, Topk

EXCHANGES: dict[str, ExchangeConfig] = {
    "int4": Dense(wire_dtype="int4"),
    "topk": Topk(hierarchy=False, rule="plain"),
}
STEPS = 6


def peak_bytes() -> int:
    return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def main(method: str) -> None:
    distributed.init_process_group("gloo")
    torch.optim.AdamW(nn.Linear(1, 1).parameters())  # loads the rest of torch
    baseline = peak_bytes()
    blocks = [nn.Sequential(nn.Linear(256, 40_000), nn.Linear(40_000, 256)) for _ in range(5)]
    module = nn.Sequential(*blocks)
    model = nn.parallel.DistributedDataParallel(module, gradient_as_bucket_view=True)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)

    steps: Iterable[int] = range(STEPS)
    if method != "ddp":
        steps = hpctrain.track(model, optimizer, exchange=EXCHANGES[method]).steps(STEPS)
    peaks = {}
    for _ in steps:
        optimizer.zero_grad()
        model(torch.randn(4, 256)).square().mean().backward()
        optimizer.step()
        peaks["in the steps"] = peak_bytes()
    peaks["at the checkpoint"] = peak_bytes()

    if distributed.get_rank() == 0:
        n_parameters = sum(parameter.numel() for parameter in model.parameters())
        for moment, peak in peaks.items():
            print(f"{method} {moment}: {(peak - baseline) / n_parameters:.1f}")


if __name__ == "__main__":
    main(sys.argv[1])
