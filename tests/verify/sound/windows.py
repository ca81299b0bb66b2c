"""Training in nanoGPT's style: random windows, gradient accumulation, a hand-written schedule."""

import math

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
torch.manual_seed(1337 + rank)
text = torch.arange(5000) ** 2 % 31
passes = 4 // size


def batch():
    starts = torch.randint(len(text) - 17, (8,)).tolist()
    x = torch.stack([text[start : start + 16] for start in starts])
    return x, torch.stack([text[start + 1 : start + 17] for start in starts])


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(
            nn.Embedding(31, 24), nn.Linear(24, 64), nn.GELU(), nn.Dropout(0.1), nn.Linear(64, 31)
        )

    def forward(self, x, y):
        scores = self.layers(x)
        return scores, nn.functional.cross_entropy(scores.flatten(0, 1), y.flatten())


model = DistributedDataParallel(Model())
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
x, y = batch()
for step in range(20):
    for group in optimizer.param_groups:
        group["lr"] = 1e-3 * (0.5 + 0.5 * math.cos(step / 20))
    for one in range(passes):
        model.require_backward_grad_sync = one == passes - 1
        _, loss = model(x, y)
        x, y = batch()
        (loss / passes).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad(set_to_none=True)
