"""Compares the all-reduce time of hpctrain, plain Horovod, MPI_Allreduce and Gloo between nodes.

It runs on a virtual cluster of 4 nodes with 1 rank each (needs root; tests/cluster), with float32
gradients of 4 and 40 MB. Each system is a separate job, because Open MPI reads its settings at
start-up; the jobs alternate in rounds. It reports the median over rounds of each job's median
all-reduce time on the slowest rank, next to the link's lower bound, 2(P-1)/P x bytes / rate.

    python -m benchmarks.speed.allreduce [--nodes 4] [--rate 1gbit] [--rounds 5] [--out FILE.json]

It uses the MPI on PATH. With `--rings`, it compares only the two backends at 40 MB, each with
HPCTRAIN_RING=always and with the library's own choice.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any

from benchmarks.machine import describe_machine
from benchmarks.speed.harness import make_parser, parse_result, python_module, write_results

MEGABYTES = (4, 40)
REPEATS = 7
GLOO_PORT = 29511

SYSTEMS = {
    "hpctrain, horovod": "exchange.dense_backend = horovod, bucket_mib = 4",
    "hpctrain, mpi": "exchange.dense_backend = mpi, bucket_mib = 4",
    "hpctrain, horovod, one bucket": "the whole gradient in one bucket",
    "hpctrain, mpi, one bucket": "the whole gradient in one bucket",
    "Horovod, one tensor": "hvd.allreduce of the whole gradient, Horovod's defaults",
    "Horovod, 1 MB tensors": "as a model's layers: asynchronous, fused by Horovod (128 MB)",
    "MPI_Allreduce": "mpi4py, in place, the library's defaults",
    "Gloo": "torch.distributed.all_reduce of the whole gradient",
}
RING_SYSTEMS = {
    f"hpctrain, {backend}, ring {mode}": f"bucket_mib = 4, HPCTRAIN_RING={mode}"
    for backend in ("mpi", "horovod")
    for mode in ("always", "never")
}


def make_hpctrain_allreduce(backend: str, bucket_mib: float | None) -> Callable[[Any], None]:
    """Return a function that all-reduces a gradient bucket by bucket, like the dense exchange."""
    import torch

    from hpctrain.exchange.buckets import make_buckets
    from hpctrain.transport import mpi
    from hpctrain.transport.dense_reducer import make_dense_reducer

    comm = mpi.start()
    mib = 4.0 if bucket_mib is None else bucket_mib
    reducers: dict[int, tuple[Any, list[Any]]] = {}

    def run(gradient: torch.Tensor) -> None:
        if gradient.numel() not in reducers:
            # Layers of 1 MB, as in the plain Horovod job.
            layers = [250_000] * (gradient.numel() // 250_000)
            names = [f"layer{number}" for number in range(len(layers))]
            buckets = make_buckets(names, layers, 4, int(mib * 2**20))
            names = [bucket.name for bucket in buckets]
            reducer = make_dense_reducer(backend, "native", names, comm, torch.device("cpu"), 60.0)
            reducers[gradient.numel()] = (reducer, buckets)
        reducer, buckets = reducers[gradient.numel()]
        for bucket in buckets:
            reducer.start_bucket_reduce(bucket.index, gradient[bucket.start : bucket.stop])
        reducer.wait_for_all_buckets()

    return run


def make_horovod_allreduce(pieces_of: int | None) -> Callable[[Any], None]:
    import horovod.torch as hvd

    hvd.init()

    def run(gradient: Any) -> None:
        pieces = [gradient] if pieces_of is None else gradient.split(pieces_of)
        handles = [
            hvd.allreduce_async_(piece, name=f"{gradient.numel()}.{number}", op=hvd.Sum)
            for number, piece in enumerate(pieces)
        ]
        for handle in handles:
            hvd.synchronize(handle)

    return run


def make_mpi_allreduce() -> Callable[[Any], None]:
    from mpi4py import MPI

    return lambda gradient: MPI.COMM_WORLD.Allreduce(MPI.IN_PLACE, gradient.numpy())


def make_gloo_allreduce(address: str) -> Callable[[Any], None]:
    import torch.distributed as dist
    from mpi4py import MPI

    rank, size = MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size
    url = f"tcp://{address}:{GLOO_PORT}"
    dist.init_process_group("gloo", init_method=url, rank=rank, world_size=size)
    return lambda gradient: dist.all_reduce(gradient)


def rank_main(system: str, address: str, *sizes: str) -> None:
    """Time one system's all-reduce on this rank; rank 0 prints the seconds by size in MB."""
    import torch

    torch.set_num_threads(1)
    factories: dict[str, Callable[[], Callable[[Any], None]]] = {
        "hpctrain, horovod": lambda: make_hpctrain_allreduce("horovod", None),
        "hpctrain, mpi": lambda: make_hpctrain_allreduce("mpi", None),
        "hpctrain, horovod, one bucket": lambda: make_hpctrain_allreduce("horovod", 1024),
        "hpctrain, mpi, one bucket": lambda: make_hpctrain_allreduce("mpi", 1024),
        "Horovod, one tensor": lambda: make_horovod_allreduce(None),
        "Horovod, 1 MB tensors": lambda: make_horovod_allreduce(250_000),
        "MPI_Allreduce": make_mpi_allreduce,
        "Gloo": lambda: make_gloo_allreduce(address),
    }
    run = factories[system]()
    from mpi4py import MPI  # hpctrain has to start MPI first, with its settings

    comm = MPI.COMM_WORLD
    timings = {}
    for megabytes in map(int, sizes):
        gradient = torch.zeros(megabytes * 250_000)
        seconds = []
        for repeat in range(REPEATS + 2):
            gradient.fill_(comm.rank + 1.0)
            comm.Barrier()
            start = time.perf_counter()
            run(gradient)
            seconds.append(time.perf_counter() - start)
            expected = comm.size * (comm.size + 1) / 2
            if repeat == 0 and not bool((gradient == expected).all()):
                raise RuntimeError(f"{system}: wrong sum")
        slowest = [max(times) for times in zip(*comm.allgather(seconds[2:]), strict=True)]
        timings[str(megabytes)] = statistics.median(slowest)
    if comm.rank == 0:
        print("RESULT " + json.dumps(timings), flush=True)
    comm.Barrier()


