"""Count one rank's MPI calls and CPU time in a top-k step of ResNet-50 on 256 nodes in 16 groups.

    python -m benchmarks.speed.many_nodes_step

One process runs the exchange as one of 256 nodes of one rank. Its communicator sends every message
to the process itself, so MPI's calls are real, but nothing waits for a network. The gradient is
random, and has the shapes of ResNet-50's. The forward and backward passes are not run.
"""

from __future__ import annotations

import statistics
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from hpctrain.builders.exchange import build_exchange
from hpctrain.exchange import Topk
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.optimizer import Sgd
from hpctrain.params.flat import FlatModel
from hpctrain.transport import mpi
from hpctrain.transport.communicator import TrafficCounter
from hpctrain.transport.mpi.communicator import MpiCommunicator
from hpctrain.transport.network_hierarchy import RankGroupResolver
from hpctrain.transport.topology import Topology

NODES = 256
NODES_PER_GROUP = 16
WARMUP_STEPS = 3
TIMED_STEPS = 15
ZERO_TAIL = NODES * 1024
"""The elements without a gradient at a bucket's end, where some slices are a block shorter. An
entry there would come back as another slice's, and lie beyond the bucket."""
CALLS: Counter[str] = Counter()


class Loopback:
    """Stands in for mpi4py's communicator, and makes this process the peer of every message."""

    def __init__(self, comm: Any) -> None:
        self._comm = comm

    def Isend(self, buffer: Any, dest: int, tag: int) -> Any:
        CALLS["MPI_Isend"] += 1
        return self._comm.Isend(buffer, 0, tag)

    def Irecv(self, buffer: Any, source: int, tag: int) -> Any:
        CALLS["MPI_Irecv"] += 1
        return self._comm.Irecv(buffer, 0, tag)


class FirstOfMany(MpiCommunicator):
    """The first rank of a job, whose other ranks answer the set-up's collectives as they would."""

    def __init__(self, size: int) -> None:
        topology = Topology.from_node_labels(range(size))
        super().__init__(mpi.MPI.COMM_SELF.Dup(), topology, TrafficCounter(), "", own_ring=False)
        self.size = size
        self.any_thread = False  # the process time then has no polls
        self._comm = Loopback(self._comm)

    def split_by(self, groups: Sequence[int], order: Sequence[int] | None = None) -> FirstOfMany:
        return FirstOfMany(list(groups).count(groups[0]))

    def broadcast_json(self, value: Any, root: int = 0) -> Any:
        return value

    def allgather_json(self, value: Any) -> list[Any]:
        """Return what each node would send: its group, its index and group, or the same value."""
        groups = [node // NODES_PER_GROUP for node in range(self.size)]
        if value == 0:
            return groups
        if value == (0, 0):
            return list(enumerate(groups))
        return [value] * self.size


def list_resnet50_shapes() -> list[tuple[int, ...]]:
    """Return the shapes of the weights of ResNet-50 (He et al. 2015, arXiv 1512.03385, table 1)."""
    convolutions = [(64, 3, 7, 7)]
    channels = 64
    for width, n_blocks in ((64, 3), (128, 4), (256, 6), (512, 3)):
        convolutions.append((4 * width, channels, 1, 1))  # the shortcut
        for _ in range(n_blocks):
            convolutions += [
                (width, channels, 1, 1),
                (width, width, 3, 3),
                (4 * width, width, 1, 1),
            ]
            channels = 4 * width
    norms = [(shape[0],) for shape in convolutions] * 2
    return [*convolutions, *norms, (1000, channels), (1000,)]


def main() -> None:
    torch.set_num_threads(1)
    mpi.start()
    comm = FirstOfMany(NODES)
    config = Topk(density=0.01)
    optimizer = Sgd(momentum=0.9, nesterov=True, weight_decay=5e-4, clip_norm=2.0)
    model = nn.ParameterList(torch.zeros(shape) for shape in list_resnet50_shapes())
    flat = FlatModel(model, config.comes_last)
    scopes = RankGroupResolver(comm, f"nodes:{NODES_PER_GROUP}")
    exchange = build_exchange(config, ExchangeContext(flat, comm, print, optimizer, scopes=scopes))

    seconds = []
    for _ in range(WARMUP_STEPS + TIMED_STEPS):
        flat.grads_P.normal_()
        for bucket in exchange._buckets:
            flat.grads_P[bucket.start : bucket.stop][-ZERO_TAIL:] = 0
        CALLS.clear()
        began_s = time.process_time()
        exchange.arm(0.1)
        exchange.apply(keep=exchange.finish())
        seconds.append(time.process_time() - began_s)
    print(f"{flat.n_params:,} parameters in {len(exchange.bucket_names)} buckets")
    print(
        f"a step: {dict(CALLS)}, {1000 * statistics.median(seconds[WARMUP_STEPS:]):.0f} ms of CPU"
    )


if __name__ == "__main__":
    main()
