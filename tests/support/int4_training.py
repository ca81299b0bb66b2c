"""Trains with 4-bit gradients, for the tests of the fused kernels."""

from __future__ import annotations

import torch
from torch import nn

import hpctrain
from hpctrain.exchange import Dense
from hpctrain.exchange.topk.dense_start import allreduce_in_4_bits
from hpctrain.transport.bundled_transfers import BundlingCommunicator, run_together
from hpctrain.transport.routes import plan_flat_route
from hpctrain.transport.threads import run_threads

CPU = torch.device("cpu")


def train(gpu_kernel, device="cuda", node_of=(0, 1)):
    """Return the parameters of each rank after two steps with several buckets."""
    exchange = Dense(wire_dtype="int4", bucket_mib=0.005, gpu_kernel=gpu_kernel)
    return [parameters for parameters, _ in train_with(exchange, device, node_of)]


def train_with(method, device="cuda", node_of=(0, 1)):
    """Return each rank's parameters and summary after two steps with an exchange or a rule."""

    def rank_program(comm):
        generator = torch.Generator().manual_seed(comm.rank)
        model = nn.Sequential(nn.Linear(30, 41), nn.Tanh(), nn.Linear(41, 3))
        for parameter in model.parameters():
            parameter.data.normal_(0, 0.2, generator=generator)
        optimizer = torch.optim.SGD(model.to(device).parameters(), lr=0.1)
        connect = hpctrain.attach if isinstance(method, Dense) else hpctrain.reconcile
        with connect(model, optimizer, method, comm=comm) as handle:
            for inputs in torch.randn(2, 3, 30, generator=generator):
                optimizer.zero_grad()
                model(inputs.to(device)).square().mean().backward()
                optimizer.step()
            if isinstance(method, Dense):
                summary = handle._reducer.algorithm
            else:
                summary = "; ".join(handle._sync.rules.kernel_failures)
        return [parameter.tolist() for parameter in model.parameters()], summary

    return run_threads(len(node_of), rank_program, node_of=list(node_of))


def run_dense_start(length, device, make_codec):
    """Return the sum and the rounding errors of three ranks after a step of top-k's dense start."""

    def rank_program(comm):
        phases = [BundlingCommunicator(comm), BundlingCommunicator(comm.duplicate())]
        route = plan_flat_route(phases, gathers=False)
        acc_N = torch.randn(length, generator=torch.Generator().manual_seed(comm.rank)).to(device)
        sum_N = torch.full_like(acc_N, torch.nan)
        task = allreduce_in_4_bits(route, make_codec(comm, acc_N.device), acc_N, sum_N)
        for handle in run_together([task], tag=0):
            handle.wait()
        return sum_N.cpu(), acc_N.cpu()

    return run_threads(3, rank_program, node_of=[0, 1, 2])
