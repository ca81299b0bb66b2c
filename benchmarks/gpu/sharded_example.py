"""Check `docs/examples/sharded_llama.py` on three simulated nodes of two ranks.

The first two nodes form a group, so the job has shards, top-k, slice leaders and a growing batch.
It needs `transformers`, and trains on the beginning of hpctrain's manual.
"""

from __future__ import annotations

import os
import runpy
import signal
import sys
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from unittest.mock import patch

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

import hpctrain
from benchmarks.gpu.bench import ROOT, GpuBenchmark, destroy_process_group
from benchmarks.gpu.comparison import (
    Outcome,
    find_missing_features,
    find_missing_low_rank_part,
    find_other_bits,
    nccl_on_any_gpus,
    record_comparison,
)
from hpctrain.control import device_setup, stop_request
from hpctrain.errors import EXIT_STOPPED
from hpctrain.params.checksum import combined_tensor_checksum

EXAMPLE = ROOT / "docs/examples/sharded_llama.py"
NODES = 3
RANKS = 2 * NODES
CONTEXT = 16
SIZES = ("--layers=2", "--width=128", f"--context={CONTEXT}", "--batch=1", "--lr=3e-3")
BATCHES = 60
STOP_AT_UPDATE = 10
"""The dense start is over by then, so the checkpoint holds residuals and bases."""
LOSS_TOLERANCE = 0.15
"""The loss falls by more than 2. A GPU computes in bfloat16, and so selects other elements."""


def train(bench: GpuBenchmark, kind: str, out: Path, *, stops: bool = False) -> Outcome | None:
    """Start or resume the example on a kind of device. Collective."""
    comm = bench.comm
    device = hpctrain.device() if kind == "cuda" else torch.device("cpu")
    updates = count(1)

    def stop_once(*_: object) -> None:
        if next(updates) == STOP_AT_UPDATE and stops and comm.rank == 0:
            signal.raise_signal(signal.SIGUSR1)

    with (
        patch.object(comm, "topology", comm.topology.with_simulated_nodes(NODES)),
        patch.object(device_setup, "choose_device", lambda *_: device),
        patch.object(sys, "argv", [str(EXAMPLE), str(bench.folder / "text"), *SIZES]),
        patch.dict(os.environ, HPCTRAIN_OUT=str(out)),
        # A signal would also stop all later trainings of this process.
        patch.object(stop_request, "_early_signal", stop_request.NONE),
        register_optimizer_step_post_hook(stop_once),
    ):
        try:
            script = runpy.run_path(str(EXAMPLE), run_name="__main__")
        except SystemExit as stop:
            if not stops or stop.code != EXIT_STOPPED:
                raise
            destroy_process_group()
            return None
    assert not stops, "the signal has not stopped the training"
    script["model"].reshard()  # the evaluation has left the root's parameters gathered
    checksum = combined_tensor_checksum(p.full_tensor() for p in script["model"].parameters())
    destroy_process_group()
    return Outcome(script["held_out_loss"], list(comm.allgather_bytes(checksum)), out)


def check_sharded_example(bench: GpuBenchmark) -> None:
    """Train the example on the CPU, on the GPU, and there with a stop, and compare. Collective."""
    if not find_spec("transformers"):
        bench.record_result("", None, "not checked: it needs transformers")
        return
    comm, folder, kind = bench.comm, bench.folder, bench.options.device
    if comm.rank == 0:
        text = (ROOT / "docs/guides/training-scripts.md").read_bytes()
        (folder / "text").write_bytes(text[: CONTEXT * (RANKS * BATCHES + 16)])
    comm.barrier()
    whole = on_cpu = train(bench, "cpu", folder / "cpu")
    with nccl_on_any_gpus(bench):
        if kind == "cuda":
            whole = train(bench, kind, folder / "whole")
        train(bench, kind, folder / "stopped", stops=True)
        comm.barrier()
        if comm.rank == 0:  # a process uses each folder only once
            (folder / "stopped").rename(folder / "resumed")
        comm.barrier()
        resumed = train(bench, kind, folder / "resumed")
    assert on_cpu is not None
    assert whole is not None
    assert resumed is not None

    problems = [
        *find_other_bits(whole, resumed),
        *find_missing_features(whole.folder, bench.options, ["slice leaders in groups"]),
        *find_missing_low_rank_part(whole.folder),
    ]
    if '"grow"' not in (whole.folder / "batch_plan.jsonl").read_text():
        problems.append("the batch has not grown")
    record_comparison(bench, [on_cpu.loss, whole.loss, resumed.loss], problems, LOSS_TOLERANCE)
