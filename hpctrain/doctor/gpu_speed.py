"""What the GPUs do together, in a few seconds: a training step on each, sums between them.

A GPU that is slower than the others is throttled, shared, another model or far from its rank's
cores, and all ranks wait for it at every step. A matrix product shows the chip alone, the step also
its memory and what the rank's cores must launch. Sums go through NCCL (RCCL on AMD), as gradients
do.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from statistics import median

from hpctrain.doctor.facts import Facts
from hpctrain.doctor.finding import Finding, name_ranks, some
from hpctrain.errors import BackendError
from hpctrain.transport import nccl_network
from hpctrain.transport.communicator import Communicator

SLOW = 0.8
"""Below this part of the median speed a GPU is named."""
_WARM_UP, _REPEATS = 3, 10
_TITLES = {"node": "inside a node", "cross": "between nodes"}


@dataclass(frozen=True)
class GpuSpeed:
    """What one rank measured."""

    rank: int
    host: str
    model: str
    tflops: float
    """Of a matrix product in bfloat16."""
    step_ms: float
    """Forward, backward and AdamW of one transformer layer in bfloat16."""
    sums: dict[str, float]
    """Scope -> bus bandwidth in GB/s."""
    network: str = ""
    """Between nodes, as `nccl_network.taken`."""


def measure(comm: Communicator) -> list[GpuSpeed]:
    """Collective. By rank, on all of them; nothing where not every rank has a whole GPU of its own.

    Args:
        comm: All ranks.
    """
    import torch

    from hpctrain.trainer.device_setup import choose_device
    from hpctrain.transport.backend_selection import choose_backend

    try:
        device = choose_device("auto", comm)
        if device.type == "cpu" or choose_backend("nccl", comm, device, "native")[0] != "nccl":
            return []
    except BackendError:
        return []  # another check says so
    wide = 8192
    return measure_on(comm, device, "nccl", torch.cuda.get_device_name(device), wide, 64 << 20)


def measure_on(
    comm: Communicator, device: object, backend: str, model: str, wide: int, n_bytes: int
) -> list[GpuSpeed]:
    """Collective. The same on one kind of device.

    Args:
        comm: All ranks.
        device: This rank's.
        backend: Of torch.distributed: "nccl", or "gloo" for processors.
        model: What the device calls itself.
        wide: Rows and columns of the matrices; the layer has a quarter of it, and takes four
            sequences of an eighth.
        n_bytes: Of the sums.
    """
    import torch
    import torch.distributed as dist

    from hpctrain.transport.nccl_reducer import begin_distributed

    place = torch.device(str(device))
    wait: Callable[[], None] = torch.cuda.synchronize if place.type == "cuda" else lambda: None

    def seconds(run: Callable[[], object]) -> float:
        for _ in range(_WARM_UP):
            run()
        wait()
        began = time.perf_counter()
        for _ in range(_REPEATS):
            run()
        wait()
        return (time.perf_counter() - began) / _REPEATS

    matrix = torch.ones(wide, wide, dtype=torch.bfloat16, device=place)
    tflops = 2 * wide**3 / seconds(lambda: matrix @ matrix) / 1e12
    layer = torch.nn.TransformerEncoderLayer(wide // 4, 16, wide, batch_first=True, device=place)
    optimiser = torch.optim.AdamW(layer.parameters())
    sequences = torch.ones(4, wide // 8, wide // 4, device=place)

    def step() -> None:
        optimiser.zero_grad()
        with torch.autocast(place.type, torch.bfloat16):
            loss = layer(sequences).float().square().mean()
        loss.backward()
        optimiser.step()

    step_ms = 1e3 * seconds(step)
    store = begin_distributed(backend, comm, 120.0)
    try:
        topology, vector = comm.topology, torch.zeros(n_bytes // 4, device=place)
        on = [list(topology.ranks_on(node)) for node in range(topology.n_nodes)]
        groups = {"node": on, "cross": [[ranks[0] for ranks in on]]}
        sums = {}
        for scope, members in groups.items():
            for ranks in members:
                if len(ranks) < 2:
                    continue
                group = dist.new_group(ranks)  # by all ranks, whoever is in it
                if comm.rank in ranks:
                    took = seconds(partial(dist.all_reduce, vector, group=group))
                    sums[scope] = 2 * (len(ranks) - 1) / len(ranks) * n_bytes / took / 1e9
                comm.barrier()
    finally:
        dist.destroy_process_group()
        del store
    host = topology.hosts[comm.rank]
    mine = GpuSpeed(comm.rank, host, model, tflops, step_ms, sums, nccl_network.taken())
    return [GpuSpeed(**said) for said in comm.allgather_json(vars(mine))]


def check(found: Sequence[GpuSpeed], ranks: Sequence[Facts]) -> Iterator[Finding]:
    """The slow ones by name, and the slowest sum of each scope."""
    if not found:
        return
    rate, step = median(one.tflops for one in found), median(one.step_ms for one in found)
    slow = [one for one in found if one.tflops < SLOW * rate or SLOW * one.step_ms > step]
    models = some(sorted({one.model for one in found}), 3)
    values = {
        "tflops": {str(one.rank): round(one.tflops, 1) for one in found},
        "step_ms": {str(one.rank): round(one.step_ms, 2) for one in found},
        "models": models,
    }
    middle = f"{rate:.3g} TFLOP/s, steps of a transformer layer in {step:.3g} ms"
    if slow:
        worst = max(slow, key=lambda one: one.step_ms / step + rate / one.tflops)
        yield Finding(
            "gpu_speed",
            "warning",
            f"{name_ranks([one.rank for one in slow])}: on {worst.host} matrix products at "
            f"{worst.tflops:.3g} TFLOP/s and steps in {worst.step_ms:.3g} ms, where the GPUs have "
            f"{middle}: all ranks wait for the slowest",
            "look for other programs, heat and power limits there (nvidia-smi -q -d PERFORMANCE), "
            "for cores far from the GPU (the finding gpus), or leave the node out (--exclude)",
            values,
        )
    else:
        text = f"{models}, bfloat16: matrix products at {middle}, or near it"
        yield Finding("gpu_speed", "ok", text, values=values)
    yield from _check_sums(found, ranks)


def _check_sums(found: Sequence[GpuSpeed], ranks: Sequence[Facts]) -> Iterator[Finding]:
    """The slowest sum of each scope, and whether those between nodes go over TCP."""
    network, told = found[0].network, []
    for scope, title in _TITLES.items():
        here = [one for one in found if scope in one.sums]
        if here:
            least = min(here, key=lambda one: one.sums[scope])
            over = f" over {network}" if network and scope == "cross" else ""
            told.append(f"{title}{over} {least.sums[scope]:.3g} GB/s (slowest: {least.host})")
    if told:
        asked = {n: v for n, v in ranks[0].settings.items() if n.startswith(("NCCL_", "RCCL_"))}
        variables = some([f"{name}={value}" for name, value in asked.items()], 6)
        text = f"{'; '.join(told)}; {variables or 'no NCCL variable is set'}"
        slowest = {s: min(o.sums[s] for o in found if s in o.sums) for s in found[0].sums}
        values = {"gb_per_s": slowest, "network": network, "settings": asked}
        if network == nccl_network.TCP:
            yield Finding("gpu_sums", "note", text, nccl_network.REMEDY, values)
        else:
            yield Finding("gpu_sums", "ok", text, values=values)
