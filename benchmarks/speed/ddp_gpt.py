"""The GPT of configs/gpt-*.toml as a plain DDP script, for the benchmarks of `track`'s methods.

The loop, the loader, the optimizer, the clipping and the scheduler are torch's. The model, its
initial weights, the samples with their order, and all hyperparameters are read from a
configuration, so that the script can be compared with `hpctrain train`.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from benchmarks.speed.harness import python_module
from hpctrain.builders.data import load_datasets
from hpctrain.builders.models import build_module
from hpctrain.config.loader import load_config
from hpctrain.control.rng_state import RngState
from hpctrain.data.loading.sampler import GlobalBatchSampler
from hpctrain.optimizer import AdamW
from hpctrain.transport.threads import run_threads

if TYPE_CHECKING:
    from tests.cluster.cluster import Cluster

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "benchmarks" / "results"
DENSE = ROOT / "configs" / "gpt-dense.toml"


class GptTask:
    """A configuration's data and hyperparameters, on one rank of an initialized process group."""

    def __init__(self, config: Path, overrides: Sequence[str] = ()) -> None:
        self.run = run = load_config(config, list(overrides)).run
        self.data = run_threads(1, lambda comm: load_datasets(run.data, comm, run.seed))[0]
        assert run.train.samples is not None
        self.samples, self.batch = run.train.samples, run.batch.batch_global
        order = GlobalBatchSampler(len(self.data.train), run.seed, 0, 1)
        indices = order.next_batch_indices(self.samples).indices
        while len(indices) < self.samples:  # a batch ends with its epoch
            more = order.next_batch_indices(self.samples - len(indices)).indices
            indices = np.concatenate([indices, more])
        # DistributedSampler deals samples out in turn; `hpctrain train` splits a batch into blocks.
        ranks = dist.get_world_size()
        dealt = indices.reshape(-1, ranks, self.batch // ranks).swapaxes(1, 2).ravel()
        windows: Any = self.data.train.batch(dealt, epoch=0)
        self.windows = TensorDataset(*windows)

    def build_model(self) -> nn.Module:
        """Return the model with the initial weights of the configured run, equal on all ranks."""
        RngState(self.run.seed, 0).seed_for_model_init()
        return build_module(self.run.model, self.data.spec)

    def lr_factor(self, step: int) -> float:
        """Return the schedule's factor on the learning rate after so many steps."""
        lr, per_epoch = self.run.lr, len(self.data.train)
        return lr.lr_at(step * self.batch, self.samples, per_epoch, self.batch) / lr.base


class GptTraining:
    """The objects of a plain training script, and its step.

    Args:
        task: The data and the hyperparameters.
        ddp: The options of DistributedDataParallel, or None for a model without that wrapper.
    """

    def __init__(self, task: GptTask, ddp: dict[str, Any] | None) -> None:
        config = task.run.optimiser
        assert isinstance(config, AdamW)
        assert config.clip_norm is not None
        self.net, self._clip_norm = task.build_model(), config.clip_norm
        self.model = self.net if ddp is None else DistributedDataParallel(self.net, **ddp)
        parameters = list(self.net.parameters())
        groups: list[dict[str, Any]] = [
            {"params": [p for p in parameters if p.dim() > 1], "weight_decay": config.weight_decay},
            {"params": [p for p in parameters if p.dim() <= 1], "weight_decay": 0.0},
        ]
        betas = config.betas[0], config.betas[1]
        self.optimizer = torch.optim.AdamW(groups, task.run.lr.base, betas, config.eps, fused=True)
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, task.lr_factor)
        sampler: Any = DistributedSampler(task.windows, shuffle=False)
        self.loader = DataLoader(task.windows, task.batch // dist.get_world_size(), sampler=sampler)

    @property
    def objects(self) -> dict[str, Any]:
        """The further objects that `track` saves."""
        return {"loader": self.loader, "scheduler": self.scheduler}

    def step(self, inputs: Tensor, targets: Tensor) -> Tensor:
        """Train on one batch, and return its loss."""
        self.optimizer.zero_grad()
        loss = F.cross_entropy(self.model(inputs).flatten(0, 1), targets.flatten())
        loss.backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), self._clip_norm)
        self.optimizer.step()
        self.scheduler.step()
        return loss


def ddp_command(module: str, *args: object) -> list[str]:
    """Return the command line of one rank of a DDP script, which gets its run folder itself."""
    return python_module("hpctrain", "run", "--ddp", "--", *python_module(module, *args))


def run_on_nodes(cluster: Cluster, command: list[str], ranks: int, timeout_s: float) -> str:
    """Run ranks that are spread evenly over the virtual nodes, and return the output."""
    extra = {"PYTHONPATH": str(ROOT), "GLOO_SOCKET_IFNAME": "eth0"}
    return cluster.run(command, ranks=ranks, timeout_s=timeout_s, extra=extra)


def report(result: object) -> None:
    """Print a job's result on rank 0, for `parse_result`."""
    if dist.get_rank() == 0:
        print("RESULT", json.dumps(result), flush=True)
