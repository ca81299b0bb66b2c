"""Configured runs that use features of real GPUs, or fail on them.

Each situation comes from a public bug report of another project. A run that must fail, or that
needs a process without a CUDA context, is launched as a job of its own.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import patch

import torch
from torch import Tensor, nn

import hpctrain
from benchmarks.gpu.bench import ROOT, GpuBenchmark
from benchmarks.gpu.full_example import EarlyStop
from benchmarks.gpu.script_situations import (
    WIDE,
    Samples,
    Weights,
    build_model,
    copy_weights,
    record_difference,
    record_peaks,
)
from hpctrain.config.loader import load_config
from hpctrain.control import run_manager
from hpctrain.errors import EXIT_BACKEND, EXIT_COMPLETE, EXIT_INTERNAL
from hpctrain.trainer.trainer_builder import (
    ProcessGroupInfo,
    TrainCommandOptions,
    build_or_resume_trainer,
)

CONFIG = Path(__file__).with_name("situations.toml")
FAULT_ENV = "GPU_BENCHMARK_FAULT"
"""Names what a launched model does. The run's settings stay the same, so that it can resume."""
FAULTY_PASS = 7
LAUNCH_S = 120
RECURRENT = "model.args.recurrent=true"
_LAUNCHER_PREFIXES = ("OMPI_", "PMIX_", "PRTE_", "PMI_", "HYDRA_", "HPCTRAIN_")


class Faulty(nn.Module):
    """Passes its inputs on, unless `FAULT_ENV` asks for a failure on rank 1 or for a report."""

    def __init__(self) -> None:
        super().__init__()
        self._n_passes = 0

    def forward(self, inputs: Tensor) -> Tensor:
        fault = os.environ.get(FAULT_ENV)
        self._n_passes += self.training
        if fault == "context":
            has_context = torch.cuda.is_available() and torch._C._cuda_hasPrimaryContext(0)
            print(f"has a context: {has_context}", flush=True)
        if not (fault and self._n_passes == FAULTY_PASS and hpctrain.rank() == 1):
            return inputs
        if fault == "memory":  # no device can grant this, so nothing is taken from other jobs
            torch.empty(2**46, dtype=torch.uint8, device=inputs.device)
        tokens = torch.full((len(inputs),), 1000, device=inputs.device)
        return nn.functional.embedding(tokens, inputs)


def samples(noise: float = 0.0) -> Samples:
    """Build the data of `CONFIG`."""
    return Samples(noise)


def model(
    spec: object, width: int = 64, depth: int = 1, dropout: float = 0.0, recurrent: bool = False
) -> nn.Module:
    """Build the model of `CONFIG`."""
    return nn.Sequential(Faulty(), build_model((width,) * depth, dropout, recurrent=recurrent))


def train(bench: GpuBenchmark, name: str, *settings: str, stops: bool = False) -> Weights:
    """Start or resume a run on the benchmark's ranks, and return its weights. Collective."""
    config = load_config(CONFIG, [f"train.device={bench.options.device}", *settings])
    command = TrainCommandOptions(out=bench.folder / name, resume="auto")
    with (
        patch.object(run_manager, "StopRequestWatcher", EarlyStop) if stops else nullcontext(),
        build_or_resume_trainer(config, ProcessGroupInfo(bench.comm), command) as trainer,
    ):
        assert bool(trainer.train()) == stops, f"the run '{name}' has not ended as planned"
        weights = copy_weights(trainer.ctx.flat.module)
    bench.comm.barrier()
    return weights


