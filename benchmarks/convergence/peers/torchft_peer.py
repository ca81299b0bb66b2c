"""Baseline: torchft's DiLoCo over Gloo, as documented, with one replica group per rank.

Needs `pip install torchft "opentelemetry-sdk==1.39.*"`: torchft 0.2.0 cannot be imported with 1.46.
Rank 0 runs its lighthouse, and each rank a manager and a store.

Source: A. Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models",
2023, arXiv 2311.08105, whose outer optimizer is the default.
"""

from __future__ import annotations

import os
import socket
from datetime import timedelta

import torch
import torch.distributed as dist

from benchmarks.convergence.peers.ddp_peer import allreduce_sum, init_gloo
from benchmarks.convergence.peers.workload import Workload, parse_arguments

LIMIT = timedelta(seconds=600)


def main() -> None:
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    args = parse_arguments(
        every={"type": int, "default": 32, "help": "steps between two synchronization rounds"},
        outer_lr={"type": float, "default": 0.7},
        outer_momentum={"type": float, "default": 0.9},
        address={"default": "127.0.0.1", "help": "address of rank 0's node"},
        port={"type": int, "default": 29513},
    )
    rank, size = init_gloo(args)
    host = "127.0.0.1" if args.address == "127.0.0.1" else socket.gethostname()
    lighthouse_url = [None]
    if rank == 0:
        lighthouse = LighthouseServer(bind="0.0.0.0:0", min_replicas=size)
        lighthouse_url = [f"http://{args.address}:{lighthouse.address().rpartition(':')[2]}"]
    dist.broadcast_object_list(lighthouse_url)
    store = dist.TCPStore("0.0.0.0", 0, is_master=True, wait_for_workers=False)
    work = Workload(args, rank, size)
    inner = work.build_optimizer()
    outer = torch.optim.SGD(
        work.model.parameters(), lr=args.outer_lr, momentum=args.outer_momentum, nesterov=True
    )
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
        lighthouse_addr=lighthouse_url[0],
        replica_id=str(rank),
        hostname=host,
        init_sync=False,
    )
    with DiLoCo(manager, [work.model], inner, outer, sync_every=args.every):
        for inputs, targets in work.steps(inner, allreduce_sum, replicas=True):
            inner.zero_grad()
            work.loss(work.model(inputs), targets).backward()
            work.clip_gradients()
            inner.step()
    dist.barrier()
    os._exit(0)  # servers and Gloo may wait for ever for others that are gone


if __name__ == "__main__":
    main()
