"""Measures GPT-2's step time (124M parameters) on four nodes at 1 Gbit/s, with emulated compute.

Four A100s take about 0.2 s for 32 k tokens. Here each layer sleeps for its share of that, a third
of it in the forward pass, and then returns a gradient, so the CPU only runs the exchange. Half a
core stands in for a node whose four GPUs come with at least four cores. So sleeps and links are 8
times slower, and the measured seconds are divided by 8:

    step       seconds per step: the median, or the mean with periodic averaging
    processor  a node's CPU seconds per step, not divided, minus those without an exchange

    python -m benchmarks.speed.gpt2_step_time [--gbit 1] [--systems NAME ...] [--out FILE.json]
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import time
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks.machine import describe_machine
from benchmarks.speed.harness import make_parser, write_results

NODES, SLOWDOWN = 4, 8
WAIT_S = 0.2 * SLOWDOWN
WIDTH, LAYERS = 768, 12
EMBEDDINGS = [(50257, WIDTH), (1024, WIDTH)]
"""Embedding shapes. The first is tied to the output layer, so its gradient is ready last."""
BLOCK = [
    (3 * WIDTH, WIDTH), (3 * WIDTH,), (WIDTH, WIDTH), (WIDTH,), (4 * WIDTH, WIDTH), (4 * WIDTH,),
    (WIDTH, 4 * WIDTH), (WIDTH,), (2, WIDTH), (2, WIDTH),
]  # fmt: skip
SYSTEMS = {
    "no exchange": 12,
    "DDP float16": 6,
    "DDP PowerSGD-2": 12,
    "hpctrain bfloat16": 6,
    "hpctrain int4": 12,
    "hpctrain top-k 1 %": 12,
    "hpctrain top-k 0.1 %": 12,
    "hpctrain DiLoCo, every 32": 64,
    "hpctrain SlowMo in int4, every 32": 64,
}
"""The number of timed steps for each system."""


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
        return EmulatedCompute.apply(x, self._seconds, self._noise, *self.parts)


class NoOpOptimizer(torch.optim.Optimizer):
    """An optimizer that changes nothing, so that only the exchange is timed."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__(model.parameters(), {"lr": 1.0})

    def step(self, closure: Any = None) -> None:
        """Leave the parameters unchanged."""


def attach_system(system: str, model: nn.Module, optimizer: torch.optim.Optimizer) -> nn.Module:
    """Set up the named system's gradient exchange, and return the model to train. Collective."""
    import hpctrain
    from hpctrain.exchange import Dense, Topk
    from hpctrain.sync import Average

    family, _, method = system.partition(" ")
    if family == "DDP":
        from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
        from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as powersgd

        rank = int(os.environ["OMPI_COMM_WORLD_RANK"])
        url = f"tcp://{os.environ['TRUE_SIZE_HEAD']}:29531"
        dist.init_process_group("gloo", url, rank=rank, world_size=NODES)
        if method == "float16":
            wrapped = nn.parallel.DistributedDataParallel(model)
            wrapped.register_comm_hook(None, default_hooks.fp16_compress_hook)
            return wrapped
        # One bucket: see benchmarks/convergence/peers/ddp_peer.py.
        dist._DEFAULT_FIRST_BUCKET_BYTES = 1 << 30
        wrapped = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=1024)
        state = powersgd.PowerSGDState(None, int(method[-1]), start_powerSGD_iter=2)
        wrapped.register_comm_hook(state, powersgd.powerSGD_hook)
    elif method.startswith("DiLoCo"):
        outer = {"kind": "nesterov", "lr": 0.7, "momentum": 0.9}
        hpctrain.reconcile(model, optimizer, Average(every=32, outer=outer))
    elif method.startswith("SlowMo"):
        rule = Average(every=32, wire_dtype="int4", outer={"kind": "slowmo", "momentum": 0.6})
        hpctrain.reconcile(model, optimizer, rule)
    elif method.startswith("top-k"):
        density = float(method.split()[1]) / 100
        hpctrain.attach(model, optimizer, Topk(gives="gradient", density=density))
    elif family == "hpctrain":
        hpctrain.attach(model, optimizer, Dense(wire_dtype=method, dense_backend="mpi"))
    return wrapped if family == "DDP" else model


def rank_main(system: str) -> None:
    """Train on this rank, and print the wall and CPU seconds of each step."""
    torch.set_num_threads(1)
    torch.manual_seed(int(os.environ["OMPI_COMM_WORLD_RANK"]))
    noise = torch.randn(EMBEDDINGS[0][0] * WIDTH)
    layers = [EMBEDDINGS, *[BLOCK] * LAYERS]
    model = nn.Sequential(
        *(EmulatedLayer(shapes, WAIT_S / len(layers), noise) for shapes in layers)
    )
    optimizer = NoOpOptimizer(model)
    trained = attach_system(system, model, optimizer)
    timings, steps = [], SYSTEMS[system]
    for _ in range(steps + 3):
        began = time.perf_counter(), time.process_time()
        optimizer.zero_grad()
        trained(torch.ones(1, requires_grad=True)).sum().backward()
        optimizer.step()
        timings.append([time.perf_counter() - began[0], time.process_time() - began[1]])
    print(f"FOUND {json.dumps(timings[-steps:])}", flush=True)
    if dist.is_initialized():
        os._exit(0)  # tearing down Gloo can hang if other ranks have already exited


def measure_system(system: str, cluster: Any) -> dict[str, float]:
    """Run one system on the cluster; return its step time and a node's CPU seconds per step."""
    program = [sys.executable, "-m", "benchmarks.speed.gpt2_step_time", "--rank", system]
    extra = {
        "PYTHONPATH": ".", "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "eth0",
        "TRUE_SIZE_HEAD": cluster.plan.address("node1"),
    }  # fmt: skip
    text = cluster.run(program, ranks=NODES, per_node=1, timeout_s=600, extra=extra)
    ranks = [json.loads(line[6:]) for line in text.splitlines() if line.startswith("FOUND ")]
    assert len(ranks) == NODES, text
    step_s, processor_s = zip(*(zip(*steps, strict=True) for steps in ranks), strict=True)
    middle = statistics.mean if "every" in system else statistics.median
    return {
        "step_s": round(max(map(middle, step_s)) / SLOWDOWN, 4),
        "processor_s": round(statistics.mean(map(middle, processor_s)), 4),
    }


def main() -> None:
    """Measure and print the step time of each system."""
    parser = make_parser(__doc__)
    parser.add_argument("--gbit", type=float, default=1.0, help="link rate between nodes in Gbit/s")
    parser.add_argument("--systems", nargs="+", choices=list(SYSTEMS), default=list(SYSTEMS))
    parser.add_argument("--rank", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rank:
        rank_main(args.rank)
        return
    from tests.cluster.cluster import Cluster

    results: dict[str, dict[str, float]] = {}
    with Cluster.up(NODES, f"{1000 * args.gbit / SLOWDOWN:g}mbit") as cluster:
        for system in dict.fromkeys(["no exchange", *args.systems]):
            results[system] = result = measure_system(system, cluster)
            if system != "no exchange":
                baseline_s = results["no exchange"]["processor_s"]
                result["processor_s"] = round(result["processor_s"] - baseline_s, 4)
            print(system, result, flush=True)
    settings = {"machine": describe_machine(), "gbit": args.gbit, "slower": SLOWDOWN}
    write_results(args.out, settings | {"systems": results})


if __name__ == "__main__":
    main()
