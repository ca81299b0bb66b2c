"""Measures GPT-2's step time (124M parameters) on four nodes at 1 Gbit/s, with emulated compute.

Four A100s take about 0.2 s for 32 k tokens. Here each layer sleeps for its share of that, a third
of it in the forward pass, and then returns a gradient, so the CPU only runs the exchange. Half a
core stands in for a node whose four GPUs come with at least four cores. So sleeps and links are 8
times slower, and the measured seconds are divided by 8:

    step       seconds per step: the median, or the mean with periodic averaging
    processor  a node's CPU seconds per step, not divided, minus those without an exchange

    python -m benchmarks.speed.gpt2_step_time [--gbit 1] [--systems NAME ...] [--quick] [--merge]

`--merge` replaces the measured systems in the record, which is benchmarks/results/true_size.json or
the file that `--out` names, and keeps the others. `--quick` times fewer steps. The parameters are
zero on all ranks, so the initial broadcast is left out; it would take half a minute.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks.machine import describe_machine
from benchmarks.speed.exchange_overhead import RESULTS, sleeping_barrier, sparse_rounds_rule
from benchmarks.speed.harness import make_parser, write_results

NODES, SLOWDOWN = 4, 8
WAIT_S = 0.2 * SLOWDOWN
WIDTH, LAYERS = 768, 12
SHIFT, SPARE = 1009, 1 << 20
"""Parameter changes are read from the noise at offsets that are `SHIFT` apart, below `SPARE`."""
EMBEDDINGS: list[tuple[int, ...]] = [(50257, WIDTH), (1024, WIDTH)]
"""Embedding shapes. The first is tied to the output layer, so its gradient is ready last."""
BLOCK: list[tuple[int, ...]] = [
    (3 * WIDTH, WIDTH), (3 * WIDTH,), (WIDTH, WIDTH), (WIDTH,), (4 * WIDTH, WIDTH), (4 * WIDTH,),
    (WIDTH, 4 * WIDTH), (WIDTH,), (2, WIDTH), (2, WIDTH),
]  # fmt: skip
SYSTEMS = {
    "no exchange": ((3, 12), (1, 4)),
    "DDP float16": ((3, 6), (2, 2)),
    "DDP PowerSGD-2": ((3, 12), (3, 4)),
    "hpctrain bfloat16": ((3, 6), (1, 2)),
    "hpctrain int4": ((3, 12), (1, 3)),
    "hpctrain top-k 1 %": ((3, 12), (3, 4)),
    "hpctrain top-k 0.1 %": ((3, 12), (3, 4)),
    "hpctrain sparse rounds": ((4, 24), (4, 12)),
    "hpctrain DiLoCo, every 32": ((3, 64), (3, 32)),
    "hpctrain SlowMo in int4, every 32": ((3, 64), (3, 32)),
}
"""The numbers of warm-up steps and timed steps for each system, by default and with `--quick`."""


class EmulatedCompute(torch.autograd.Function):
    """Autograd function that sleeps for a layer's compute time and returns random gradients."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, seconds: float, noise: Tensor, *parameters: Tensor) -> Tensor:
        ctx.seconds, ctx.noise, ctx.shapes = seconds, noise, [p.shape for p in parameters]
        time.sleep(seconds / 3)
        return x.view_as(x)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        time.sleep(2 * ctx.seconds / 3)
        return gradient, None, None, *(ctx.noise[: s.numel()].view(s) for s in ctx.shapes)


class EmulatedLayer(nn.Module):
    """A layer with parameters of the given shapes that sleeps instead of computing."""

    def __init__(self, shapes: list[tuple[int, ...]], seconds: float, noise: Tensor) -> None:
        super().__init__()
        self._seconds, self._noise = seconds, noise
        self.parts = nn.ParameterList(torch.zeros(shape) for shape in shapes)

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = EmulatedCompute.apply(x, self._seconds, self._noise, *self.parts)
        return out


