"""A short custom training loop, into which `custom_loop_faults` injects faults.

    python custom_loop_train.py FILE      FILE receives a hash of the final weights

Every rank prints its process id, and rank 0 each step and evaluation. With FAULT_CLOCK_S the clock
jumps by that many seconds after 30 batches.
"""

import hashlib
import os
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import hpctrain

print("LOADING", os.getpid(), flush=True)
time.sleep(0.5)
torch.manual_seed(0)
inputs = torch.randn(960, 16)
targets = inputs[:, :4].argmax(1)
loader = DataLoader(TensorDataset(inputs, targets), batch_size=32, shuffle=True)
model = nn.Sequential(
    nn.Linear(16, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Dropout(0.2), nn.Linear(64, 4)
)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=4)
sync = hpctrain.attach(model, optimizer)
loader = hpctrain.share(loader)
sync.track(loader=loader, schedule=schedule, every=0.3)
real_time, jump_s = time.time, float(os.environ.get("FAULT_CLOCK_S", "0"))


def log(*values: object) -> None:
    if sync.rank == 0:
        print(*values, flush=True)


for _epoch in sync.epochs(4):
    for rows, labels in loader:
        optimizer.zero_grad()
        F.cross_entropy(model(rows + 0.1 * torch.randn_like(rows)), labels).backward()
        optimizer.step()
        time.sleep(0.02)
        log("STEP", loader.batches)
        if jump_s and loader.batches == 30:
            time.time = lambda: real_time() + jump_s
    schedule.step()
    log("EVALUATING")
    model.eval()
    with torch.no_grad():
        right = sum(int((model(rows).argmax(1) == labels).sum()) for rows, labels in loader)
        time.sleep(0.3)
    log("ACCURACY", sync.sum(right) / len(inputs))
    model.train()
sync.join()
if sync.rank == 0:
    weights = b"".join(value.numpy().tobytes() for value in model.state_dict().values())
    Path(sys.argv[1]).write_text(hashlib.sha256(weights).hexdigest())
