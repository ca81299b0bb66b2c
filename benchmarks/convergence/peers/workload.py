"""The model, data, sample order and learning rate of an hpctrain configuration, for baselines.

A baseline supplies only the gradient exchange. `steps` yields each step's local batch, evaluates
between steps, and stops when an evaluation is not finite.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from hpctrain.config.loader import load_config
from hpctrain.control.rng_state import RngState
from hpctrain.data.loading.loader import PrefetchingLoader
from hpctrain.data.loading.sampler import GlobalBatchSampler
from hpctrain.models.loss import per_sample_loss
from hpctrain.optimizer import AdamW, Sgd
from hpctrain.transport.threads import run_threads


def parse_arguments(**extra: dict[str, Any]) -> argparse.Namespace:
    """Parse a baseline's command line; `extra` defines its additional options."""
    parser = argparse.ArgumentParser()
    parser.add_argument("config", help="a TOML file of hpctrain; its [exchange] is not read")
    parser.add_argument("--out", type=Path, required=True, help="result file that rank 0 writes")
    for name, options in extra.items():
        parser.add_argument(f"--{name.replace('_', '-')}", **options)
    return parser.parse_args()


def link_bytes() -> int:
    """Return the bytes sent over eth0 in this network namespace; 0 if there is no eth0."""
    for line in Path("/proc/net/dev").read_text().splitlines():
        name, _, numbers = line.strip().partition(":")
        if name == "eth0":
            return int(numbers.split()[8])
    return 0


class Workload:
    """One rank's training loop, without the gradient exchange."""

    def __init__(self, args: argparse.Namespace, rank: int, size: int) -> None:
        self.run = load_config(args.config).run
        self._args, self._rank, self._size = args, rank, size
        torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", "1")))
        self._data = run_threads(1, lambda comm: self.run.data.load(comm, self.run.seed))[0]
        RngState(self.run.seed, rank).seed_for_model_init()
        self.model = self.run.model.build(self._data.spec)
        self._curve: list[list[float]] = []
        self._curve_s: list[float] = []
        self._step_s: list[float] = []
        self._bytes: list[int] = []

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
            weight_decay=config.weight_decay,
        )

    def clip_gradients(self) -> None:
        """Clip the gradient norm if the run is configured to; call it after the all-reduce."""
        max_norm = self.run.optimiser.clip_norm
        if max_norm is not None:
            torch.nn.utils.clip_grad_norm_(self.model.parameters(), max_norm)

    @property
    def clips(self) -> bool:
        """True if the run clips gradients."""
        return self.run.optimiser.clip_norm is not None

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mean cross-entropy over this rank's samples and their tokens."""
        return F.cross_entropy(outputs.flatten(0, -2), targets.flatten())

    def steps(
        self,
        optimizer: torch.optim.Optimizer,
        total: Callable[[Tensor], Tensor],
    ) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the (inputs, targets) of each step, timing and evaluating in between.

        Args:
            optimizer: Its learning rate is set before each step.
            total: Sums a tensor over all ranks.
        """
        run, train = self.run, self._data.train
        assert run.train.steps is not None
        total_samples = run.train.steps * run.batch.batch_global
        order = GlobalBatchSampler(len(train), run.seed, self._rank, self._size)
        self.model.train()
        with PrefetchingLoader(train, order, None, run.data.prefetch) as loader:
            for step in range(1, run.train.steps + 1):
                sent, began = link_bytes(), time.perf_counter()
                before = loader.samples_seen
                batch = loader.next_batch(run.batch.batch_global)
                lr = run.lr.lr_at(before, total_samples, len(train), batch.batch_global)
                for group in optimizer.param_groups:
                    group["lr"] = lr
                yield next(iter(batch.micro_batches))
                self._step_s.append(time.perf_counter() - began)
                self._bytes.append(link_bytes() - sent)
                if self._evaluation_due(step):
                    self._evaluate(step, total)
                    if not math.isfinite(self._curve[-1][1]):
                        break
        if self._rank == 0:
            self._write_results()

    def _evaluation_due(self, step: int) -> bool:
        every, last = self.run.evaluate.every_steps, self.run.train.steps
        return step == last or bool(every and step % every == 0)

    @torch.no_grad()
    def _evaluate(self, step: int, total: Callable[[Tensor], Tensor]) -> None:
        """Record the mean validation loss and accuracy, with the set sharded over the ranks."""
        test, spec = self._data.test, self._data.spec
        sums = torch.zeros(2, dtype=torch.float64)
        self.model.eval()
        first, last = (len(test) * (self._rank + i) // self._size for i in (0, 1))
        for start in range(first, last, self.run.evaluate.batch):
            stop = min(start + self.run.evaluate.batch, last)
            indices = torch.arange(start, stop).numpy()
            parts = per_sample_loss(self.model, spec, *test.batch(indices, epoch=0))
            sums += torch.stack([part.sum() for part in parts]).double()
        self.model.train()
        self._curve.append([step, *(total(sums) / len(test)).tolist()])
        self._curve_s.append(sum(self._step_s[1:]))

    def _write_results(self) -> None:
        record = {
            "parameters": sum(p.numel() for p in self.model.parameters()),
            "steps": len(self._step_s),
            "diverged": any(not math.isfinite(loss) for _, loss, _ in self._curve),
            "curve": [p for p in self._curve if math.isfinite(p[1])],
            "curve_s": self._curve_s,
            "step_s": self._step_s,
            "link_bytes": self._bytes,
        }
        self._args.out.write_text(json.dumps(record))
