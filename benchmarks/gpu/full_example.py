"""Check the README's job on four GPUs: `configs/full.toml` on three simulated nodes.

    tools/launch 4 -- python -m benchmarks.gpu.full_example FOLDER [--tiny]

The nodes have 2, 1 and 1 ranks, and the first two form a group. The job therefore uses top-k's
reduce-scatter inside a node, NCCL's subgroups and the slice leaders. It trains on the bundled
digits, so that it needs no download.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from unittest.mock import patch

from benchmarks.gpu.bench import ROOT, GpuBenchmark
from benchmarks.gpu.correctness import record_comparison
from hpctrain.config.loader import load_config
from hpctrain.control import run_manager
from hpctrain.control.stop_request import NONE, STOP_FILE, StopRequestWatcher
from hpctrain.trainer.entrypoint import TrainingResult, run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport import mpi

RANKS = 4
COMMON = (
    "topology.simulated_nodes=3",
    "data.kind=digits",
    "evaluate.every_epochs=0",
    "record.progress=none",
)
REGULAR = ("train.epochs=16",)
TINY = ("train.epochs=1", "data.limit_train=768", "model.channels=[4,8]", "model.hidden=48")
OPTIMIZERS = {"SGD": (), "AdamW": ("optimizer.kind=adamw", "lr.base=0.002")}
PRECISIONS = ("float32", "bfloat16")
DEVICES = {
    "cpu": ("train.device=cpu", "exchange.dense_backend=auto"),  # Horovod may be missing
    "cuda": ("train.device=cuda",),
}
STOP_AT_STEP = 3
LOSS_TOLERANCE = 0.05
"""The largest allowed difference between two final losses, which fall from 2.3 to about 0.1.

Rounding changes what top-k selects and when the batch grows, so the losses are not equal.
"""


def check_full_example(bench: GpuBenchmark) -> None:
    """Compare the job's loss on four GPUs with that on CPUs, also when stopped and resumed."""
    if bench.n_gpus < RANKS and not bench.tiny:
        reason = (
            f"it needs {RANKS} GPUs, and this machine has {bench.n_gpus}; "
            "top-k's sums inside a node and its slice leaders are not checked"
        )
        bench.record_result("left out: full.toml", reason)
        return
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        for name, losses in bench.run_json_job(RANKS, "benchmarks.gpu.full_example", folder):
            record_comparison(bench, f"{RANKS} ranks, full.toml, {name}", losses, LOSS_TOLERANCE)


class _EarlyStop(StopRequestWatcher):
    """Requests a stop at a fixed step."""

    _polls = 0

    def poll_stop_reason(self, save_s: float, late: int = 0) -> int:
        self._polls += 1
        return STOP_FILE if self._polls >= STOP_AT_STEP else NONE


def job_settings(optimizer: str, device: str, precision: str, *, tiny: bool) -> list[str]:
    """Return the overrides of `configs/full.toml` for one run."""
    size = TINY if tiny else REGULAR
    return [
        *COMMON,
        *size,
        *OPTIMIZERS[optimizer],
        *DEVICES[device],
        f"train.precision={precision}",
    ]


def train(world: ProcessGroupInfo, settings: Sequence[str], out: Path) -> TrainingResult:
    """Start or resume the job in a run folder. Collective."""
    config = load_config(ROOT / "configs/full.toml", settings)
    return run_training(world, config, TrainCommandOptions(out=out, resume="auto"))


def stop_and_resume(world: ProcessGroupInfo, settings: Sequence[str], out: Path) -> TrainingResult:
    """Stop the job after a few steps, and resume it. Collective."""
    early_stop = patch.object(run_manager, "StopRequestWatcher", _EarlyStop)
    with early_stop if world.comm.rank == 0 else contextlib.nullcontext():
        stopped = train(world, settings, out)
    if stopped.complete:
        raise RuntimeError(f"the run in {out} ended before it could be stopped")
    world.comm.barrier()
    return train(world, settings, out)


def train_cases(
    world: ProcessGroupInfo, folder: Path, *, tiny: bool
) -> Iterator[tuple[str, list[float]]]:
    """Yield each case's name and its losses: on the CPU, on the device, and resumed. Collective."""
    device = "cpu" if tiny else "cuda"
    for optimizer in OPTIMIZERS:
        on_cpu = job_settings(optimizer, "cpu", "float32", tiny=tiny)
        reference = train(world, on_cpu, folder / f"{optimizer}-cpu")
        for precision in PRECISIONS:
            settings = job_settings(optimizer, device, precision, tiny=tiny)
            name = f"{optimizer}-{precision}"
            whole = reference if settings == on_cpu else train(world, settings, folder / name)
            resumed = stop_and_resume(world, settings, folder / f"{name}-resumed")
            losses = [run.results["loss"] for run in (reference, whole, resumed)]
            yield f"{optimizer}, {precision}", losses


def main() -> None:
    """Train every case as one of four ranks, and print the losses."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--tiny", action="store_true", help="a dry run on the CPU")
    args = parser.parse_args()
    world = ProcessGroupInfo(mpi.start())
    stdout = sys.stdout
    with contextlib.redirect_stdout(sys.stderr):
        for case in train_cases(world, args.folder, tiny=args.tiny):
            if world.comm.rank == 0:
                print(json.dumps(case), file=stdout, flush=True)


if __name__ == "__main__":
    main()
