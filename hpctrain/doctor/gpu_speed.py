"""A benchmark of a few seconds that finds slow GPUs and measures their all-reduce bandwidth.

A GPU that is slower than the others is throttled, shared, a different model, or far from its rank's
cores, and all ranks wait for it at every step. A matrix product measures the chip alone; a training
step also measures its memory and the kernel launches of the rank's cores. All-reduces use NCCL
(RCCL on AMD), as gradients do.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from statistics import median

from hpctrain.doctor.check_result import Finding
from hpctrain.doctor.system_info import Facts
from hpctrain.errors import BackendError
from hpctrain.transport import nccl_network
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.topology import format_ranks
from hpctrain.units import join_truncated

SLOW_FRACTION = 0.8
"""Fraction of the median speed below which a GPU is reported as slow."""
_WARM_UP = 3
_REPEATS = 10
_TITLES = {"node": "inside a node", "cross": "between nodes"}


@dataclass(frozen=True)
class GpuSpeed:
    """Matrix throughput, step time and all-reduce bandwidth measured on one rank's GPU."""

    rank: int
    host: str
    model: str
    tflops: float
    """Throughput of a matrix product in bfloat16, in TFLOP/s."""
    step_ms: float
    """Forward, backward and AdamW of one transformer layer in bfloat16."""
    bus_gb_per_s: dict[str, float]
    """All-reduce bus bandwidth in GB/s for each scope, "node" or "cross"."""
    network: str = ""
    """The network that NCCL uses between nodes, or "" if unknown."""


def measure_gpu_speed(comm: Communicator) -> list[GpuSpeed]:
    """Benchmark every rank's GPU, and return the results in rank order on all ranks. Collective.

    Returns an empty list unless every rank has a full GPU to itself.

    Args:
        comm: All ranks.
    """
    import torch

    from hpctrain.control.device_setup import choose_device
    from hpctrain.transport.backend_selection import choose_allreduce_backend

    try:
        device = choose_device("auto", comm)
        if device.type == "cpu":
            return []
        backend, _ = choose_allreduce_backend("nccl", comm, device, "native")
        if backend != "nccl":
            return []
    except BackendError:
        return []  # Another doctor check reports the missing device or backend.
    model = torch.cuda.get_device_name(device)
    return benchmark_device(comm, device, "nccl", model, width=8192, n_bytes=64 << 20)


