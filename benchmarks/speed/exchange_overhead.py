"""Measures what each gradient exchange adds to a training step, and where that time goes.

Four virtual nodes with one rank each train a GPT of 3.2 million parameters with AdamW, on 4 windows
per rank. All systems live in one job and take turns in a shuffled order. A turn is timed between
two barriers and covers whole periods of the sparse rounds; the first round only warms up. Ratios
are taken within each round, and reported as their geometric mean with a 95 % Student interval.

The profile is in milliseconds per step and rank, minus the same figure without an exchange:

    user, system   processor time of all threads; system time is mostly the operating system's TCP
    main, threads  the same time, divided between the main thread and the communication threads
    idle           the rank's share of the time in which the cores ran no rank
    switches       voluntary context switches, as a count

User, system and idle add up to the step's extra time multiplied by cores / ranks. `--profile` adds
untimed turns in which `perf` samples the user time (see `user_time_profile.py`).

    python -m benchmarks.speed.exchange_overhead [--rate 270mbit] [--systems NAME ...] [--profile]

It needs root (tests/cluster). A run of all systems is stored in benchmarks/results/, and any run in
the file that `--out` names.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import random
import resource
import shutil
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks.machine import describe_machine
from benchmarks.speed.harness import make_parser, python_module, write_results
from benchmarks.speed.user_time_profile import CATEGORIES, SAMPLE_S, classify, sample_user_time

if TYPE_CHECKING:
    from hpctrain.sync import Qsparse

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "benchmarks" / "results"
NODES, WINDOWS, CONTEXT, VOCABULARY = 4, 4, 64, 65
SYSTEMS = ("none", "int4", "topk", "bfloat16", "dense", "sparse", "ddp32", "ddp16")
PROFILE_COLUMNS = ("user", "system", "main", "threads", "idle", "switches")
PROFILE_ROUNDS = 2
_STUDENT_975 = (12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26, 2.23, 2.20, 2.18, 2.16, 2.14)
"""Quantiles of Student's distribution by degrees of freedom; the last also serves for more."""

Step = Callable[[], None]


@cache
def sparse_rounds_rule() -> Qsparse:
    """Return the [[sync]] rule of configs/gpt-sparse.toml."""
    from hpctrain.config.loader import load_config
    from hpctrain.sync import Qsparse

    (rule,) = load_config(ROOT / "configs" / "gpt-sparse.toml").run.sync
    assert isinstance(rule, Qsparse)
    return rule


def make_step(system: str, args: argparse.Namespace) -> Step:
    """Build a model with the system's exchange, and return its training step. Collective."""
    import torch
    import torch.distributed as dist
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

    import hpctrain
    from hpctrain.data.spec import Spec
    from hpctrain.exchange import Dense, Topk
    from hpctrain.models import Gpt

    rank = int(os.environ["OMPI_COMM_WORLD_RANK"])
    torch.manual_seed(0)
    spec = Spec("language", (CONTEXT,), "int64", VOCABULARY)
    model = Gpt(n_layer=4, n_head=4, d_model=args.width).build(spec)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=args.fused)
    if system.startswith("ddp"):
        if not dist.is_initialized():
            dist.init_process_group("gloo", f"tcp://{args.head}:29533", rank=rank, world_size=NODES)
        # With DDP's default of 25 MB, most of this model would be sent after the backward pass.
        model = wrapped = torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=1)
        if system == "ddp16":
            wrapped.register_comm_hook(None, fp16_compress_hook)
    elif system == "sparse":
        hpctrain.reconcile(model, optimizer, sparse_rounds_rule())
    elif system == "topk":
        hpctrain.attach(model, optimizer, Topk(gives="gradient", density=0.01))
    elif system != "none":
        keys: dict[str, Any] = {} if system == "dense" else {"wire_dtype": system}
        hpctrain.attach(
            model, optimizer, Dense(dense_backend="mpi", bucket_mib=args.bucket_mib, **keys)
        )
    generator = torch.Generator().manual_seed(rank)

    def step() -> None:
        tokens = torch.randint(VOCABULARY, (WINDOWS, CONTEXT + 1), generator=generator)
        optimizer.zero_grad()
        logits = model(tokens[:, :-1]).flatten(0, 1)
        torch.nn.functional.cross_entropy(logits, tokens[:, 1:].flatten()).backward()
        optimizer.step()

    return step


