"""The README's training for torchrun, with hand-written checkpoints and a signal handler.

PyTorch's tutorial on fault-tolerant training saves between epochs. This script also saves within an
epoch and on a signal, replaces its checkpoint atomically, and resumes with the next batch.
"""

import signal
import sys
import time
from itertools import islice
from pathlib import Path

import probe
import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

CHECKPOINT = Path("checkpoint.pt")
signals = []
for number in (signal.SIGUSR1, signal.SIGTERM):
    signal.signal(number, lambda received, _: signals.append(received))

distributed.init_process_group("gloo")
torch.manual_seed(0)
points = torch.randn(1280, 64)
data = TensorDataset(points, points[:, :10].argmax(1))
loader = DataLoader(data, batch_size=32, sampler=DistributedSampler(data))

net = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
model = DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 10 * len(loader))

parts = {"net": net, "optimizer": optimizer, "scheduler": scheduler}
if CHECKPOINT.exists():
    for name, state in torch.load(CHECKPOINT).items():
        parts[name].load_state_dict(state)
first_epoch, skipped = divmod(scheduler.last_epoch, len(loader))
saved = time.monotonic()

for epoch in range(first_epoch, 10):
    loader.sampler.set_epoch(epoch)
    for inputs, labels in islice(loader, skipped if epoch == first_epoch else 0, None):
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(inputs), labels)
        loss.backward()
        optimizer.step()
        scheduler.step()
        probe.step(scheduler)
        stop = torch.tensor(len(signals))
        distributed.all_reduce(stop)
        if distributed.get_rank() == 0 and (stop or time.monotonic() - saved > probe.CHECKPOINT_S):
            partial = CHECKPOINT.with_suffix(".partial")
            torch.save({name: part.state_dict() for name, part in parts.items()}, partial)
            partial.replace(CHECKPOINT)
            saved = time.monotonic()
        if stop:
            distributed.barrier()
            sys.exit(1)

probe.finish(net)
if distributed.get_rank() == 0:
    Path("finished").touch()
distributed.destroy_process_group()
