"""Baseline: PyTorch's DistributedDataParallel over Gloo, with its PowerSGD hook.

PowerSGD uses a single bucket. With more, its chained collectives start in a different order on each
rank, and Gloo mismatches them.

Source: T. Vogels, S. P. Karimireddy, M. Jaggi, "PowerSGD: Practical Low-Rank Gradient Compression
for Distributed Optimization", 2019, arXiv 1905.13727; the hook is torch's.
"""

from __future__ import annotations

import os

import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as powersgd
from torch.nn.parallel import DistributedDataParallel

from benchmarks.convergence.peers.workload import Workload, make_parser

MATRIX_RANK = 4
DENSE_STEPS = 2
"""The fewest uncompressed steps that the hook allows."""


def init_gloo() -> tuple[int, int]:
    """Create the Gloo process group once, and return (rank, world size). Collective."""
    rank = int(os.environ["OMPI_COMM_WORLD_RANK"])
    size = int(os.environ["OMPI_COMM_WORLD_SIZE"])
    if not dist.is_initialized():
        url = f"tcp://{os.environ['MASTER_ADDR']}:29512"
        dist.init_process_group("gloo", init_method=url, rank=rank, world_size=size)
    return rank, size


def allreduce_sum(numbers: Tensor) -> Tensor:
    """Sum a tensor over all ranks in place, and return it. Collective."""
    dist.all_reduce(numbers)
    return numbers


def main() -> None:
    work = Workload(make_parser().parse_args(), *init_gloo())
    model = DistributedDataParallel(work.model, bucket_cap_mb=1024, gradient_as_bucket_view=True)
    state = powersgd.PowerSGDState(None, MATRIX_RANK, start_powerSGD_iter=DENSE_STEPS)
    model.register_comm_hook(state, powersgd.powerSGD_hook)
    optimizer = work.build_optimizer()
    dist.barrier()  # no step waits for the start-up of another rank

    for inputs, targets in work.steps():
        optimizer.zero_grad()
        work.loss(model, inputs, targets).backward()
        work.update(optimizer)
    work.write_result(allreduce_sum)
    dist.barrier()
    os._exit(0)  # a rank that tears Gloo down may wait for ever for others that are gone


if __name__ == "__main__":
    main()