class NoOpOptimizer(torch.optim.Optimizer):
    """An optimizer that changes nothing, so that only the exchange is timed."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__(model.parameters(), {"lr": 1.0})

    def step(self, closure: Any = None) -> Any:
        """Leave the parameters unchanged."""


@contextmanager
def without_parameter_broadcast() -> Iterator[None]:
    """Make hpctrain skip broadcasts of a megabyte or more while the block runs."""
    from hpctrain.custom_loop.dist_info import world_communicator

    communicator = type(world_communicator())
    broadcast = communicator.broadcast

    def broadcast_if_small(comm: Any, buffer: Any, *args: Any, **keys: Any) -> None:
        if buffer.nbytes < 1 << 20:
            broadcast(comm, buffer, *args, **keys)

    with mock.patch.object(communicator, "broadcast", broadcast_if_small):
        yield


def attach_system(system: str, model: nn.Module, optimizer: torch.optim.Optimizer) -> nn.Module:
    """Set up the named system's gradient exchange, and return the model to train. Collective."""
    import hpctrain
    from hpctrain.exchange import Dense, Topk
    from hpctrain.sync import Average, Nesterov, SlowMo

    family, _, method = system.partition(" ")
    if family == "DDP":
        from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
        from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as powersgd

        rank = int(os.environ["OMPI_COMM_WORLD_RANK"])
        url = f"tcp://{os.environ['TRUE_SIZE_HEAD']}:29531"
        dist.init_process_group("gloo", url, rank=rank, world_size=NODES)
        if method == "float16":
            wrapped = nn.parallel.DistributedDataParallel(model, init_sync=False)
            wrapped.register_comm_hook(None, default_hooks.fp16_compress_hook)
            return wrapped
        # One bucket: see benchmarks/convergence/peers/ddp_peer.py.
        dist._DEFAULT_FIRST_BUCKET_BYTES = 1 << 30  # type: ignore[attr-defined]
        wrapped = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=1024, init_sync=False)
        state = powersgd.PowerSGDState(None, int(method[-1]), start_powerSGD_iter=2)
        wrapped.register_comm_hook(state, powersgd.powerSGD_hook)
    elif method.startswith("DiLoCo"):
        outer = Nesterov(lr=0.7, momentum=0.9)
        hpctrain.reconcile(model, optimizer, Average(every=32, outer=outer))
    elif method.startswith("SlowMo"):
        rule = Average(every=32, wire_dtype="int4", outer=SlowMo(momentum=0.6))
        hpctrain.reconcile(model, optimizer, rule)
    elif method == "sparse rounds":
        hpctrain.reconcile(model, optimizer, sparse_rounds_rule())
    elif method.startswith("top-k"):
        density = float(method.split()[1]) / 100
        hpctrain.attach(model, optimizer, Topk(gives="gradient", density=density))
    elif family == "hpctrain":
        wire_dtype: Any = method
        hpctrain.attach(model, optimizer, Dense(wire_dtype=wire_dtype, dense_backend="mpi"))
    return wrapped if family == "DDP" else model


def move_parameters(model: nn.Module, noise: Tensor, step: int) -> None:
    """Change all parameters at random and wait for the other ranks, outside of the timed steps.

    Without a change, sparse rounds would select among zeros, and all nodes the same elements.
    """
    from mpi4py import MPI

    with torch.no_grad():
        for index, parameter in enumerate(model.parameters()):
            start = SHIFT * (index + 7 * step) % SPARE
            parameter.add_(noise[start : start + parameter.numel()].view_as(parameter), alpha=1e-3)
    sleeping_barrier(MPI.COMM_WORLD)


