"""The data, the model and the learning rate schedule of `distilgpt2.py`.

The model keeps the time, evaluates itself and ends the job, so that all methods are measured by
the same code. Dropout is off, so that two runs differ only by their communication.
"""

from __future__ import annotations

import json
import math
import os
import time
from pathlib import Path

import torch
from torch import Tensor, distributed, nn
from torch.utils.data import TensorDataset

from benchmarks.convergence.peers.ddp_peer import init_gloo

MODEL = "distilbert/distilgpt2"
TOKENS_FILE = "tokens.pt"
RESULT_FILE = "result.json"
WARMUP = 0.1
EVALUATIONS = 10


def load_model() -> nn.Module:
    """Return the pretrained model."""
    import transformers

    model: nn.Module = transformers.AutoModelForCausalLM.from_pretrained(
        MODEL, use_cache=False, attn_pdrop=0.0, embd_pdrop=0.0, resid_pdrop=0.0
    )
    return model


def load_windows() -> tuple[TensorDataset, TensorDataset]:
    """Return the training and the held-out windows of tokens, which are also their targets."""
    train_BT, held_out_BT = torch.load(TOKENS_FILE)
    return TensorDataset(train_BT, train_BT), TensorDataset(held_out_BT, held_out_BT)


def lr_factor(progress: float) -> float:
    """Return the learning rate over its peak: it warms up, and decays until `progress` is 1."""
    return min(progress / WARMUP, (1 + math.cos(math.pi * progress)) / 2)


def follow_clock(epoch: float, epochs: float) -> float:
    """Return the factor for the time used so far, so that every method completes its decay."""
    return lr_factor(TimedFineTuning.progress)


@torch.no_grad()
def evaluate(module: nn.Module, tokens_BT: Tensor) -> Tensor:
    """Return the mean loss on a multiple of four windows."""
    return torch.stack([module(part, labels=part).loss for part in tokens_BT.split(4)]).mean()


class TimedFineTuning(nn.Module):
    """distilgpt2, with a clock that starts when it is loaded and pauses for evaluations.

    The time therefore includes each method's set-up. All methods of this class are collective.
    """

    progress = 0.0
    """The used share of the time, which is equal on all ranks."""

    def __init__(self, spec: object, budget_s: float) -> None:
        super().__init__()
        self.net = load_model()
        self.train()
        rank, size = init_gloo()
        self._held_out_BT = torch.load(TOKENS_FILE)[1][rank::size].contiguous()
        self._budget_s = budget_s
        self._intervals_s: list[float] = []
        """The set-up, and then each step."""
        self._curve = [[0, 0.0, self._evaluate()]]
        self._began_s = time.perf_counter()

    def per_sample_loss(self, tokens_BT: Tensor, targets_BT: Tensor) -> Tensor:
        if self.training and torch.is_grad_enabled():
            self._read_clock()
        loss: Tensor = self.net(tokens_BT, labels=targets_BT).loss
        return loss.expand(len(tokens_BT))

    forward = per_sample_loss

    def _read_clock(self) -> None:
        distributed.barrier()  # the slower rank counts
        seconds = torch.tensor(time.perf_counter() - self._began_s)
        distributed.all_reduce(seconds, distributed.ReduceOp.MAX)
        steps = len(self._intervals_s)
        self._intervals_s.append(float(seconds))
        used_s = sum(self._intervals_s)
        TimedFineTuning.progress = used_s / self._budget_s

        if self.progress >= len(self._curve) / EVALUATIONS:
            self._curve.append([steps, used_s, self._evaluate()])
        if self.progress >= 1:
            self._end_job()
        self._began_s = time.perf_counter()

    def _evaluate(self) -> float:
        total = evaluate(self.net, self._held_out_BT)
        distributed.all_reduce(total)
        return float(total) / distributed.get_world_size()

    def _end_job(self) -> None:
        if distributed.get_rank() == 0:
            setup_s, *step_s = self._intervals_s
            result = {"setup_s": setup_s, "step_s": step_s, "curve": self._curve}
            Path(RESULT_FILE).write_text(json.dumps(result))
        distributed.barrier()
        os._exit(0)
