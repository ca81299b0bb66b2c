"""A small DDP program with Hydra that knows nothing of hpctrain. Each start gets a dated folder."""

import time
from typing import Any

import hydra
import torch
from hydra.core.hydra_config import HydraConfig
from torch import distributed, nn


def main(config: Any) -> None:
    distributed.init_process_group("gloo")
    rank = distributed.get_rank()
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(nn.Linear(16, 1))
    optimizer = torch.optim.Adam(model.parameters())
    start = 0
    if "ckpt_path" in config:
        start, weights, moments = torch.load(config.ckpt_path, weights_only=True)
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
    for step in range(start, config.steps):
        torch.manual_seed(2 * step + rank)
        inputs = torch.randn(64, 16)
        optimizer.zero_grad()
        loss = (model(inputs) - inputs.sin().mean(1, keepdim=True)).square().mean()
        loss.backward()
        optimizer.step()
        time.sleep(0.03)
        if rank == 0:
            print(f"iter {step}: loss {loss.item()}")
        if rank == 0 and (step + 1) % config.save_every == 0:
            path = f"{HydraConfig.get().runtime.output_dir}/step={step + 1}.ckpt"
            torch.save((step + 1, model.state_dict(), optimizer.state_dict()), path)
    distributed.destroy_process_group()


if __name__ == "__main__":
    hydra.main(version_base=None)(main)()