def rank_main(system: str, quick: bool) -> None:
    """Train on this rank, and print the wall and CPU seconds of each step."""
    torch.set_num_threads(1)
    torch.manual_seed(int(os.environ["OMPI_COMM_WORLD_RANK"]))
    noise = torch.randn(EMBEDDINGS[0][0] * WIDTH + SPARE)
    layers = [EMBEDDINGS, *[BLOCK] * LAYERS]
    model = nn.Sequential(
        *(EmulatedLayer(shapes, WAIT_S / len(layers), noise) for shapes in layers)
    )
    optimizer = NoOpOptimizer(model)
    with without_parameter_broadcast() if system.startswith("hpctrain") else nullcontext():
        trained = attach_system(system, model, optimizer)
    timings, (warmup, steps) = [], SYSTEMS[system][quick]
    for step in range(warmup + steps):
        if system.endswith("sparse rounds") and step % sparse_rounds_rule().period(0.0) == 0:
            move_parameters(model, noise, step)
        began = time.perf_counter(), time.process_time()
        optimizer.zero_grad()
        trained(torch.ones(1, requires_grad=True)).sum().backward()
        optimizer.step()
        timings.append([time.perf_counter() - began[0], time.process_time() - began[1]])
    print(f"FOUND {json.dumps(timings[-steps:])}", flush=True)
    if dist.is_initialized():
        os._exit(0)  # tearing down Gloo can hang if other ranks have already exited


def measure_system(system: str, cluster: Any, quick: bool) -> dict[str, Any]:
    """Run one system on the cluster; return its step time and a node's CPU seconds per step."""
    program = [sys.executable, "-m", "benchmarks.speed.gpt2_step_time", "--rank", system]
    program += ["--quick"] * quick
    extra = {
        "PYTHONPATH": ".", "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "eth0",
        "TRUE_SIZE_HEAD": cluster.plan.address("node1"),
    }  # fmt: skip
    text = cluster.run(program, ranks=NODES, per_node=1, timeout_s=600, extra=extra)
    ranks = [json.loads(line[6:]) for line in text.splitlines() if line.startswith("FOUND ")]
    assert len(ranks) == NODES, text
    step_s, processor_s = zip(*(zip(*steps, strict=True) for steps in ranks), strict=True)
    middle = statistics.mean if "every" in system or "rounds" in system else statistics.median
    slowest_s = max(map(middle, step_s))
    return {
        "steps": len(step_s[0]),
        "step_s": round(slowest_s / SLOWDOWN, 4),
        "step_divided_by_wait": round(slowest_s / WAIT_S, 3),
        "processor_s": round(statistics.mean(map(middle, processor_s)), 4),
    }


def main() -> None:
    """Measure and print the step time of each system."""
    parser = make_parser(__doc__)
    parser.add_argument("--gbit", type=float, default=1.0, help="link rate between nodes in Gbit/s")
    parser.add_argument("--systems", nargs="+", choices=list(SYSTEMS), default=list(SYSTEMS))
    parser.add_argument("--quick", action="store_true", help="time fewer steps")
    parser.add_argument("--merge", action="store_true", help="keep the record's other systems")
    parser.add_argument("--rank", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rank:
        rank_main(args.rank, args.quick)
        return
    from tests.cluster.cluster import Cluster

    out: Path | None = args.out or (RESULTS / "true_size.json" if args.merge else None)
    record = json.loads(out.read_text()) if args.merge and out and out.exists() else None
    if record and record["gbit"] != args.gbit:
        parser.error(f"the record was measured at {record['gbit']:g} Gbit/s; give another --out")
    machine = describe_machine()
    results: dict[str, dict[str, Any]] = {}
    with Cluster.up(NODES, f"{1000 * args.gbit / SLOWDOWN:g}mbit") as cluster:
        for system in dict.fromkeys(["no exchange", *args.systems]):
            results[system] = result = measure_system(system, cluster, args.quick)
            if system != "no exchange":
                baseline_s = results["no exchange"]["processor_s"]
                result["processor_s"] = round(result["processor_s"] - baseline_s, 4)
            print(system, result, flush=True)
    if "DDP float16" in results:
        for system in (name for name in results if name.startswith("hpctrain")):
            ratio = results[system]["processor_s"] / results["DDP float16"]["processor_s"]
            results[system]["processor_divided_by_ddp_float16"] = round(ratio, 3)
            print(f"{system}: {ratio:.2f} times the processor time of DDP float16")
    if record:
        record["systems"] |= {name: row | {"machine": machine} for name, row in results.items()}
    settings = {"machine": machine, "gbit": args.gbit, "slower": SLOWDOWN}
    write_results(out, record or settings | {"systems": results})


if __name__ == "__main__":
    main()
