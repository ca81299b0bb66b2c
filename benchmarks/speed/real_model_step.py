"""Time a step of ResNet-50 and distilgpt2, beside a plain loop that does not communicate.

    python -m benchmarks.speed.real_model_step --out benchmarks/results/real_model_step.json

It needs root, an idle machine, Open MPI, Horovod and Transformers, and it downloads both models.
Each case names a model, a virtual cluster, and the ways to train that it compares:

    plain       a plain PyTorch loop without communication
    full        `hpctrain train` with the methods of configs/full.toml, at a fixed batch size
    many        the same with the settings that top-k chooses for AdamW on many nodes
    int4        `hpctrain train` with 4-bit gradients
    dense       `hpctrain train` with the dense all-reduce through Horovod
    script      a DDP script with bucket views and top-k at 1%
    horovod     Horovod's own DistributedOptimizer; horovod16 sends float16
    powersgd    DDP with PyTorch's PowerSGD hook

`full` and its relatives take changes of their keys, as in `dense/exchange.dense_backend=mpi`.
They run as users start them. All other ways tell glibc to reuse freed memory, as the trainer does.

The ways alternate. A job's figure is its median step after the warm-up, and a way's figure is the
median of its jobs. The CPU times are those of one rank in one step, and Horovod's thread is among
the library threads. With more ranks than cores, the step times compare the total work of the CPUs,
and hide what would overlap.

Each case is stored with its commit. An existing result file keeps the cases that are not run again.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import statistics
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from benchmarks.speed.harness import (
    describe_setup,
    make_parser,
    python_module,
    train_command,
    write_results,
)
from tests.cluster.cluster import ROOT, Cluster

Figures = dict[str, float]


@dataclass(frozen=True)
class Model:
    repository: str
    architecture: str
    batch_per_rank: int
    optimizer: dict[str, Any]
    warmup_steps: int = 2
    steps_per_reading: int = 1
    """The number of steps whose mean is one reading of the clocks."""

    def count_steps(self, readings: int) -> int:
        """Return the steps of a job; the start of the last one ends the timing."""
        return self.warmup_steps + readings * self.steps_per_reading + 1


@dataclass(frozen=True)
class Layout:
    nodes: int
    per_node: int
    rate: str = "none"

    @property
    def ranks(self) -> int:
        return self.nodes * self.per_node


@dataclass(frozen=True)
class Job:
    model: str
    layout: Layout
    way: str


@dataclass(frozen=True)
class Case:
    model: str
    layout: Layout
    ways: tuple[str, ...] = ("plain", "full")

    @property
    def jobs(self) -> list[Job]:
        return [Job(self.model, self.layout, way) for way in self.ways]


STEPS_ENV = "REAL_MODEL_STEPS"
LR = 1e-4
CLIP_NORM = 2.0
SGD = {"kind": "sgd", "momentum": 0.9, "nesterov": True, "weight_decay": 5e-4}
ADAMW = {"kind": "adamw", "weight_decay": 0.01}
MODELS = {
    "resnet50": Model("microsoft/resnet-50", "ResNetForImageClassification", 2, SGD),
    "distilgpt2": Model("distilbert/distilgpt2", "GPT2LMHeadModel", 1, ADAMW),
    # `short_step.py` times these, which have no pretrained weights.
    "cnn": Model("", "", 40, SGD, warmup_steps=20, steps_per_reading=100),
    "gpt": Model("", "", 2, ADAMW, warmup_steps=20, steps_per_reading=100),
}
WITH_PEERS = ("plain", "full", "powersgd", "horovod", "horovod16")
CASES = {
    "distilgpt2": Case("distilgpt2", Layout(2, 1, "1gbit"), WITH_PEERS),
    "resnet50": Case("resnet50", Layout(2, 1, "1gbit"), WITH_PEERS),
    "distilgpt2-fast": Case("distilgpt2", Layout(2, 1), (*WITH_PEERS, "dense")),
    "resnet50-fast": Case("resnet50", Layout(2, 1), (*WITH_PEERS, "dense")),
    "resnet50-4x2": Case("resnet50", Layout(4, 2)),
    "resnet50-1x2": Case("resnet50", Layout(1, 2)),
    "distilgpt2-many": Case("distilgpt2", Layout(2, 1, "1gbit"), ("plain", "full", "many", "int4")),
    "distilgpt2-script": Case("distilgpt2", Layout(2, 1, "1gbit"), ("plain", "script")),
}
LOOP_WAYS = ("plain", "script", "horovod", "horovod16", "powersgd")
_GROUPS_AND_DIVERSITY = ["topology.groups=auto", "batch.measure=on"]
TRAINER_WAYS = {
    "dense": ['exchange={kind="dense", dense_backend="horovod"}'],
    "full": [
        'exchange={kind="topk", density=0.01, dense_backend="horovod"}',
        *_GROUPS_AND_DIVERSITY,
    ],
    # Top-k's defaults for AdamW, but without a dense start, and with the algorithm of many nodes.
    "many": [
        'exchange={kind="topk", density=0.02, low_rank=8, index="elias_fano", values="log4"}',
        "exchange.algorithm=owner",
        *_GROUPS_AND_DIVERSITY,
    ],
    "int4": ['exchange={wire_dtype="int4"}', *_GROUPS_AND_DIVERSITY],
}
JOB_MODULE = "benchmarks.speed.real_model_job"
VARIABLES = [
    "OMP_NUM_THREADS=1",
    "HF_HUB_OFFLINE=1",
    "PYTHONDONTWRITEBYTECODE=",  # cached bytecode shortens the start of a job
    "GLOO_SOCKET_IFNAME=eth0",
    f"PYTHONPATH={ROOT}:{os.environ.get('PYTHONPATH', '')}",  # this checkout's hpctrain comes first
]
REUSE_MEMORY = ["MALLOC_MMAP_MAX_=0", f"MALLOC_TRIM_THRESHOLD_={16 << 30}"]


def config_text(job: Job, timed_steps: int) -> str:
    """Return the configuration file of a job of `hpctrain train`, without its methods."""
    model = MODELS[job.model]
    optimizer = ", ".join(f"{key}={json.dumps(value)}" for key, value in model.optimizer.items())
    return f"""
