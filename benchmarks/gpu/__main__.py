"""Check hpctrain's results on this machine's GPUs, and time it. One GPU is enough.

    python -m benchmarks.gpu                       # the checks, then the timings
    python -m benchmarks.gpu checks                # at most five minutes, as are the timings
    python -m benchmarks.gpu full-sgd 'script-*'   # single parts; --list names all
    python -m benchmarks.gpu 'exchange-*' --profile
    python -m benchmarks.gpu --tiny                # all parts, small and on the CPU: a dry run

| check | what it trains | good if |
|---|---|---|
| full-* | configs/full.toml on 3 simulated nodes | the CPU's loss, equal bits, fused kernels |
| script-* | top-k and 4 bits on simulated nodes, in a DDP script | the same |
| sharded-llama | the sharded example on 3 x 2 ranks; needs `transformers` | the same |
| config-* | every other method, on 2 ranks | the CPU's loss |
| loop-* | custom loops with `attach` and DDP, stopped and resumed | the CPU's loss |
| pinned | nothing: it copies a checkpoint to the host | it pins only its own size |
| case-* | CUDA graphs, LSTMs, workers, float16 and failures | an exact resume, the right error |

| timing | what it times | good if |
|---|---|---|
| exchange-* | top-k and 4 bits on one rank, without a network | less than the PowerSGD hook adds |
| step-* | a script's step: plain, under DDP, with the hook, with `track` | `track` adds nothing |
| example-* | a shipped example beside a plain loop and the Trainer | at most their time |
| limits | a copy and a matrix product | near the data sheet |
| methods | each method beside DDP's hooks; needs 2 GPUs | "ok"; faster on a slow network |
| together | the GPUs' all-reduce and a sharded model; needs 2 GPUs | equal speeds |
| compiled-* | a configured step beside plain compiled torch | 1.03 of its time, 1.05 of memory |

Every result is printed and appended to FOLDER/gpu.jsonl as soon as it is known, and the ranks' own
output to FOLDER/ranks-N.log. A part that fails or hangs is reported, and the others still run. The
last line is a row for docs/reference/support-matrix.md.

Nothing is downloaded. Any Python will do that has hpctrain's dependencies and an `mpirun`.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Mapping, Sequence
from fnmatch import fnmatch
from pathlib import Path

import torch

from benchmarks.gpu import exchange_cost, script_step
from benchmarks.gpu.bench import Options, Part
from benchmarks.gpu.parts import CHECKS, TIMINGS
from benchmarks.gpu.runner import Report, run_parts
from benchmarks.machine import describe_machine
from hpctrain.doctor.tested_platforms import INVITATION, format_markdown_table_row

GROUPS = {"checks": CHECKS, "timings": TIMINGS}
CORES_PER_JOB = 4


def select_parts(group: str, patterns: Sequence[str]) -> dict[str, Part]:
    """Return the parts of a group that the command line names."""
    if group in patterns:
        return GROUPS[group]
    return {
        name: part
        for name, part in GROUPS[group].items()
        if any(fnmatch(name, pattern) for pattern in patterns)
    }


def print_costs_beside_plain_step(results: Mapping[str, Mapping[str, float]]) -> None:
    """Print a table of the milliseconds that each method adds to a GPT's step."""
    rows = []
    for model in script_step.COMPARED_MODELS:
        ddp = results.get(f"step-{model}-ddp")
        hooked = results.get(f"step-{model}-powersgd")
        if ddp:
            rows.append(f"| {model} | the plain step under DDP | {ddp['ms']:.1f} |")
        if ddp and hooked:
            rows.append(f"| {model} | the PowerSGD hook adds | {hooked['ms'] - ddp['ms']:.1f} |")
        for name, case in exchange_cost.CASES.items():
            if case.model == model and name in results:
                rows.append(f"| {model} | {case.describe()} adds | {results[name]['ms']:.1f} |")
    if rows:
        print("", "| GPT | What | ms |", "|---|---|---|", *rows, sep="\n")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    add = parser.add_argument
    add("parts", nargs="*", default=list(GROUPS), help="checks, timings, or names with wildcards")
    add("--list", action="store_true", help="print the names of all parts")
    add("--out", type=Path, default=Path("runs/gpu"), help="the folder of the results")
    add("--seconds", type=float, default=300.0, help="the limit of the checks, and of the timings")
    add("--jobs", type=int, help=f"checks at a time; by default one for {CORES_PER_JOB} cores")
    add("--profile", action="store_true", help="print an exchange's slowest kernels and functions")
    add("--reference", action="store_true", help='top-k and 4 bits with gpu_kernel = "torch"')
    add("--tiny", action="store_true", help="a dry run on the CPU")
    args = parser.parse_args()
    for pattern in args.parts:
        if not any(select_parts(group, [pattern]) for group in GROUPS):
            parser.error(f"no part is called {pattern}; --list names all")
    if not (args.list or args.tiny or torch.cuda.is_available()):
        parser.error(f"torch {torch.__version__} finds no GPU; --tiny makes a dry run on the CPU")
    return args


def main() -> None:
    args = parse_arguments()
    if args.list:
        print(*CHECKS, *TIMINGS, sep="\n")
        return
    options = Options(args.tiny, args.profile, args.reference)
    report = Report(args.out)
    gpu = "none, a dry run" if args.tiny else torch.cuda.get_device_name()
    machine = describe_machine()
    report.add("machine", machine | {"gpu": gpu}, gpu)

    jobs = args.jobs or max(1, len(os.sched_getaffinity(0)) // CORES_PER_JOB)
    checks = select_parts("checks", args.parts)
    run_parts(checks, options, report, args.seconds, jobs)
    report.failures += report.left_out  # unlike a timing, every check must have run
    run_parts(select_parts("timings", args.parts), options, report, args.seconds, jobs=1)
    print_costs_beside_plain_step(report.results)

    if report.failures:
        sys.exit(f"failed, wrong or not checked: {', '.join(report.failures)}")
    if checks == CHECKS and not args.tiny:
        gpus = f"{options.n_gpus} {gpu}"
        ranks = str(max(part.ranks for part in checks.values()))
        row = format_markdown_table_row(machine["cpu"], gpus, "mpirun, Open MPI", ranks)
        print(f"\n{INVITATION}\n{row}")


if __name__ == "__main__":
    main()
