"""Train a physics-informed neural network to solve u'' = -sin(x) with u(0) = u(pi) = 0."""

import math

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpctrain  # +

torch.manual_seed(0)
points = torch.linspace(0, math.pi, 600)[:, None]
ends = torch.tensor([[0.0], [math.pi]])
loader = DataLoader(TensorDataset(points), batch_size=48, shuffle=True)
model = nn.Sequential(nn.Linear(1, 24), nn.Tanh(), nn.Linear(24, 24), nn.Tanh(), nn.Linear(24, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)
sync = hpctrain.attach(model, optimizer)  # +
loader = hpctrain.share(loader)  # +
sync.track(loader=loader)  # + saves checkpoints and resumes

for _epoch in sync.epochs(4):  # was: range(4)
    for (x,) in loader:
        x.requires_grad_()
        u = model(x)
        (slope,) = torch.autograd.grad(u.sum(), x, create_graph=True)
        (curve,) = torch.autograd.grad(slope.sum(), x, create_graph=True)
        optimizer.zero_grad()
        (curve + x.sin()).square().mean().backward()
        model(ends).square().sum().backward()
        optimizer.step()
