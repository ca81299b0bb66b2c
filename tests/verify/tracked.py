"""A tracked DDP script with much state; each argument makes it forget or do one thing."""

import copy
import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import hpctrain


def main(argv):
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    inputs = torch.randn(20_000 if "long" in argv else 160, 8)
    data = TensorDataset(inputs, inputs.sum(1, keepdim=True).sin())
    loader = DataLoader(data, 8, sampler=DistributedSampler(data), num_workers=argv.count("worker"))
    net = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.1), nn.Linear(16, 1))
    teacher = copy.deepcopy(net).requires_grad_(False)
    if "fsdp" in argv:
        model = FullyShardedDataParallel(net, device_id=torch.device("cpu"))
    else:
        model = DistributedDataParallel(net)
    torch.manual_seed(1 + dist.get_rank())
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=4 * len(loader))
    average = {name: torch.zeros_like(item) for name, item in net.named_parameters()}
    noise = torch.Generator().manual_seed(dist.get_rank())
    tracked = {"scheduler": scheduler, "teacher": teacher, "average": average}
    tracked = {name: item for name, item in tracked.items() if name not in argv}
    track = hpctrain.track(model, optimizer, loader=loader, out="own-run", **tracked)
    global_step, began = 0, time.time()
    for epoch in track.epochs(4):
        loader.sampler.set_epoch(epoch)
        for x, y in loader:
            global_step += 1
            if "noise" in argv:
                y = y + 0.1 * torch.randn(y.shape, generator=noise)
            loss = nn.functional.mse_loss(model(x), y)
            optimizer.zero_grad()
            (loss * (min(global_step / 30, 1) if "counter" in argv else 1)).backward()
            optimizer.step()
            scheduler.step()
            for name, item in () if "fsdp" in argv else net.named_parameters():
                average[name].lerp_(item.detach(), 0.1)
                teacher.get_parameter(name).lerp_(item.detach(), 0.1 * (epoch >= 2))
        print(f"epoch {epoch}: {time.time() - began:.1f} s")


main(sys.argv[1:])
