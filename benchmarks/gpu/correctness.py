"""Check that each method reaches the CPU's loss on two ranks, some also stopped and resumed."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from benchmarks.gpu.bench import GpuBenchmark, Tree
from benchmarks.gpu.comparison import find_missing_features, nccl_on_any_gpus, record_comparison
from hpctrain.config.loader import load_config_from_dict
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions

STEPS = 12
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


@dataclass(frozen=True)
class Case:
    """A change of `BASE`."""

    sections: Tree
    resumes: bool = False
    has_kernels: bool = False
    """True if its exchange should use fused kernels."""


def _rounds(**rule: object) -> Tree:
    return {"exchange": {"kind": "none"}, "sync": [rule]}


TOPK = {"kind": "topk", "density": 0.1, "dense_below": 20, "hierarchy": False}
SHARDED = {"kind": "adamw", "clip_norm": 0.5, "sharded": True}
CASES = {
    "config-topk": Case({"exchange": TOPK}, resumes=True, has_kernels=True),
    "config-int4": Case({"exchange": {"wire_dtype": "int4"}}, has_kernels=True),
    "config-int4-torch": Case({"exchange": {"wire_dtype": "int4", "gpu_kernel": "torch"}}),
    "config-dense": Case({}),
    "config-bfloat16": Case({"exchange": {"wire_dtype": "bfloat16"}}),
    "config-powersgd": Case({"exchange": {"kind": "powersgd", "start_step": 2}}),
    "config-quantize": Case({"exchange": {"kind": "quantise"}}),
    "config-delayed": Case({"exchange": {"kind": "delayed"}}),
    "config-auto": Case({"exchange": {"kind": "auto"}}),
    "config-sharded-adamw": Case({"optimiser": SHARDED}, resumes=True),
    "config-local-sgd": Case(_rounds(kind="average", every=4)),
    "config-sparseloco": Case(_rounds(kind="sparseloco")),
    "config-diloco": Case(_rounds(kind="diloco", every=4)),
    "config-leader": Case(_rounds(kind="leader", every=3), resumes=True),
}


def check_configured_run(case: Case, bench: GpuBenchmark) -> None:
    """Compare a configuration's loss on the GPU with that on the CPU. Collective."""
    options = bench.options
    tree = BASE | case.sections
    if case.has_kernels:
        tree["exchange"] = tree["exchange"] | options.kernel_keys

    def train(device: str, steps: int, out: Path) -> float:
        config = load_config_from_dict(tree | {"train": {"steps": steps, "device": device}})
        command = TrainCommandOptions(out=out, resume="auto")
        return run_training(ProcessGroupInfo(bench.comm), config, command).results["loss"]

    on_cpu = train("cpu", STEPS, bench.folder / "cpu")
    losses = [on_cpu, on_cpu]  # a dry run need not repeat the CPU's training
    problems: list[str] = []
    with nccl_on_any_gpus(bench):
        if not options.tiny:
            losses[1] = train("cuda", STEPS, bench.folder / "whole")
        if not options.tiny and case.has_kernels:
            problems += find_missing_features(bench.folder / "whole", options)
        if case.resumes:
            train(options.device, STEPS // 2, bench.folder / "resumed")
            losses.append(train(options.device, STEPS, bench.folder / "resumed"))
    record_comparison(bench, losses, problems)