def read_usage() -> dict[str, float]:
    """Return this process's processor time in milliseconds, and its voluntary context switches."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    main_s = time.thread_time()
    return {
        "user": 1e3 * usage.ru_utime,
        "system": 1e3 * usage.ru_stime,
        "main": 1e3 * main_s,
        "threads": 1e3 * (time.process_time() - main_s),
        "switches": usage.ru_nvcsw,
    }


def sleeping_barrier(comm: Any) -> None:
    """Wait for all ranks without taking a core from those that still compute."""
    request = comm.Ibarrier()
    while not request.Test():
        time.sleep(0.001)


def time_turn(step: Step, steps: int, comm: Any) -> dict[str, float]:
    """Run one turn, and return its wall time and usage per step, as means over the ranks."""
    sleeping_barrier(comm)
    began, before = time.perf_counter(), read_usage()
    for _ in range(steps):
        step()
    used = {key: value - before[key] for key, value in read_usage().items()}
    sleeping_barrier(comm)
    ranks = comm.allgather(used | {"step": 1e3 * (time.perf_counter() - began)})
    return {key: round(statistics.mean(r[key] for r in ranks) / steps, 2) for key in ranks[0]}


def profile_turns(systems: dict[str, Step], steps: int, comm: Any) -> dict[str, dict[str, float]]:
    """Return each system's user milliseconds per step and rank, by function."""
    turns = []
    with sample_user_time() as samples:
        for name, step in [*systems.items()] * PROFILE_ROUNDS:
            sleeping_barrier(comm)
            began = time.monotonic()
            for _ in range(steps):
                step()
            turns.append((name, began, time.monotonic()))
        sleeping_barrier(comm)
    counts: dict[str, Counter[str]] = {name: Counter() for name in systems}
    for name, began, ended in turns:
        counts[name].update(place for moment, place in samples if began <= moment < ended)
    sleeping_barrier(comm)
    scale = 1e3 * SAMPLE_S / (PROFILE_ROUNDS * steps * comm.size)
    return {
        name: {place: scale * n for place, n in comm.allreduce(found).items()}
        for name, found in counts.items()
    }


def rank_main(args: argparse.Namespace) -> None:
    """Let the systems take turns on this rank; rank 0 prints the measurements."""
    import torch

    import hpctrain

    assert Path(hpctrain.__file__).is_relative_to(ROOT), "hpctrain is not that of this checkout"
    torch.set_num_threads(1)
    hpctrain.size()  # starts MPI with the settings of hpctrain
    from mpi4py import MPI

    comm = MPI.COMM_WORLD.Dup()
    systems = {name: make_step(name, args) for name in args.systems}
    steps = args.periods * sparse_rounds_rule().period(0.0)
    turns: dict[str, list[dict[str, float]]] = {name: [] for name in systems}
    for index in range(args.rounds + 1):
        for name in random.Random(index).sample(args.systems, len(systems)):
            turns[name].append(time_turn(systems[name], steps, comm))
    found = {
        "steps_per_turn": steps,
        "turns": {name: values[1:] for name, values in turns.items()},
        "places": profile_turns(systems, steps, comm) if args.profile else {},
    }
    if comm.rank == 0:
        Path(args.report).write_text(json.dumps(found))
    sleeping_barrier(comm)


def ratio_with_interval(turns: Sequence[Any], others: Sequence[Any]) -> dict[str, Any]:
    """Return the ratios of two systems' steps by round, their geometric mean and its interval."""
    ratios = [a["step"] / b["step"] for a, b in zip(turns, others, strict=True)]
    logs = [math.log(ratio) for ratio in ratios]
    quantile = _STUDENT_975[min(len(logs) - 1, len(_STUDENT_975)) - 1]
    mean, margin = statistics.mean(logs), quantile * statistics.stdev(logs) / math.sqrt(len(logs))
    return {
        "mean": round(math.exp(mean), 3),
        "interval": [round(math.exp(mean + sign * margin), 3) for sign in (-1, 1)],
        "rounds": [round(ratio, 3) for ratio in ratios],
    }


def summarize(found: dict[str, Any], cores: int) -> dict[str, dict[str, Any]]:
    """Return each system's mean step, its ratios and its profile."""
    turns, summary = found["turns"], {}
    for name, own in turns.items():
        means = {key: statistics.mean(turn[key] for turn in own) for key in own[0]}
        means["idle"] = means["step"] * min(cores / NODES, 1) - means["user"] - means["system"]
        row: dict[str, Any] = {key: round(value, 1) for key, value in means.items()}
        if name != "none":
            row["divided_by_none"] = ratio_with_interval(own, turns["none"])
        if name != "ddp16" and "ddp16" in turns:
            row["ddp16_divided_by"] = ratio_with_interval(turns["ddp16"], own)
        if found["places"]:
            split = dict.fromkeys(CATEGORIES, 0.0)
            for place, milliseconds in found["places"][name].items():
                split[classify(place)] += milliseconds
            row |= {category: round(value, 1) for category, value in split.items()}
        summary[name] = row
    return summary


