"""Trains with 4-bit gradients, for the tests of the fused kernels."""

from __future__ import annotations

import torch
from torch import nn

import hpctrain
from hpctrain.exchange import Dense
from hpctrain.transport.threads import run_threads

CPU = torch.device("cpu")


def train(gpu_kernel, device="cuda", node_of=(0, 1)):
    """Return the parameters of each rank after two steps with several buckets."""

    def rank_program(comm):
        generator = torch.Generator().manual_seed(comm.rank)
        model = nn.Sequential(nn.Linear(30, 41), nn.Tanh(), nn.Linear(41, 3))
        for parameter in model.parameters():
            parameter.data.normal_(0, 0.2, generator=generator)
        optimizer = torch.optim.SGD(model.to(device).parameters(), lr=0.1)
        exchange = Dense(wire_dtype="int4", bucket_mib=0.005, gpu_kernel=gpu_kernel)
        with hpctrain.attach(model, optimizer, exchange, comm):
            for inputs in torch.randn(2, 3, 30, generator=generator):
                optimizer.zero_grad()
                model(inputs.to(device)).square().mean().backward()
                optimizer.step()
        return [parameter.tolist() for parameter in model.parameters()]

    return run_threads(len(node_of), rank_program, node_of=list(node_of))
