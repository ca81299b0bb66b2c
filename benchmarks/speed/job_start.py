"""The CPU time of a job until its first step, with and without compiled kernels.

    python -m benchmarks.speed.job_start [--earlier FOLDER] [--rounds 3]

Four ranks train `configs/full.toml` on three simulated nodes, and each reports its CPU time at the
end of step 1. A first job has an empty home folder, a second one a new TMPDIR, and a warm one finds
both as they were. Then two unbound ranks time their steps with and without OMP_PLACES=cores.
`--earlier` names the checkout of another release, which takes turns with this one.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from benchmarks.speed.harness import describe_setup, make_parser, write_results

ROOT = Path(__file__).parents[2]
RECORD = ROOT / "benchmarks/results/job_start.json"
# hpctrain comes first, as on the command line: it removes the binding variables before torch loads.
RANK = """
import os, statistics, sys, time
import hpctrain
from hpctrain.trainer.train_step import BlockingStepRunner

run_step, ends_s = BlockingStepRunner.run_step, []

def timed_step(*args, **kwargs):
    result = run_step(*args, **kwargs)
    ends_s.append(time.perf_counter())
    if len(ends_s) == 1:
        os.write(1, f"\\nCPU {time.process_time()}\\n".encode())
    if len(ends_s) == int(os.environ["STEPS"]):
        step_s = statistics.median(b - a for a, b in zip(ends_s, ends_s[1:]))
        os.write(1, f"\\nSTEP {step_s}\\n".encode())
        hpctrain.transport.mpi.start().barrier()
        os._exit(0)
    return result

BlockingStepRunner.run_step = timed_step
from hpctrain.__main__ import main
main()
"""


def run_job(
    checkout: Path, ranks: int, nodes: int, steps: int, variables: dict[str, str]
) -> dict[str, list[float]]:
    """Train `full.toml` for some steps, and return what the ranks have printed, by its label."""
    environment = {name: text for name, text in os.environ.items() if name != "XDG_CACHE_HOME"}
    environment |= {"PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1", "STEPS": str(steps)}
    with tempfile.TemporaryDirectory() as work:
        command = [str(ROOT / "tools/launch"), str(ranks), "--", sys.executable, "-c", RANK]
        command += ["train", str(checkout / "configs/full.toml"), "--out", "run"]
        command += ["--set", f"topology.simulated_nodes={nodes}"]
        # The ranks leave after the last timed step, which mpirun reports as a failure.
        done = subprocess.run(
            command, cwd=work, env=environment | variables, capture_output=True, text=True
        )
    printed = defaultdict(list)
    for label, _, value in (line.partition(" ") for line in done.stdout.splitlines()):
        if label in ("CPU", "STEP"):
            printed[label].append(float(value))
    if len(printed["CPU"]) != ranks:
        raise RuntimeError(f"the job has failed:\n{done.stdout}{done.stderr}")
    return printed


def measure_round(checkout: Path) -> dict[str, float]:
    """Return the CPU seconds of three starts, and the seconds of a step with each binding."""
    results = {}
    with tempfile.TemporaryDirectory() as folder:
        for name in ("home", "first", "second"):
            Path(folder, name).mkdir(mode=0o700)
        for job, tmp in (("first", "first"), ("second", "second"), ("warm", "second")):
            variables = {"HOME": f"{folder}/home", "TMPDIR": f"{folder}/{tmp}"}
            results[f"{job}_cpu_s"] = sum(run_job(checkout, 4, 3, 2, variables)["CPU"])
        for name, binding in (("free", {}), ("places", {"OMP_PLACES": "cores"})):
            printed = run_job(checkout, 2, 2, 60, variables | binding)
            results[f"{name}_step_s"] = max(printed["STEP"])
    return results


def main() -> None:
    """Run the benchmark, and print and store its results."""
    parser = make_parser(__doc__)
    parser.add_argument("--earlier", type=Path, help="the checkout of an earlier release")
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    checkouts = {"this": ROOT} | ({"earlier": args.earlier.absolute()} if args.earlier else {})
    rounds = defaultdict(list)
    for _ in range(args.rounds):
        for name, checkout in checkouts.items():
            rounds[name].append(measure_round(checkout))
            print(name, rounds[name][-1], flush=True)
    for name, results in rounds.items():
        print(name, {key: statistics.median(row[key] for row in results) for key in results[0]})
    write_results(args.out or RECORD, describe_setup() | {"rounds": rounds})


if __name__ == "__main__":
    main()