def print_summary(summary: dict[str, dict[str, Any]]) -> None:
    """Print the ratios, and the profile relative to the step without an exchange."""
    titles = {"divided_by_none": "step / no exchange", "ddp16_divided_by": "DDP float16 / step"}
    for key, title in titles.items():
        rows = {name: row for name, row in summary.items() if key in row}
        if rows:
            print(f"\n{title}: geometric mean (95 % interval), and each round")
        for name, row in rows.items():
            low, high = row[key]["interval"]
            rounds = " ".join(f"{ratio:.2f}" for ratio in row[key]["rounds"])
            print(f"{name:9} {row[key]['mean']:.2f} ({low:.2f} to {high:.2f})   {rounds}")
    base = summary["none"]
    columns = [key for key in ("step", *PROFILE_COLUMNS, *CATEGORIES) if key in base]
    print("\nMilliseconds per step and rank; the rows after the first are differences from it.")
    print(" " * 9 + "".join(f"{key:>9}" for key in columns))
    for name, row in summary.items():
        cells = (f"{base[k]:9.1f}" if row is base else f"{row[k] - base[k]:+9.1f}" for k in columns)
        print(f"{name:9}" + "".join(cells))


def print_largest_places(places: dict[str, dict[str, float]], count: int = 8) -> None:
    """Print the functions in which each system spends the most extra user time."""
    for name, own in places.items():
        extra = {place: ms - places["none"].get(place, 0.0) for place, ms in own.items()}
        extra = {place: ms for place, ms in extra.items() if classify(place) != "model"}
        if name != "none":
            print(f"\n{name}: the largest extra user times, in milliseconds per step and rank")
            for place in sorted(extra, key=extra.__getitem__, reverse=True)[:count]:
                function, _, library = place.rpartition(" (")
                where = f"{function[:70]} ({Path(library).name}"
                print(f"{extra[place]:7.2f} {classify(place):8} {where}")


def main() -> None:
    """Start the job on a virtual cluster, and print and store its measurements."""
    parser = make_parser(__doc__)
    parser.add_argument("--rate", default="none", help="of each node's link, such as 270mbit")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS)
    parser.add_argument("--rounds", type=int, help="timed rounds: 6, or 4 with --rate")
    parser.add_argument("--periods", type=int, default=1, help="of the sparse rounds, per turn")
    parser.add_argument("--width", type=int, default=256, help="of the GPT")
    parser.add_argument("--bucket-mib", type=float, help="of hpctrain's dense exchanges")
    parser.add_argument("--fused", action="store_true", help="use torch's fused AdamW")
    parser.add_argument("--profile", action="store_true", help="split the user time with perf")
    parser.add_argument("--head", help=argparse.SUPPRESS)
    parser.add_argument("--report", help=argparse.SUPPRESS)
    args = parser.parse_args()
    args.systems = [name for name in SYSTEMS if name == "none" or name in args.systems]
    if args.rounds is None:
        args.rounds = 6 if args.rate == "none" else 4
    if args.rounds < 2:
        parser.error("an interval needs at least 2 rounds")
    if args.profile and not shutil.which("perf"):
        parser.error("--profile needs perf: apt-get install linux-perf")
    if args.head:
        rank_main(args)
        return
    from tests.cluster.cluster import Cluster

    machine = describe_machine()
    extra = {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "eth0"}
    with Cluster.up(NODES, args.rate, measure=False) as cluster:
        report = cluster.plan.path("exchange_overhead.json")
        options = ["--head", cluster.plan.address("node1"), "--report", report]
        program = python_module("benchmarks.speed.exchange_overhead", *sys.argv[1:], *options)
        cluster.run(program, ranks=NODES, per_node=1, timeout_s=300 + 60 * args.rounds, extra=extra)
        found = json.loads(report.read_text())
    summary = summarize(found, machine["cores"])
    print_summary(summary)
    print_largest_places(found.pop("places"))
    if args.out is None and len(summary) == len(SYSTEMS):
        suffix = "" if args.rate == "none" else f"_{args.rate}"
        args.out = RESULTS / f"exchange_overhead{suffix}.json"
    settings = {"machine": machine, "rate": args.rate, "width": args.width}
    settings |= {"bucket_mib": args.bucket_mib, "fused": args.fused}
    write_results(args.out, settings | {"systems": summary} | found)


if __name__ == "__main__":
    main()
