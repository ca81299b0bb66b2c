"""Check the README's job with all four methods: `configs/full.toml` on three simulated nodes.

The nodes have 2, 1 and 1 ranks, and the first two form a group. The job therefore uses top-k's sum
inside a node, NCCL's subgroups and the slice leaders. It trains on the bundled digits, so that it
needs no download.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from benchmarks.gpu.bench import ROOT, GpuBenchmark, Options
from benchmarks.gpu.comparison import (
    Outcome,
    find_missing_features,
    find_missing_low_rank_part,
    find_other_bits,
    gather_checksums,
    nccl_on_any_gpus,
    record_comparison,
)
from hpctrain.config.loader import load_config
from hpctrain.control import run_manager
from hpctrain.control.stop_request import NONE, STOP_FILE, StopRequestWatcher
from hpctrain.trainer.trainer_builder import (
    ProcessGroupInfo,
    TrainCommandOptions,
    build_or_resume_trainer,
)
from hpctrain.transport.communicator import Communicator

COMMON = ("topology.simulated_nodes=3", "data.kind=digits", "evaluate.every_epochs=0")
TINY = ("train.epochs=1", "data.limit_train=768", "model.channels=[4,32]", "model.hidden=128")
ADAMW = ("optimizer.kind=adamw", "lr.base=0.002")
LOW_RANK = (
    "exchange.density=0.03",
    "exchange.index=elias_fano",
    "exchange.values=log4",
    "exchange.low_rank=8",
    "exchange.dense_steps=2",
    "exchange.dense_below=1000",
)
"""What top-k chooses for AdamW unless a file sets its density, for matrices of several shapes."""
EPOCHS_TO_GROW = 10
"""The batch grows within so many epochs."""
STOP_AT_STEP = 4
"""The dense start is over by then, so the checkpoint holds residuals and bases."""
LOSS_TOLERANCE = 0.05
"""The largest allowed difference between two final losses, which fall from 2.3.

Rounding changes what top-k selects and when the batch grows, so the losses are not equal.
"""


@dataclass(frozen=True)
class Case:
    """A variant of the job."""

    adamw: bool = False
    low_rank: bool = False
    precision: str = "float32"
    epochs: int = EPOCHS_TO_GROW
    """Variants train for fewer, because steps are slow while ranks take turns on one GPU."""
    nccl: bool = True
    """If False, ranks that lack GPUs share them as a user's do, with `train.share_gpus`."""

    def settings(self, options: Options, *, on_cpu: bool = False) -> list[str]:
        """Return the overrides of `configs/full.toml`, or those of its reference on the CPU."""
        settings = [*COMMON, f"train.epochs={self.epochs}"]
        if options.tiny:
            settings += TINY
        if self.adamw:
            settings += ADAMW
        if self.low_rank:
            settings += LOW_RANK
        if not on_cpu:
            settings.append(f"train.precision={self.precision}")
            settings += [f"exchange.{key}={value}" for key, value in options.kernel_keys.items()]
        if on_cpu or options.tiny:
            settings += ["train.device=cpu", "exchange.dense_backend=auto"]  # it needs no Horovod
        elif not self.nccl:
            settings.append("train.share_gpus=true")
        return settings


CASES = {
    "full-sgd": Case(),
    "full-adamw": Case(adamw=True),
    "full-low-rank": Case(adamw=True, low_rank=True),
    "full-shared-gpu": Case(nccl=False, epochs=3),
    "full-sgd-bfloat16": Case(precision="bfloat16", epochs=3),
    "full-low-rank-bfloat16": Case(adamw=True, low_rank=True, precision="bfloat16", epochs=3),
}


class EarlyStop(StopRequestWatcher):
    """Requests a stop at a fixed step."""

    _polls = 0

    def poll_stop_reason(self, save_s: float, late: int = 0) -> int:
        self._polls += 1
        return STOP_FILE if self._polls >= STOP_AT_STEP else NONE


def train(
    comm: Communicator, settings: Sequence[str], out: Path, *, stops: bool = False
) -> Outcome:
    """Start or resume the job in a run folder. Collective."""
    config = load_config(ROOT / "configs/full.toml", settings)
    command = TrainCommandOptions(out=out, resume="auto")
    early_stop = patch.object(run_manager, "StopRequestWatcher", EarlyStop)
    with (
        early_stop if stops and comm.rank == 0 else nullcontext(),
        build_or_resume_trainer(config, ProcessGroupInfo(comm), command) as trainer,
    ):
        stop_reason = trainer.train()
        checksums = gather_checksums(comm, trainer.ctx.flat.module)
    if stops != bool(stop_reason):
        raise RuntimeError(f"the run in {out} has ended by {stop_reason or 'reaching its end'}")
    comm.barrier()
    return Outcome(trainer.evaluator.results.get("loss", float("nan")), checksums, out)


def stop_and_resume(comm: Communicator, settings: Sequence[str], out: Path) -> Outcome:
    """Stop the job after a few steps, and resume it. Collective."""
    train(comm, settings, out, stops=True)
    return train(comm, settings, out)


def check_full_example(case: Case, bench: GpuBenchmark) -> None:
    """Train the job on the CPU, on the GPU, and there with a stop, and compare them. Collective."""
    comm = bench.comm
    options = bench.options
    on_cpu = train(comm, case.settings(options, on_cpu=True), bench.folder / "cpu")
    settings = case.settings(options)
    with nccl_on_any_gpus(bench) if case.nccl else nullcontext():
        whole = train(comm, settings, bench.folder / "whole")
        resumed = stop_and_resume(comm, settings, bench.folder / "resumed")

    words = ["slice leaders in groups"]
    if case.nccl and not options.tiny:
        words.append("NCCL")
    problems = [
        *find_other_bits(whole, resumed),
        *find_missing_features(whole.folder, options, words),
    ]
    if case.low_rank:
        problems += find_missing_low_rank_part(whole.folder)
    has_grown = '"grow"' in (whole.folder / "batch_plan.jsonl").read_text()
    if case.epochs >= EPOCHS_TO_GROW and not (has_grown or options.tiny):
        problems.append("the batch has not grown")
    record_comparison(bench, [on_cpu.loss, whole.loss, resumed.loss], problems, LOSS_TOLERANCE)
