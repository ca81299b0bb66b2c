"""The DDP script of `distilgpt2.py`: fine-tunes distilgpt2, and prints its times and losses.

Arguments: the method, a file with the tokens, and the seconds to train, or 0 to time a few steps.
`--no-views` may follow, for gradients that are no views of DDP's buckets.
Dropout is off, so that two runs differ only by their communication.
"""

from __future__ import annotations

import json
import math
import sys
import time
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor, distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

import hpctrain
from hpctrain.exchange import Dense, Topk

MODEL = "distilbert/distilgpt2"
LEARNING_RATE = 3e-4
"""In `distilgpt2.py tune`, 2e-4 and 4e-4 were level, and 1e-4 was worse."""
WARMUP = 0.1
EVALUATIONS = 4
TIMED_STEPS = 9
OURS: dict[str, Callable[[], Any]] = {
    "topk": Topk,
    "plain": lambda: Topk(rule="plain"),
    "int4": lambda: Dense(wire_dtype="int4"),
}


def load_model() -> nn.Module:
    """Return the pretrained model."""
    import transformers

    model: nn.Module = transformers.AutoModelForCausalLM.from_pretrained(MODEL, use_cache=False)
    return model


def make_step(
    model: nn.Module, optimizer: torch.optim.Optimizer, tokens_BT: Tensor, progress: float
) -> None:
    """Train on a batch. The learning rate warms up, and decays until `progress` is 1."""
    factor = min(progress / WARMUP, (1 + math.cos(math.pi * progress)) / 2)
    optimizer.param_groups[0]["lr"] = optimizer.defaults["lr"] * factor
    optimizer.zero_grad()
    model(tokens_BT, labels=tokens_BT).loss.backward()
    optimizer.step()


def wrap_model(module: nn.Module, method: str) -> nn.Module:
    """Return the model with the DDP wrapper and the PyTorch hook that a method needs."""
    if method == "alone":
        return module
    # Over Gloo, the PowerSGD hook needs all gradients in one bucket.
    bucket_mb = 1024 if method == "powersgd" else None
    model = nn.parallel.DistributedDataParallel(
        module, gradient_as_bucket_view="--no-views" not in sys.argv, bucket_cap_mb=bucket_mb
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
    losses = [module(window, labels=window).loss for window in tokens_BT.split(4)]
    total = torch.stack(losses).mean()
    if not distributed.is_initialized():
        return float(total)
    distributed.all_reduce(total)
    return float(total) / distributed.get_world_size()


def train(method: str, tokens_file: str, budget_s: float) -> dict[str, Any]:
    """Return the seconds of each step, and the held-out loss as [step, seconds, loss]."""
    own = slice(distributed.get_rank(), None, distributed.get_world_size())
    train_BT, held_out_BT = (tokens_BT[own].contiguous() for tokens_BT in torch.load(tokens_file))
    module = load_model()
    model = wrap_model(module, method)
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE, fused=True)
    curve = [[0, 0.0, evaluate(module, held_out_BT)]] if budget_s else []

    step_s: list[float] = []
    n_steps = len(train_BT) if budget_s else TIMED_STEPS
    steps: Iterable[int] = range(n_steps)
    began = time.perf_counter()  # the first step includes the set-up of our methods
    if method in OURS:
        steps = hpctrain.track(model, optimizer, exchange=OURS[method]()).steps(n_steps)
    for step in steps:
        # The schedule follows the clock, so that a slower method also completes its decay.
        progress = sum(step_s) / budget_s if budget_s else step / n_steps
        make_step(model, optimizer, train_BT[step : step + 1], progress)
        seconds = torch.tensor(time.perf_counter() - began)
        distributed.all_reduce(seconds, distributed.ReduceOp.MAX)  # the slower rank counts
        step_s.append(float(seconds))

        if budget_s and sum(step_s) >= budget_s * len(curve) / EVALUATIONS:
            curve.append([step + 1, sum(step_s), evaluate(module, held_out_BT)])
        if len(curve) > EVALUATIONS:
            break
        began = time.perf_counter()
    return {"step_s": step_s, "curve": curve}


if __name__ == "__main__":
    distributed.init_process_group("gloo")
    result = train(sys.argv[1], sys.argv[2], float(sys.argv[3]))
    if distributed.get_rank() == 0:
        print(f"RESULT {json.dumps(result)}", flush=True)
    distributed.barrier()