data = {{kind="{JOB_MODULE}:samples", args={{name="{job.model}"}}, task="own"}}
model = {{kind="{JOB_MODULE}:TimedModel", args={{name="{job.model}"}}}}
optimizer = {{{optimizer}, clip_norm={CLIP_NORM}}}
lr = {{base={LR}}}
batch = {{batch_global={model.batch_per_rank * job.layout.ranks}}}
train = {{steps={model.count_steps(timed_steps)}, threads=1}}
evaluate = {{every_epochs=0.0, batch=1}}
checkpoint = {{at_end=false}}
"""


def rank_command(job: Job, address: str, args: argparse.Namespace) -> list[str]:
    """Return the command of a job's ranks, whose working folder contains job.toml."""
    environment = ["env", *VARIABLES, f"{STEPS_ENV}={args.steps}", *args.env]
    kind, *changes = job.way.split("/")
    if kind in TRAINER_WAYS:
        settings = [*TRAINER_WAYS[kind], *args.set, *changes]
        return [*environment, *train_command("job.toml", "run", settings)]
    command = python_module(JOB_MODULE, job.model, kind, address)
    if kind == "script":
        command = python_module("hpctrain", "run", "--ddp", "--out", "run", "--", *command)
    return [*environment, *REUSE_MEMORY, *command]


def combine(parts: Sequence[Figures]) -> Figures:
    """Return the median times and the highest peak memory of several ranks or jobs."""
    medians = {key: round(statistics.median(part[key] for part in parts), 4) for key in parts[0]}
    return medians | {"peak_mib": max(part["peak_mib"] for part in parts)}


def run_job(job: Job, cluster: Cluster, home: str, args: argparse.Namespace) -> Figures:
    """Run one job, and print and return its figures."""
    began_s = time.perf_counter()
    command = rank_command(job, cluster.plan.address("node1"), args)
    layout = job.layout
    with tempfile.TemporaryDirectory(dir=home) as folder:
        Path(folder, "job.toml").write_text(config_text(job, args.steps))
        output = cluster.run(
            command, ranks=layout.ranks, per_node=layout.per_node, timeout_s=600, cwd=folder
        )
    if args.verbose:
        print(output)
    figures = combine([json.loads(text) for text in re.findall(r"RESULT (\{.*?\})", output)])
    title = f"{job.model} {layout.nodes}x{layout.per_node} {job.way}"
    print(f"{title} ({time.perf_counter() - began_s:.0f} s): {json.dumps(figures)}", flush=True)
    return figures


