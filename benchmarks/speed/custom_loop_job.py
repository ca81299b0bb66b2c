"""The training job of `benchmarks.speed.custom_loop`: a plain loop under one of the systems."""

from __future__ import annotations

import argparse
import os
from itertools import pairwise

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.speed.step_timer import BlockTimer


class CharTransformer(nn.Module):
    """A transformer that classifies sequences of 32 characters."""

    def __init__(self, width: int = 64, layers: int = 2) -> None:
        super().__init__()
        self.embed = nn.Embedding(64, width)
        layer = nn.TransformerEncoderLayer(width, 4, 4 * width, dropout=0.0, batch_first=True)
        self.body = nn.TransformerEncoder(layer, layers, enable_nested_tensor=False)
        self.head = nn.Linear(width, 64)

    def forward(self, codes: Tensor) -> Tensor:
        """Map character codes (B, 32) to logits (B, 64)."""
        return self.head(self.body(self.embed(codes))[:, -1])


def build_task(name: str) -> tuple[nn.Module, Tensor, Tensor]:
    """Return the named task's model, and this rank's inputs and labels."""
    torch.manual_seed(0)
    targets = torch.randint(0, 10, (16,))
    if name == "mlp":
        sizes = (784, 512, 512, 10)
        layers = [m for a, b in pairwise(sizes) for m in (nn.Linear(a, b), nn.ReLU())]
        return nn.Sequential(*layers[:-1]), torch.randn(16, 784), targets
    if name == "cnn":
        model = nn.Sequential(
            nn.Conv2d(1, 16, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(16, 32, 5), nn.ReLU(),
            nn.MaxPool2d(2), nn.Flatten(), nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 10),
        )  # fmt: skip
        return model, torch.randn(16, 1, 28, 28), targets
    letters = CharTransformer(512, 8) if name == "transformer-25m" else CharTransformer()
    return letters, torch.randint(0, 64, (16, 32)), targets


def main() -> None:
    """Train until the benchmark driver ends the job."""
    parser = argparse.ArgumentParser()
    for option in ("--system", "--task", "--folder", "--job"):
        parser.add_argument(option, required=True)
    parser.add_argument("--block", type=int, required=True)
    parser.add_argument("--port", required=True)
    args = parser.parse_args()
    torch.set_num_threads(1)
    model, inputs, targets = build_task(args.task)
    trained = model
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    if args.system == "ddp":
        import torch.distributed as dist

        rank, size = (int(os.environ[f"OMPI_COMM_WORLD_{name}"]) for name in ("RANK", "SIZE"))
        url = f"tcp://127.0.0.1:{args.port}"
        dist.init_process_group("gloo", url, rank=rank, world_size=size)
        trained = nn.parallel.DistributedDataParallel(model)
    elif args.system == "horovod":
        import horovod.torch as hvd

        hvd.init()
        optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
        hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    else:
        import hpctrain
        from hpctrain.exchange import Dense

        backend = args.system.partition("-")[2]
        hpctrain.attach(model, optimizer, Dense(dense_backend=backend) if backend else None)
    trained = BlockTimer(trained, args.block, args.folder, args.job)
    trained.train()
    while True:
        optimizer.zero_grad()
        F.cross_entropy(trained(inputs), targets).backward()
        optimizer.step()


if __name__ == "__main__":
    main()
