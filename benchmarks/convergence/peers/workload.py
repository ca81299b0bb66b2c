"""The model, data, sample order and learning rate of an hpctrain configuration, for baselines.

A baseline supplies only the gradient exchange.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from hpctrain.builders.data import load_datasets
from hpctrain.builders.models import build_module
from hpctrain.config.loader import load_config
from hpctrain.control.rng_state import RngState
from hpctrain.data.loading.loader import PrefetchingLoader
from hpctrain.data.loading.sampler import GlobalBatchSampler
from hpctrain.models.loss import per_sample_loss
from hpctrain.optimizer import AdamW, Sgd
from hpctrain.transport.threads import run_threads


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the arguments that every baseline has."""
    parser = argparse.ArgumentParser()
    parser.add_argument("config", help="a TOML file of hpctrain; its [exchange] is not read")
    parser.add_argument("--out", type=Path, required=True, help="result file that rank 0 writes")
    return parser


class Workload:
    """One rank's training loop, without the gradient exchange."""

    def __init__(self, args: argparse.Namespace, rank: int, size: int) -> None:
        self.run = load_config(args.config).run
        self._args, self._rank, self._size = args, rank, size
        torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", "1")))
        self._data = run_threads(1, lambda comm: load_datasets(self.run.data, comm, self.run.seed))[
            0
        ]
        RngState(self.run.seed, rank).seed_for_model_init()
        self.model = build_module(self.run.model, self._data.spec)
        self._samples_before_step = 0
        self._batch_global = 0
        self._training_s = 0.0

    def build_optimizer(self) -> torch.optim.Optimizer:
        """Create the torch optimizer that matches the run's configuration."""
        config, lr = self.run.optimiser, self.run.lr.base
        if isinstance(config, AdamW):
            parameters = list(self.model.parameters())
            groups: list[dict[str, Any]] = [
                {"params": [p for p in parameters if p.dim() > 1]},
                {"params": [p for p in parameters if p.dim() <= 1], "weight_decay": 0.0},
            ]
            return torch.optim.AdamW(
                groups,
                lr=lr,
                betas=(config.betas[0], config.betas[1]),
                eps=config.eps,
                weight_decay=config.weight_decay,
                fused=True,
            )
        assert isinstance(config, Sgd)
        return torch.optim.SGD(
            self.model.parameters(),
            lr=lr,
            momentum=config.momentum,
            nesterov=config.nesterov,
            fused=True,
            weight_decay=config.weight_decay,
        )

    def steps(self) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield this rank's (inputs, targets) for each step, and time the whole loop."""
        run = self.run
        train = self._data.train
        order = GlobalBatchSampler(len(train), run.seed, self._rank, self._size)
        self.model.train()
        with PrefetchingLoader(train, order, None, run.data.prefetch) as loader:
            began_s = time.perf_counter()
            for _ in range(run.train.steps):
                self._samples_before_step = loader.samples_seen
                batch = loader.next_batch(run.batch.batch_global)
                self._batch_global = batch.batch_global
                (samples,) = batch.micro_batches
                yield samples
            self._training_s = time.perf_counter() - began_s

    def loss(self, model: torch.nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
        """Return this rank's mean loss; `model` is the workload's, or a wrapper around it."""
        if hasattr(self.model, "per_sample_loss"):
            return model(inputs, targets).mean()
        return F.cross_entropy(model(inputs), targets)

    def update(self, optimizer: torch.optim.Optimizer) -> None:
        """Clip the all-reduced gradients, and apply them with the scheduled learning rate."""
        run = self.run
        if run.optimiser.clip_norm is not None:
            torch.nn.utils.clip_grad_norm_(self.model.parameters(), run.optimiser.clip_norm)
        total_samples = run.train.steps * run.batch.batch_global
        lr = run.lr.lr_at(
            self._samples_before_step, total_samples, len(self._data.train), self._batch_global
        )
        for group in optimizer.param_groups:
            group["lr"] = lr
        optimizer.step()

    @torch.no_grad()
    def write_result(self, sum_over_ranks: Callable[[Tensor], Tensor]) -> None:
        """Write the validation loss, the accuracy and the seconds of all steps. Collective."""
        test, spec = self._data.test, self._data.spec
        sums = torch.zeros(2, dtype=torch.float64)
        self.model.eval()
        first, last = (len(test) * (self._rank + i) // self._size for i in (0, 1))
        for start in range(first, last, self.run.evaluate.batch):
            stop = min(start + self.run.evaluate.batch, last)
            indices = torch.arange(start, stop).numpy()
            parts = per_sample_loss(self.model, spec, *test.batch(indices, epoch=0))
            sums += torch.stack([part.sum() for part in parts]).double()
        loss, accuracy = (sum_over_ranks(sums) / len(test)).tolist()
        result = {"loss": loss, "accuracy": accuracy, "steps": self.run.train.steps}
        if self._rank == 0:
            self._args.out.write_text(json.dumps(result | {"step_s": self._training_s}))
