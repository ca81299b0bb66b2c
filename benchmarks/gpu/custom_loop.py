"""A typical custom training loop, with `hpctrain.attach` or with DDP, on the CPU and on the GPU.

Each case trains straight through on the CPU. On the GPU, it stops at a signal in mid-training and
resumes. The cases on simulated nodes also train straight through there, and must get the same bits.
"""

from __future__ import annotations

import signal
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import hpctrain
from benchmarks.gpu.bench import GpuBenchmark, Tree
from benchmarks.gpu.comparison import (
    Outcome,
    find_missing_features,
    find_missing_low_rank_part,
    find_other_bits,
    gather_checksums,
    nccl_on_any_gpus,
    record_comparison,
)
from hpctrain.batch import Diversity, NormTest
from hpctrain.control import control_plane, stop_request
from hpctrain.errors import EXIT_STOPPED
from hpctrain.exchange import Dense, NoExchange, Topk
from hpctrain.sync import SparseLoCo
from hpctrain.transport.communicator import Communicator

EPOCHS = 2
SAMPLES = 256
BATCH = 32
STOP_AT = (1, 3)
"""The epoch and the batch."""
WIDE = (1024, 1024, 256)
"""Such a model has several buckets, and is large enough to be exchanged in a thread."""
TINY_WIDE = (128, 128)
TOLERANCE_ON_NODES = 0.05
"""Rounding changes what top-k selects and when the batch grows."""


@dataclass(frozen=True)
class Loop:
    """A variant of the script."""

    methods: Tree = field(default_factory=dict)
    """The arguments of `track`."""
    ddp: bool = True
    sgd: bool = False
    lr: float = 0.01
    clip_norm: float | None = None
    widths: tuple[int, ...] = (64,)
    nodes: int | None = None
    """The number of simulated nodes."""
    has_low_rank_part: bool = False


LOOPS = {
    "loop-attach": Loop(ddp=False),
    "loop-ddp": Loop(),
    "loop-int4": Loop({"exchange": Dense(wire_dtype="int4")}),
    "loop-topk": Loop({"exchange": Topk(density=0.1, dense_below=100, hierarchy=False)}),
    "loop-sync": Loop({"exchange": NoExchange(), "sync": SparseLoCo(), "diversity": True}),
    "loop-batch": Loop(
        {"batch": NormTest(batch_max=2 * BATCH, eta=0.1, measure="on", check_every=4)}
    ),
}


def _on_nodes(nodes: int, methods: Tree) -> Loop:
    return Loop(methods, lr=0.001, widths=WIDE, nodes=nodes)


def _four_methods(**keys: object) -> Loop:
    topk = Topk.model_validate({"dense_backend": "horovod", "bucket_mib": 1.0, **keys})
    return _on_nodes(
        3, {"exchange": topk, "groups": "auto", "batch": Diversity(batch_max=2 * BATCH)}
    )


OWNERS = Topk(algorithm="owner", dense_steps=2, bucket_mib=1.0)
INT4 = Dense(wire_dtype="int4", bucket_mib=1.0)
ON_NODES = {
    "script-sgd": replace(_four_methods(density=0.01), sgd=True, lr=0.05, clip_norm=2.0),
    "script-low-rank": replace(_four_methods(dense_steps=2), has_low_rank_part=True),
    "script-owners": replace(_on_nodes(4, {"exchange": OWNERS}), has_low_rank_part=True),
    "script-two-nodes": _on_nodes(2, {"exchange": Topk(bucket_mib=1.0)}),
    "script-int4": _on_nodes(2, {"exchange": INT4}),
    "script-int4-leaders": _on_nodes(4, {"exchange": INT4, "groups": "nodes:2"}),
}


def build_mlp(widths: tuple[int, ...]) -> nn.Module:
    """Build a model that maps (B, 32) to (B, 10)."""
    layers: list[nn.Module] = []
    for inputs, outputs in zip((32, *widths), widths, strict=False):
        layers += [nn.Linear(inputs, outputs), nn.Tanh()]
    return nn.Sequential(*layers, nn.Linear(widths[-1], 10))


