"""Check that GPU runs reach the same loss as CPU runs, also when stopped and resumed.

The runs have two ranks, which share the GPU if there is only one. `custom_loop.py` is the custom
training loop that is checked in the same way.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.gpu.bench import GpuBenchmark, Tree
from hpctrain.config.loader import load_config_from_dict
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport import mpi

BASE: Tree = {
    "name": "gpu",
    "data": {"kind": "digits"},
    "model": {"kind": "mlp", "widths": [24]},
    "optimiser": {"kind": "sgd", "momentum": 0.9},
    "lr": {"base": 0.1},
    "batch": {"batch_global": 64},
    "evaluate": {"every_epochs": 0},
    "record": {"progress": "none"},
}
"""The base configuration. Its loss falls by 0.3 within 12 steps, so a wrong all-reduce shows."""
NO_EXCHANGE: Tree = {"exchange": {"kind": "none"}}
SPARSE = {"density": 0.1, "dense_below": 20, "hierarchy": False}
CASES: dict[str, Tree] = {
    "dense": {},
    "dense, bfloat16 on the wire": {"exchange": {"kind": "dense", "wire_dtype": "bfloat16"}},
    "dense, 4 bits on the wire": {"exchange": {"kind": "dense", "wire_dtype": "int4"}},
    "dense, 4 bits with Triton": {"exchange": {"wire_dtype": "int4", "gpu_kernel": "triton"}},
    "topk": {"exchange": {"kind": "topk", **SPARSE}},
    "powersgd": {"exchange": {"kind": "powersgd", "start_step": 2}},
    "quantise": {"exchange": {"kind": "quantise"}},
    "delayed": {"exchange": {"kind": "delayed"}},
    "auto": {"exchange": {"kind": "auto"}},
    "adamw, clipped, sharded": {"optimiser": {"kind": "adamw", "clip_norm": 0.5, "sharded": True}},
    "local SGD": NO_EXCHANGE | {"sync": [{"kind": "average", "every": 4}]},
    "SparseLoCo": NO_EXCHANGE | {"sync": [{"kind": "sparseloco"}]},
    "DiLoCo": NO_EXCHANGE | {"sync": [{"kind": "diloco", "every": 4}]},
    "leader": NO_EXCHANGE | {"sync": [{"kind": "leader", "every": 3}]},
}
RESUMED = ("topk", "adamw, clipped, sharded", "leader")
LOSS_TOLERANCE = 0.01
"""The largest allowed difference from the CPU's loss after 12 steps."""


def check_configured_runs(bench: GpuBenchmark) -> None:
    """Compare the GPU's and the CPU's loss for each configuration in `CASES`."""
    with tempfile.TemporaryDirectory() as folder:
        for name, losses in bench.run_json_job(2, "benchmarks.gpu.correctness", folder):
            record_comparison(bench, f"2 ranks, {name}", losses)


def check_custom_loops(bench: GpuBenchmark) -> None:
    """Compare the CPU's loss of a custom loop with that on up to two GPUs, stopped and resumed."""
    ranks = min(2, bench.n_gpus)
    with tempfile.TemporaryDirectory() as folder:
        for name, losses in bench.run_json_job(ranks, "benchmarks.gpu.custom_loop", folder):
            record_comparison(bench, f"{ranks} ranks, {name}, stopped and resumed", losses)


def record_comparison(
    bench: GpuBenchmark, name: str, losses: Sequence[float], tolerance: float = LOSS_TOLERANCE
) -> None:
    """Record whether the losses on the CPU, on the device and after any resume agree."""
    cpu, device, *resumed = losses
    good = all(abs(device - loss) < tolerance for loss in (cpu, *resumed))
    text = f"{'ok' if good else 'WRONG'}: {device:.4f}, CPU {cpu:.4f}"
    for loss in resumed:
        text += ", resumed " + ("bitwise" if loss == device else f"to {abs(loss - device):.1e}")
    bench.record_result(name, losses, text)
    if not good:
        bench.failures.append(name)


def main() -> None:
    """Train every case on the CPU and the GPU as one of two ranks, and print the losses."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--tiny", action="store_true", help="a dry run on the CPU")
    args = parser.parse_args()
    device = "cpu" if args.tiny else "cuda"
    world = ProcessGroupInfo(mpi.start())
    for name, change in CASES.items():
        losses = []
        variants = [("cpu", 12), (device, 12), (device, 6, 12)]
        for number, (target, *lengths) in enumerate(variants[: 3 if name in RESUMED else 2]):
            if args.tiny and number == 1:  # it would repeat the run on the CPU
                losses.append(losses[0])
                continue
            for steps in lengths:
                length = {"steps": steps, "device": target, "share_gpus": True}
                tree = BASE | change | {"train": length}
                out = args.folder / f"{name} {number}"
                with contextlib.redirect_stdout(io.StringIO()):
                    outcome = run_training(
                        world,
                        load_config_from_dict(tree),
                        TrainCommandOptions(out=out, resume="auto"),
                    )
            losses.append(outcome.results["loss"])
        if world.comm.rank == 0:
            print(json.dumps([name, losses]), flush=True)


if __name__ == "__main__":
    main()