def launch(bench: GpuBenchmark, ranks: int, device: str, fault: str, expected_code: int) -> str:
    """Start the run "launched" with a fault, in a job of its own, and return its output."""
    launcher = ["timeout", "-k5", str(LAUNCH_S), str(ROOT / "tools/launch"), str(ranks), "--"]
    command = [sys.executable, "-m", "hpctrain", "train", str(CONFIG)]
    options = [f"--out={bench.folder / 'launched'}", f"--set=train.device={device}"]
    # With this rank's variables, the new job would take itself for a part of the benchmark's.
    environment = {k: v for k, v in os.environ.items() if not k.startswith(_LAUNCHER_PREFIXES)}
    done = subprocess.run(
        [*launcher, *command, *options],
        cwd=ROOT,
        env=environment | {FAULT_ENV: fault},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    )
    print(done.stdout)
    assert done.returncode == expected_code, f"exit code {done.returncode}, not {expected_code}"
    return " ".join(done.stdout.split())


def check_bitwise_resume(settings: Sequence[str], bench: GpuBenchmark) -> None:
    """Compare a deterministic run that is stopped and resumed with a whole one."""
    settings = ["train.deterministic=true", *settings]
    whole = train(bench, "whole", *settings)
    train(bench, "resumed", *settings, stops=True)
    record_difference(bench, whole, train(bench, "resumed", *settings), tolerance=0.0)


BITWISE = {
    # pytorch/pytorch 74177: cuDNN keeps the random state of an LSTM's dropout by itself.
    "case-rnn-dropout-run": [RECURRENT, "model.args.dropout=0.3"],
    # pytorch/pytorch 40403: CUDA's random state, and workers that are forked after its start.
    "case-workers-run": ["model.args.dropout=0.3", "data.args.noise=0.1", "data.workers=2"],
}


def check_flattened_weights(bench: GpuBenchmark) -> None:
    """Check a sharded optimizer with an LSTM that moves its weights (pytorch/pytorch 24828)."""
    on_cpu = train(bench, "cpu", RECURRENT, "train.device=cpu")
    sharded = train(bench, "sharded", RECURRENT, "optimizer.sharded=true")
    record_difference(bench, on_cpu, sharded, tolerance=5e-3)


def check_peak_at_resume(bench: GpuBenchmark) -> None:
    """Check that a run which fits at first also fits at a resume (axolotl-ai-cloud/axolotl 219)."""
    width = 64 if bench.options.tiny else WIDE
    settings = [f"model.args.width={width}", "model.args.depth=7", "lr.base=1e-5"]
    settings.append("checkpoint.every_steps=1000")
    record_peaks(
        bench,
        lambda: train(bench, "run", *settings, stops=True),
        lambda: train(bench, "run", *settings),
    )


def check_lack_of_memory(bench: GpuBenchmark) -> None:
    """Run out of memory on one rank, and resume as advised (huggingface/transformers 10113)."""
    output = launch(bench, 2, bench.options.device, "memory", EXIT_BACKEND)
    assert "does not suffice" in output, "the message does not name the lack of memory"
    resumed = train(bench, "launched", "batch.micro_batch=4")
    record_difference(bench, train(bench, "whole"), resumed, tolerance=2e-3)


def check_bad_index(bench: GpuBenchmark) -> None:
    """Check that a bad index on one rank is the program's error (huggingface/trl 5386)."""
    output = launch(bench, 2, bench.options.device, "index", EXIT_INTERNAL)
    status = json.loads((bench.folder / "launched/status.json").read_text())
    ending = status["state"], status["exit_code"], status.get("rank")
    names_cause = "device-side assert triggered" in output or "index out of range" in output
    good = names_cause and ending == ("failed", EXIT_INTERNAL, 1)
    text = f"the state, code and rank are {ending}; the cause is named: {names_cause}"
    bench.record_result("", ending, f"{'ok' if good else 'WRONG'}: {text}", good=good)


def check_no_context(bench: GpuBenchmark) -> None:
    """Check that a run on the CPU creates no context on a GPU (ultralytics/yolov5 8398)."""
    output = launch(bench, 1, "cpu", "context", EXIT_COMPLETE)
    good = "has a context: False" in output and "has a context: True" not in output
    text = "ok: no context" if good else "WRONG: the run has created a context on GPU 0"
    bench.record_result("", good, text, good=good)
