"""The DDP script of `distilgpt2.py`: fine-tunes distilgpt2 on novels, and prints its times.

Arguments: the method, a file with the tokens, the number of steps, and the steps between two
evaluations (0 for none). Dropout is off, so that two runs differ only by their communication.
"""

from __future__ import annotations

import json
import sys
import time
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

import hpctrain
from hpctrain.exchange import Dense, Topk
from hpctrain.sync import OrthoLoCo

MODEL = "distilbert/distilgpt2"
OURS: dict[str, dict[str, Any]] = {
    "topk": {"exchange": Topk(rule="plain")},
    "int4": {"exchange": Dense(wire_dtype="int4")},
    "ortholoco": {"sync": [OrthoLoCo()]},
}


def wrap_model(module: nn.Module, method: str) -> nn.Module:
    """Return the model with the DDP wrapper and the PyTorch hook that a method needs."""
    if method == "alone":
        return module
    # Over Gloo, the PowerSGD hook needs all gradients in one bucket.
    bucket_mb = 1024 if method == "powersgd" else None
    model = nn.parallel.DistributedDataParallel(
        module, gradient_as_bucket_view=True, bucket_cap_mb=bucket_mb
    )
    if method == "float16":
        model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif method == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, 4, start_powerSGD_iter=2)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return model


@torch.no_grad()
def evaluate(module: nn.Module, tokens_BT: Tensor) -> float:
    """Return the mean loss on the held-out windows of all ranks. Collective."""
    losses = [module(window, labels=window).loss for window in tokens_BT.split(1)]
    total = torch.stack(losses).mean()
    distributed.all_reduce(total)
    return float(total) / distributed.get_world_size()


def train(method: str, tokens_file: str, n_steps: int, evaluate_every: int) -> dict[str, Any]:
    """Return the seconds of each step, and the held-out loss as [step, seconds, loss]."""
    import transformers

    own = slice(distributed.get_rank(), None, distributed.get_world_size())
    train_BT, held_out_BT = (tokens_BT[own] for tokens_BT in torch.load(tokens_file))
    module = transformers.AutoModelForCausalLM.from_pretrained(MODEL, use_cache=False)
    model = wrap_model(module, method)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    scheduler = transformers.get_cosine_schedule_with_warmup(optimizer, n_steps // 5, n_steps)
    curve = [[0, 0.0, evaluate(module, held_out_BT)]] if evaluate_every else []

    step_s = []
    began = time.perf_counter()  # the first step includes the set-up of our methods
    track: Any = None
    if method in OURS:
        track = hpctrain.track(model, optimizer, scheduler=scheduler, **OURS[method])
    for step in track.steps(n_steps) if track else range(n_steps):
        window = train_BT[step : step + 1]
        optimizer.zero_grad()
        model(window, labels=window).loss.backward()
        optimizer.step()
        scheduler.step()
        distributed.barrier()  # the slower rank counts
        step_s.append(time.perf_counter() - began)

        if evaluate_every and (step + 1) % evaluate_every == 0:
            began = time.perf_counter()
            with track.average() if method == "ortholoco" else nullcontext():
                # A run that ended here would pay for one average of its replicas.
                seconds = sum(step_s) + time.perf_counter() - began
                curve.append([step + 1, seconds, evaluate(module, held_out_BT)])
        began = time.perf_counter()
    return {"step_s": step_s, "curve": curve}


if __name__ == "__main__":
    distributed.init_process_group("gloo")
    result = train(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
    if distributed.get_rank() == 0:
        print(f"RESULT {json.dumps(result)}", flush=True)
    distributed.barrier()