def benchmark_device(
    comm: Communicator, device: object, backend: str, model: str, width: int, n_bytes: int
) -> list[GpuSpeed]:
    """Time a matrix product, a training step and all-reduces on each rank's device. Collective.

    Args:
        comm: All ranks.
        device: This rank's device.
        backend: The torch.distributed backend: "nccl", or "gloo" for CPUs.
        model: The device's model name.
        width: Rows and columns of the matrices. The transformer layer is a quarter as wide, and
            gets four sequences of an eighth of this length.
        n_bytes: Size of the all-reduces.
    """
    import torch
    import torch.distributed as dist

    from hpctrain.transport.nccl_reducer import init_torch_distributed

    target = torch.device(str(device))
    synchronize = torch.cuda.synchronize if target.type == "cuda" else torch.cpu.synchronize

    def time_call(run: Callable[[], object]) -> float:
        for _ in range(_WARM_UP):
            run()
        synchronize()
        began = time.perf_counter()
        for _ in range(_REPEATS):
            run()
        synchronize()
        return (time.perf_counter() - began) / _REPEATS

    matrix = torch.ones(width, width, dtype=torch.bfloat16, device=target)
    # A matrix product takes width³ multiplications and as many additions.
    tflops = 2 * width**3 / time_call(lambda: matrix @ matrix) / 1e12
    layer = torch.nn.TransformerEncoderLayer(
        d_model=width // 4, nhead=16, dim_feedforward=width, batch_first=True, device=target
    )
    optimizer = torch.optim.AdamW(layer.parameters())
    sequences = torch.ones(4, width // 8, width // 4, device=target)

    def train_step() -> None:
        optimizer.zero_grad()
        with torch.autocast(target.type, torch.bfloat16):
            loss = layer(sequences).float().square().mean()
        loss.backward()
        optimizer.step()

    step_ms = 1e3 * time_call(train_step)
    timeout_s = 120.0
    store = init_torch_distributed(backend, comm, timeout_s)
    try:
        topology = comm.topology
        vector = torch.zeros(n_bytes // 4, device=target)  # a float32 has 4 bytes
        by_node = [list(ranks) for ranks in topology.ranks_by_node]
        groups = {"node": by_node, "cross": [[ranks[0] for ranks in by_node]]}
        rates = {}
        for scope, members in groups.items():
            for ranks in (ranks for ranks in members if len(ranks) > 1):
                group = dist.new_group(ranks)  # all ranks must call this, members or not
                if comm.rank in ranks:
                    took_s = time_call(partial(dist.all_reduce, vector, group=group))
                    # Bus bandwidth is based on the bytes that each rank sends in an optimal
                    # all-reduce.
                    bytes_per_rank = 2 * (len(ranks) - 1) / len(ranks) * n_bytes
                    rates[scope] = bytes_per_rank / took_s / 1e9
                comm.barrier()
    finally:
        dist.destroy_process_group()
        del store  # Rank 0 serves the rendezvous store until this reference is dropped.
    host = topology.hosts[comm.rank]
    network = nccl_network.get_nccl_network_name()
    speed = GpuSpeed(comm.rank, host, model, tflops, step_ms, rates, network)
    return [GpuSpeed(**fields) for fields in comm.allgather_json(vars(speed))]


def check_gpu_speed(speeds: Sequence[GpuSpeed], ranks: Sequence[Facts]) -> Iterator[Finding]:
    """Warn about GPUs that are slower than the median, and report the all-reduce bandwidth."""
    if not speeds:
        return
    rate = median(gpu.tflops for gpu in speeds)
    step = median(gpu.step_ms for gpu in speeds)
    min_rate = SLOW_FRACTION * rate
    slow = [gpu for gpu in speeds if gpu.tflops < min_rate or SLOW_FRACTION * gpu.step_ms > step]
    models = join_truncated(sorted({gpu.model for gpu in speeds}), shown=3)
    values = {
        "tflops": {str(gpu.rank): round(gpu.tflops, 1) for gpu in speeds},
        "step_ms": {str(gpu.rank): round(gpu.step_ms, 2) for gpu in speeds},
        "models": models,
    }
    typical = f"{rate:.3g} TFLOP/s, steps of a transformer layer in {step:.3g} ms"
    if slow:
        # The worst GPU has the largest sum of its two slowdowns against the medians.
        worst = max(slow, key=lambda gpu: gpu.step_ms / step + rate / gpu.tflops)
        text = f"{format_ranks([gpu.rank for gpu in slow])}: on {worst.host} matrix products at "
        text += f"{worst.tflops:.3g} TFLOP/s and steps in {worst.step_ms:.3g} ms, where the GPUs "
        text += f"have {typical}: all ranks wait for the slowest"
        fix = "look for other programs, heat and power limits there (nvidia-smi -q -d PERFORMANCE)"
        fix += ", for cores far from the GPU (the finding gpus), or leave the node out (--exclude)"
        yield Finding("gpu_speed", "warning", text, fix, values)
    else:
        text = f"{models}, bfloat16: matrix products at {typical}, or near it"
        yield Finding("gpu_speed", "ok", text, values=values)
    yield from _report_allreduce(speeds, ranks)


def _report_allreduce(speeds: Sequence[GpuSpeed], ranks: Sequence[Facts]) -> Iterator[Finding]:
    """Report the lowest GPU all-reduce bandwidth measured within nodes and between nodes.

    Adds a hint if NCCL has fallen back to TCP between nodes.
    """
    network = speeds[0].network
    parts = []
    rates = {}
    for scope, title in _TITLES.items():
        if in_scope := [gpu for gpu in speeds if scope in gpu.bus_gb_per_s]:
            least = min(in_scope, key=lambda gpu: gpu.bus_gb_per_s[scope])
            over = f" over {network}" if network and scope == "cross" else ""
            rates[scope] = least.bus_gb_per_s[scope]
            parts.append(f"{title}{over} {rates[scope]:.3g} GB/s (slowest: {least.host})")
    if parts:
        settings = {n: v for n, v in ranks[0].settings.items() if n.startswith(("NCCL_", "RCCL_"))}
        variables = join_truncated([f"{name}={value}" for name, value in settings.items()], shown=6)
        text = f"{'; '.join(parts)}; {variables or 'no NCCL variable is set'}"
        slowest = {scope: rates[scope] for scope in speeds[0].bus_gb_per_s}
        values = {"gb_per_s": slowest, "network": network, "settings": settings}
        if network == nccl_network.TCP:
            yield Finding("gpu_sums", "note", text, nccl_network.TCP_HINT, values)
        else:
            yield Finding("gpu_sums", "ok", text, values=values)
