"""Time a script's step on one GPU: plain, under DDP, with its PowerSGD hook, and with `track`.

The model is the built-in GPT, eager, with bfloat16 autocast, clipping and fused AdamW. DDP has one
rank, so no network is timed.
"""

from __future__ import annotations

import statistics
import time
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import pairwise

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook

import hpctrain
from benchmarks.gpu.bench import GpuBenchmark, Tree, destroy_process_group
from benchmarks.gpu.models import GPTS

COMPARED_MODELS = ("124m", "1.3b")
BLOCKS = 6
"""The blocks of steps, after each of which the host waits for the GPU. Two of them warm up."""
POWERSGD_RANK = 4


@dataclass(frozen=True)
class Case:
    """A key of `GPTS`, and what the script adds to the plain step."""

    model: str
    ddp: bool = False
    powersgd: bool = False
    track: Tree | None = None
    """The arguments of `track`, if the script calls it."""


CASES = {
    "step-124m-plain": Case("124m"),
    "step-124m-ddp": Case("124m", ddp=True),
    "step-124m-powersgd": Case("124m", ddp=True, powersgd=True),
    "step-1.3b-plain": Case("1.3b"),
    "step-1.3b-ddp": Case("1.3b", ddp=True),
    "step-1.3b-powersgd": Case("1.3b", ddp=True, powersgd=True),
    "step-124m-track": Case("124m", track={}),
    "step-124m-ddp-track": Case("124m", ddp=True, track={}),
    "step-124m-diversity": Case("124m", ddp=True, track={"diversity": True}),
    "step-3m-plain": Case("3m"),
    "step-3m-track": Case("3m", track={}),
}


def wrap_in_ddp(case: Case, module: nn.Module) -> nn.Module:
    model = nn.parallel.DistributedDataParallel(module)
    if case.powersgd:
        state = powerSGD_hook.PowerSGDState(
            None,
            matrix_approximation_rank=POWERSGD_RANK,
            start_powerSGD_iter=2,
            batch_tensors_with_same_shape=True,
        )
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return model


def time_step(case: Case, bench: GpuBenchmark) -> None:
    """Record the time and the peak memory of a step, and the pause for the final checkpoint."""
    on_gpu = not bench.options.tiny
    if on_gpu:
        torch.cuda.reset_peak_memory_stats()
    backend = "nccl" if on_gpu else "gloo"
    store = dist.HashStore()  # type: ignore[attr-defined] # public, not in __all__
    dist.init_process_group(backend, store=store, rank=0, world_size=1)
    block_ends = train(case, bench)
    checkpoint_s = time.perf_counter() - block_ends[-1]
    destroy_process_group()

    block = GPTS[case.model if on_gpu else "tiny"].timed_steps
    ms = 1e3 * statistics.median(b - a for a, b in pairwise(block_ends[1:])) / block
    peak_gb = 1e-9 * torch.cuda.max_memory_allocated() if on_gpu else 0.0
    value = {"ms": ms, "peak_gb": peak_gb}
    text = f"{ms:.2f} ms, {peak_gb:.2f} GB at most"
    if case.track is not None:
        value["final_checkpoint_s"] = checkpoint_s
        text += f"; the final checkpoint takes {checkpoint_s:.2f} s"
    bench.record_result("", value, text)


def train(case: Case, bench: GpuBenchmark) -> list[float]:
    """Train on one batch, and return the times at which the blocks of steps have ended."""
    device = bench.options.device
    gpt = GPTS["tiny" if bench.options.tiny else case.model]
    torch.manual_seed(0)
    with torch.device(device):
        model = gpt.build()
        tokens_BT = torch.randint(gpt.vocabulary, (gpt.batch, gpt.context + 1))
    if case.ddp:
        model = wrap_in_ddp(case, model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    track = None
    if case.track is not None:
        track = hpctrain.track(model, optimizer, out=bench.folder / "run", **case.track)

    block_ends = []
    n_steps = BLOCKS * gpt.timed_steps
    with track or nullcontext():
        for step in track.steps(n_steps) if track else range(n_steps):
            with torch.autocast(device, torch.bfloat16, enabled=device == "cuda"):
                logits_NV = model(tokens_BT[:, :-1]).flatten(0, 1)
                loss = F.cross_entropy(logits_NV, tokens_BT[:, 1:].flatten())
            del logits_NV  # they would raise the peak memory
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            if track:
                track.record(loss=loss)
            if (step + 1) % gpt.timed_steps == 0:
                bench.synchronize()
                block_ends.append(time.perf_counter())
    return block_ends