def jobs_by_layout(cases: dict[str, Case]) -> dict[Layout, list[Job]]:
    """Return one repetition's jobs for each cluster. Cases share the jobs they have in common."""
    layouts: dict[Layout, list[Job]] = {}
    for case in cases.values():
        jobs = layouts.setdefault(case.layout, [])
        jobs.extend(job for job in case.jobs if job not in jobs)
    return layouts


def summarize(case: Case, measured: dict[Job, list[Figures]]) -> dict[str, Any]:
    """Return the figures of each way that has run, and its step over that of the plain loop."""
    ways: dict[str, Any] = {}
    for job in case.jobs:
        if job in measured:
            ways[job.way] = {**combine(measured[job]), "jobs": measured[job]}
    if "plain" in ways:
        for figures in ways.values():
            figures["over_plain"] = round(figures["step_s"] / ways["plain"]["step_s"], 3)
    return ways


def download_model(model: Model) -> None:
    """Put a model into the cache from which the nodes read it."""
    from huggingface_hub import hf_hub_download

    for name in ("config.json", "model.safetensors"):
        hf_hub_download(model.repository, name)


def parse_arguments(
    argv: Sequence[str] | None = None,
    doc: str | None = __doc__,
    cases: dict[str, Case] = CASES,
    readings: int = 9,
) -> argparse.Namespace:
    parser = make_parser(doc)
    parser.add_argument("--cases", nargs="+", choices=cases, default=list(cases))
    parser.add_argument("--ways", nargs="+", default=[], help="replaces the ways of each case")
    parser.add_argument("--repetitions", type=int, default=3)
    parser.add_argument("--steps", type=int, default=readings, help="the readings of a job")
    parser.add_argument("--set", action="append", default=[], help="KEY=VALUE for hpctrain train")
    parser.add_argument("--env", action="append", default=[], help="NAME=VALUE for all ranks")
    parser.add_argument("--verbose", action="store_true", help="print the output of the jobs")
    args = parser.parse_args(argv)
    for way in args.ways:
        if way not in LOOP_WAYS and way.split("/")[0] not in TRAINER_WAYS:
            parser.error(f"{way} is none of the ways {', '.join([*LOOP_WAYS, *TRAINER_WAYS])}")
    return args


def run_cases(all_cases: dict[str, Case], args: argparse.Namespace) -> None:
    """Run the chosen cases, and print and store their figures."""
    cases = {name: all_cases[name] for name in args.cases}
    if args.ways:
        cases = {name: replace(case, ways=tuple(args.ways)) for name, case in cases.items()}
    for name in {case.model for case in cases.values()}:
        if MODELS[name].repository:
            download_model(MODELS[name])

    setup = describe_setup() | {"steps": args.steps, "set": args.set, "env": args.env}
    results = {}
    if args.out and args.out.exists():
        results = json.loads(args.out.read_text())
    measured: dict[Job, list[Figures]] = {}
    for layout, jobs in jobs_by_layout(cases).items():
        with (
            tempfile.TemporaryDirectory(dir="/tmp") as home,
            Cluster.up(layout.nodes, layout.rate, shared=[Path(home)], measure=False) as cluster,
        ):
            for job in jobs * args.repetitions:
                measured.setdefault(job, []).append(run_job(job, cluster, home, args))
                for name, case in cases.items():
                    if all(part in measured for part in case.jobs):
                        results[name] = setup | {"ways": summarize(case, measured)}
                write_results(args.out, results)

    for name, result in results.items():
        for way, figures in result["ways"].items():
            line = f"{name} {way}: {figures['step_s']:.4f} s, {figures['peak_mib']} MiB"
            if "over_plain" in figures:
                line += f", {figures['over_plain']:.2f} times the plain loop"
            print(line)


if __name__ == "__main__":
    run_cases(CASES, parse_arguments())
