"""Train a CNN on Fashion-MNIST with DDP on CPUs, and with the four methods of full.toml.

Horovod sums the gradients inside a node, and top-k exchanges them through the slice leaders of
each group of nodes. The batch size grows with the gradient diversity.

Install Horovod with `hpctrain horovod`, and download the data with `hpctrain data fashion-mnist`.
Then start the script on four nodes, with the folder that holds the four .gz files:

    mpirun -n 8 --map-by ppr:2:node hpctrain run --ddp four_methods.py FOLDER --seed 1
"""

import argparse
import gzip
import math
from pathlib import Path

import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import hpctrain
from hpctrain.batch import Diversity
from hpctrain.exchange import Topk

EPOCHS = 3
WARMUP_EPOCHS = 0.6
INITIAL_BATCH = 128
LEARNING_RATE = 0.113  # for the initial batch
PIXEL_MEAN, PIXEL_STD = 0.2860, 0.3530

parser = argparse.ArgumentParser()
parser.add_argument("data", type=Path, help="the folder of Fashion-MNIST")
parser.add_argument("--seed", type=int, default=1)
args = parser.parse_args()


def read_idx(name: str, header_bytes: int) -> torch.Tensor:
    """Return the values of a compressed IDX file as one vector."""
    content = bytearray(gzip.decompress((args.data / name).read_bytes()))
    return torch.frombuffer(content, dtype=torch.uint8, offset=header_bytes)


def load_split(split: str) -> TensorDataset:
    """Return the normalized images and the labels of "train" or "t10k"."""
    images = read_idx(f"{split}-images-idx3-ubyte.gz", 16).view(-1, 1, 28, 28) / 255
    labels = read_idx(f"{split}-labels-idx1-ubyte.gz", 8).long()
    return TensorDataset((images - PIXEL_MEAN) / PIXEL_STD, labels)


def warmup_then_cosine(batch: int) -> float:
    """Return the factor on the learning rate after this many batches of the loader."""
    warmup, total = WARMUP_EPOCHS * len(loader), EPOCHS * len(loader)
    if batch + 1 < warmup:
        return (batch + 1) / warmup
    return (1 + math.cos(math.pi * (batch - warmup) / (total - warmup))) / 2


distributed.init_process_group("gloo")
torch.manual_seed(args.seed)
data = load_split("train")
sampler = DistributedSampler(data, seed=args.seed)
loader = DataLoader(data, INITIAL_BATCH // distributed.get_world_size(), sampler=sampler)

net = nn.Sequential(
    nn.Sequential(nn.Conv2d(1, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
    nn.Sequential(nn.Conv2d(16, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
    nn.Sequential(nn.Flatten(), nn.Linear(32 * 7 * 7, 192), nn.ReLU(), nn.Linear(192, 10)),
)
model = DistributedDataParallel(net)
optimizer = torch.optim.SGD(
    model.parameters(), LEARNING_RATE, momentum=0.9, nesterov=True, weight_decay=5e-4
)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, warmup_then_cosine)
track = hpctrain.track(
    model,
    optimizer,
    loader=loader,
    scheduler=scheduler,
    groups="auto",
    exchange=Topk(density=0.01, dense_backend="horovod"),
    batch=Diversity(batch_max=2048),
)

for epoch in track.epochs(EPOCHS):
    sampler.set_epoch(epoch)
    for images, labels in loader:
        loss = nn.functional.cross_entropy(model(images), labels)
        loss.backward()
        track.record(loss=loss)
        if track.update_due():
            nn.utils.clip_grad_norm_(model.parameters(), 2.0)
            optimizer.step()
            optimizer.zero_grad()
        scheduler.step()
track.join()

if distributed.get_rank() == 0:
    test = load_split("t10k")
    with torch.no_grad():
        hits = [net(images).argmax(1) == labels for images, labels in DataLoader(test, 250)]
    print(f"test accuracy {torch.cat(hits).float().mean():.2%}")
distributed.destroy_process_group()