def train(loop: Loop, comm: Communicator, kind: str, out: Path, *, stops: bool = False) -> Outcome:
    """Start or resume the script on a kind of device. Collective."""
    device = hpctrain.device() if kind == "cuda" else torch.device("cpu")
    torch.manual_seed(0)
    inputs = torch.randn(SAMPLES, 32)
    data = TensorDataset(inputs, (inputs @ torch.randn(32, 10)).argmax(1))
    model = module = build_mlp(loop.widths).to(device)
    optimizer: torch.optim.Optimizer
    if loop.sgd:
        optimizer = torch.optim.SGD(model.parameters(), lr=loop.lr, momentum=0.9)
    else:
        optimizer = torch.optim.AdamW(model.parameters(), lr=loop.lr, fused=True)
    loader: Any
    if loop.ddp:
        store = dist.FileStore(f"{out}.store", -1)  # type: ignore[attr-defined] # not in __all__
        backend = "nccl" if kind == "cuda" else "gloo"
        dist.init_process_group(backend, store=store, rank=comm.rank, world_size=comm.size)
        model = nn.parallel.DistributedDataParallel(model)
        loader = DataLoader(data, BATCH // comm.size, sampler=DistributedSampler(data))
    else:
        loader = hpctrain.share(DataLoader(data, BATCH, shuffle=True))
        hpctrain.attach(model, optimizer)
    arguments = loop.methods | {"out": out, "loader": loader}
    if loop.nodes:
        arguments["comm"] = comm.duplicate()
        arguments["comm"].topology = comm.topology.with_simulated_nodes(loop.nodes)
        if kind == "cpu":  # it needs no Horovod
            arguments["exchange"] = _with_keys(loop, {"dense_backend": "auto"}).methods["exchange"]

    try:
        with hpctrain.track(model, optimizer, **arguments) as track:
            for epoch in track.epochs(EPOCHS):
                if isinstance(loader.sampler, DistributedSampler):
                    loader.sampler.set_epoch(epoch)
                for number, (inputs, targets) in enumerate(loader):
                    if stops and (epoch, number) == STOP_AT and comm.rank == 0:
                        signal.raise_signal(signal.SIGUSR1)
                    F.cross_entropy(model(inputs.to(device)), targets.to(device)).backward()
                    if track.update_due():
                        if loop.clip_norm:
                            nn.utils.clip_grad_norm_(model.parameters(), loop.clip_norm)
                        optimizer.step()
                        optimizer.zero_grad()
    except SystemExit as stop:
        if not stops or stop.code != EXIT_STOPPED:
            raise
    else:
        assert not stops, "the signal has not stopped the training"
    if dist.is_initialized():
        dist.destroy_process_group()

    with torch.no_grad():
        all_inputs, all_targets = (tensor.to(device) for tensor in data.tensors)
        loss = F.cross_entropy(module(all_inputs), all_targets).item()
    return Outcome(loss, gather_checksums(comm, module), out)


def _with_keys(loop: Loop, keys: Tree) -> Loop:
    """Return the loop with other keys in its exchange."""
    exchange = loop.methods["exchange"].model_copy(update=keys)
    return replace(loop, methods=loop.methods | {"exchange": exchange})


def stop_and_resume(loop: Loop, bench: GpuBenchmark) -> Outcome:
    """Stop the script on the benchmark's device by a signal, and resume it. Collective."""
    stopped = bench.folder / "stopped"
    with (
        # A signal would also stop all later trainings of this process.
        patch.object(stop_request, "_early_signal", stop_request.NONE),
        # Replicas look for a signal every few seconds, and this training is shorter.
        patch.object(control_plane, "POLL_INTERVAL_S", 0.0),
    ):
        train(loop, bench.comm, bench.options.device, stopped, stops=True)
    resumed = bench.folder / "resumed"  # a process uses each folder only once
    bench.comm.barrier()
    if bench.comm.rank == 0:
        stopped.rename(resumed)
    return train(loop, bench.comm, bench.options.device, resumed)


def check_loop(loop: Loop, bench: GpuBenchmark) -> None:
    """Compare a loop's loss on the CPU with that on the GPU, stopped and resumed. Collective."""
    on_cpu = train(loop, bench.comm, "cpu", bench.folder / "cpu")
    with nccl_on_any_gpus(bench):
        resumed = stop_and_resume(loop, bench)
    record_comparison(bench, [on_cpu.loss, resumed.loss])


def check_script_on_nodes(loop: Loop, bench: GpuBenchmark) -> None:
    """Train a script on the CPU, on the GPU, and there with a stop, and compare. Collective."""
    options = bench.options
    loop = _with_keys(loop, options.kernel_keys)
    if options.tiny:
        loop = replace(loop, widths=TINY_WIDE)
    whole = on_cpu = train(loop, bench.comm, "cpu", bench.folder / "cpu")
    with nccl_on_any_gpus(bench):
        if not options.tiny:
            whole = train(loop, bench.comm, "cuda", bench.folder / "whole")
        resumed = stop_and_resume(loop, bench)

    words = []
    if "groups" in loop.methods:
        words.append("leaders in groups")
    if not options.tiny:
        words.append("NCCL")
    problems = [
        *find_other_bits(whole, resumed),
        *find_missing_features(whole.folder, options, words),
    ]
    if loop.has_low_rank_part:
        problems += find_missing_low_rank_part(whole.folder)
    record_comparison(bench, [on_cpu.loss, whole.loss, resumed.loss], problems, TOLERANCE_ON_NODES)