def measure_systems(nodes: int, rate: str, rounds: int, rings: bool = False) -> dict[str, Any]:
    from hpctrain.transport.mpi import MPI
    from tests.cluster.cluster import Cluster
    from tests.cluster.plan import bits_per_s

    systems = RING_SYSTEMS if rings else SYSTEMS
    sizes = MEGABYTES[-1:] if rings else MEGABYTES
    times: dict[str, dict[str, list[float]]] = {
        system: {str(size): [] for size in sizes} for system in systems
    }
    with Cluster.up(nodes, rate) as cluster:
        links = [str(link) for link in cluster.links]
        limit = bits_per_s(rate)
        assert limit, "a floor needs a rate"
        floors = {str(size): 8e6 * size * 2 * (nodes - 1) / nodes / limit for size in sizes}
        crossed: dict[str, float] = {}
        address = cluster.plan.address("node1")
        env = {"GLOO_SOCKET_IFNAME": "eth0", "PYTHONPATH": "."}
        for round_index in range(rounds):
            for system in list(systems)[:: 1 if round_index % 2 == 0 else -1]:
                before = sum(sent for sent, _ in cluster.link_bytes().values())
                name, _, mode = system.partition(", ring ")
                if mode:
                    env["HPCTRAIN_RING"] = mode
                arguments = ["--rank", name, address, *sizes]
                command = python_module("benchmarks.speed.allreduce", *arguments)
                output = cluster.run(command, ranks=nodes, per_node=1, extra=env)
                result = parse_result(output)
                for size, seconds in result.items():
                    times[system][size].append(seconds)
                after = sum(sent for sent, _ in cluster.link_bytes().values())
                sums = (REPEATS + 2) * sum(sizes) * 1e6
                crossed[system] = (after - before) / nodes / sums
                print(f"round {round_index + 1}: {system}: {result}", file=sys.stderr, flush=True)
    return {
        "nodes": nodes, "rate": rate, "rounds": rounds, "repeats": REPEATS, "links": links,
        "machine": describe_machine(), "systems": systems, "floor_s": floors, "seconds": times,
        "link_bytes_per_gradient_byte": crossed,
        "mpi": MPI.Get_library_version().splitlines()[0].strip(" \0"),
        "median_s": {
            system: {size: statistics.median(timings) for size, timings in by_size.items()}
            for system, by_size in times.items()
        },
    }  # fmt: skip


def format_table(record: dict[str, Any]) -> str:
    sizes = list(record["floor_s"])
    header = " | ".join(f"{size} MB" for size in sizes)
    rows = [f"| | {header} |", "|---|" + "---|" * len(sizes)]
    floor = " | ".join(f"{1e3 * record['floor_s'][size]:.0f} ms" for size in sizes)
    rows.append(f"| the link's floor | {floor} |")
    for system, median in record["median_s"].items():
        cells = [
            f"{1e3 * median[size]:.0f} ms, {median[size] / record['floor_s'][size]:.2f}x"
            for size in sizes
        ]
        rows.append(f"| {system} | {' | '.join(cells)} |")
    return "\n".join(rows)


def main() -> None:
    if sys.argv[1:2] == ["--rank"]:
        rank_main(*sys.argv[2:])
        return
    parser = make_parser(__doc__)
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--rate", default="1gbit")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--rings", action="store_true", help="the ring against the library")
    args = parser.parse_args()
    record = measure_systems(args.nodes, args.rate, args.rounds, args.rings)
    write_results(args.out, record)
    print(format_table(record))


if __name__ == "__main__":
    main()
