"""torchft's DiLoCo over Gloo, as its pages say; each rank is a replica group of its own.

Needs `pip install torchft "opentelemetry-sdk==1.39.*"`: torchft 0.2.0 cannot be imported with 1.46.
Rank 0 runs its lighthouse, and each rank a manager and a store.

Source: A. Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models",
2023, arXiv 2311.08105, with the outer optimizer of that paper.
"""

from __future__ import annotations

import os
import socket
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import Tensor

from benchmarks.convergence.peers.workload import Workload, arguments

LIMIT = timedelta(seconds=600)


def main() -> None:
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    args = arguments(
        every={"type": int, "default": 32, "help": "steps between two meetings"},
        address={"default": "127.0.0.1", "help": "of the first rank's node"},
        port={"type": int, "default": 29513},
    )
    rank = int(os.environ["OMPI_COMM_WORLD_RANK"])
    size = int(os.environ["OMPI_COMM_WORLD_SIZE"])
    where = f"tcp://{args.address}:{args.port}"
    dist.init_process_group("gloo", init_method=where, rank=rank, world_size=size)
    host = "127.0.0.1" if args.address == "127.0.0.1" else socket.gethostname()
    told = [None]
    if rank == 0:
        lighthouse = LighthouseServer(bind="0.0.0.0:0", min_replicas=size)
        told = [f"http://{args.address}:{lighthouse.address().rpartition(':')[2]}"]
    dist.broadcast_object_list(told)
    store = dist.TCPStore("0.0.0.0", 0, is_master=True, wait_for_workers=False)
    work = Workload(args, rank, size)
    inner = work.optimizer()
    outer = torch.optim.SGD(work.model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=LIMIT),
        load_state_dict=None,
        state_dict=None,
        min_replica_size=size,
        use_async_quorum=False,
        timeout=LIMIT,
        quorum_timeout=LIMIT,
        rank=0,
        world_size=1,
        store_addr=host,
        store_port=store.port,
        lighthouse_addr=told[0],
        replica_id=str(rank),
        hostname=host,
        init_sync=False,
    )

    def total(numbers: Tensor) -> Tensor:
        dist.all_reduce(numbers)
        return numbers

    with DiLoCo(manager, [work.model], inner, outer, sync_every=args.every):
        for inputs, targets in work.steps(inner, total, replicas=True):
            inner.zero_grad()
            work.loss(work.model(inputs), targets).backward()
            work.clip()
            inner.step()
    dist.barrier()
    os._exit(0)  # servers and Gloo may wait for ever for others that are gone


if __name__ == "__main__":
    main()
