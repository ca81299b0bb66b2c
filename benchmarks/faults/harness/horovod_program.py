"""A small Horovod program that knows nothing of hpctrain, and finds its own checkpoint."""

import sys
import time
from pathlib import Path

import horovod.torch as hvd
import torch


def main(steps: int, save_every: int) -> None:
    hvd.init()
    assert hvd.size() == 2, "the ranks have not found each other"
    torch.manual_seed(0)
    model = torch.nn.Linear(16, 1)
    optimizer = torch.optim.Adam(model.parameters())
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    Path("out").mkdir(exist_ok=True)
    start = max((int(path.stem) for path in Path("out").glob("*.pt")), default=0)
    if start:
        weights, moments = torch.load(f"out/{start}.pt", weights_only=True)
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
    for step in range(start, steps):
        torch.manual_seed(2 * step + hvd.rank())
        inputs = torch.randn(64, 16)
        optimizer.zero_grad()
        loss = (model(inputs) - inputs.sin().mean(1, keepdim=True)).square().mean()
        loss.backward()
        optimizer.step()
        time.sleep(0.03)
        if hvd.rank() == 0:
            print(f"iter {step}: loss {loss.item()}")
        if hvd.rank() == 0 and (step + 1) % save_every == 0:
            torch.save((model.state_dict(), optimizer.state_dict()), f"out/{step + 1}.pt")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
