"""A script with DDP and its own DataLoader on two ranks is stopped in mid-epoch and resumes."""

from __future__ import annotations

import json

import pytest

from hpctrain.errors import EXIT_STOPPED

SCRIPT = """
import os, random, signal
import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset, DistributedSampler
import hpctrain


class Noisy(Dataset):
    def __len__(self):
        return 101

    def __getitem__(self, index):
        x = torch.linspace(-1, 1, 5) * (index + 1) / 101
        return x + torch.randn(5) * random.random() + np.random.rand(), x.sum()[None]


dist.init_process_group("gloo")
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(5, 16), nn.Tanh(), nn.Dropout(0.3), nn.Linear(16, 1))
model = DistributedDataParallel(model)
torch.manual_seed(dist.get_rank())
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.7)
data = Noisy()
loader = DataLoader(
    data, batch_size=8, sampler=DistributedSampler(data), num_workers=2, persistent_workers=True
)
track = hpctrain.track(model, optimizer, loader=loader, schedule=schedule)
seen = []
for epoch in track.epochs(3):
    loader.sampler.set_epoch(epoch)
    for x, y in loader:
        optimizer.zero_grad()
        loss = (model(x) - y).square().mean()
        loss.backward()
        optimizer.step()
        seen.append((epoch, x.sum().item(), loss.item()))
        with open(f"{os.environ['SEEN']}.{dist.get_rank()}", "a") as file:
            print(*seen[-1], file=file)
        if len(seen) == int(os.environ["STOP_AT"]) and dist.get_rank() == 1:
            os.kill(os.getpid(), signal.SIGUSR1)
    schedule.step()
track.join()
with open(f"{os.environ['SEEN']}.{dist.get_rank()}", "a") as file:
    print([p.tolist() for p in model.parameters()], file=file)
dist.destroy_process_group()
"""


def test_a_tracked_ddp_script_resumes_bitwise(run_ranks, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)

    def start(name, stop_at):
        folder = tmp_path / name
        return run_ranks(
            2, "-m", "hpctrain", "run", "--ddp", "--out", folder, tmp_path / "train.py",
            env={"SEEN": str(tmp_path / f"{name}-seen"), "STOP_AT": str(stop_at)},
        )  # fmt: skip

    assert start("whole", 0).returncode == 0
    stopped = start("parts", 9)
    assert stopped.returncode == EXIT_STOPPED, stopped.stderr
    assert "Error" not in stopped.stderr  # of workers that end with their rank
    ended = start("parts", 0)
    assert ended.returncode == 0, ended.stderr
    for rank in range(2):
        reference, parts = (tmp_path / f"{name}-seen.{rank}" for name in ("whole", "parts"))
        assert parts.read_text() == reference.read_text()
    status = json.loads((tmp_path / "parts" / "status.json").read_text())
    assert (status["step"], status["samples"], status["epoch"]) == (21, 306, pytest.approx(3.0))
