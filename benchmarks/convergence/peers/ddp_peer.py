"""Baseline: PyTorch DistributedDataParallel over Gloo, with torch's own communication hooks.

It runs dense or with PowerSGD, as torch's documentation shows.

PowerSGD uses a single bucket. With more, its chained collectives start in a different order on each
rank, and Gloo mismatches them.

Source: T. Vogels, S. P. Karimireddy, M. Jaggi, "PowerSGD: Practical Low-Rank Gradient Compression
for Distributed Optimization", 2019, arXiv 1905.13727; the hook is torch's.
"""

from __future__ import annotations

import argparse
import os

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as powersgd
from torch.nn.parallel import DistributedDataParallel

from benchmarks.convergence.peers.workload import Workload, parse_arguments


def wrap_in_ddp(model: torch.nn.Module, args: argparse.Namespace) -> DistributedDataParallel:
    """Wrap the model for the gradient exchange that `args` select. Collective."""
    if args.powersgd:
        dist._DEFAULT_FIRST_BUCKET_BYTES = 1 << 30
        wrapped = DistributedDataParallel(model, bucket_cap_mb=1024)
        state = powersgd.PowerSGDState(
            None, matrix_approximation_rank=args.powersgd, start_powerSGD_iter=10
        )
        wrapped.register_comm_hook(state, powersgd.powerSGD_hook)
        return wrapped
    return DistributedDataParallel(model, bucket_cap_mb=args.bucket_mib)


def init_gloo(args: argparse.Namespace) -> tuple[int, int]:
    """Create the Gloo process group under mpirun, and return (rank, world size). Collective."""
    rank = int(os.environ["OMPI_COMM_WORLD_RANK"])
    size = int(os.environ["OMPI_COMM_WORLD_SIZE"])
    url = f"tcp://{args.address}:{args.port}"
    dist.init_process_group("gloo", init_method=url, rank=rank, world_size=size)
    return rank, size


def allreduce_sum(numbers: Tensor) -> Tensor:
    """Sum a tensor over all ranks in place, and return it. Collective."""
    dist.all_reduce(numbers)
    return numbers


def main() -> None:
    args = parse_arguments(
        powersgd={"type": int, "default": 0, "help": "rank of the approximation; 0: dense"},
        bucket_mib={"type": float, "default": None, "help": "by default torch's own, 25"},
        address={"default": "127.0.0.1", "help": "address of rank 0's node"},
        port={"type": int, "default": 29512},
    )
    work = Workload(args, *init_gloo(args))
    model, optimizer = wrap_in_ddp(work.model, args), work.build_optimizer()
    for inputs, targets in work.steps(optimizer, allreduce_sum):
        optimizer.zero_grad()
        work.loss(model(inputs), targets).backward()
        work.clip_gradients()
        optimizer.step()
    dist.barrier()
    os._exit(0)  # a rank that tears Gloo down may wait for ever for others that are gone


if __name__ == "__main__":
    main()
