"""The README's training for Lightning, whose SLURM plugin saves and requeues on SIGUSR1."""

import os
from datetime import timedelta
from pathlib import Path

import lightning
import probe
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

NODES, RANK = int(os.environ["SLURM_NNODES"]), int(os.environ["SLURM_PROCID"])

torch.manual_seed(0)
points = torch.randn(1280, 64)
data = TensorDataset(points, points[:, :10].argmax(1))
loader = DataLoader(data, batch_size=32, sampler=DistributedSampler(data, NODES, RANK))

net = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = net

    def training_step(self, batch, batch_idx):
        inputs, labels = batch
        return nn.functional.cross_entropy(self.net(inputs), labels)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 10 * len(loader))
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    def lr_scheduler_step(self, scheduler, metric):
        scheduler.step()
        probe.step(scheduler)


interval = timedelta(seconds=probe.CHECKPOINT_S)
trainer = lightning.Trainer(
    accelerator="cpu",
    devices=1,
    num_nodes=NODES,
    strategy="ddp",
    max_steps=10 * len(loader),
    callbacks=[ModelCheckpoint("checkpoints", train_time_interval=interval, save_last=True)],
    logger=False,
    enable_progress_bar=False,
)
# ckpt_path="last" alone would ignore the checkpoints that the signal handler writes.
saved = [*Path().glob("checkpoints/last*.ckpt"), *Path().glob("hpc_ckpt_*.ckpt")]
newest = max(saved, key=os.path.getmtime, default=None)
trainer.fit(Classifier(), loader, ckpt_path=newest)
probe.finish(net)
if trainer.is_global_zero:
    Path("finished").touch()
