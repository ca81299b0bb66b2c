"""Compare how hpctrain, Lightning and torchrun get over eight kinds of fault under SLURM.

    python -m benchmarks.faults.ddp_faults comparison [--system ...]
    python -m benchmarks.faults.ddp_faults tables      print the results as a table

Needs root (tests/cluster), and `pip install lightning` for that baseline. The trials are those of
`random_faults`, with longer trainings and the fault after 35 % of the steps. The baselines' job
script is in harness/script_trial.py. The final weights are compared with those of an undisturbed
job of the same system. If a job ends unfinished or stalls for six minutes, the benchmark submits it
again and counts that as a manual resubmission.

Every trial is appended to `--record`. Trials that are in that file already are skipped, unless
`--fault` names them; the tables then list every repetition.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import replace
from importlib import metadata
from pathlib import Path

from benchmarks.faults.harness import runner
from benchmarks.faults.harness.fault_injection import KINDS, UNDISTURBED
from benchmarks.faults.harness.results_file import append_result, markdown_table, read_results
from benchmarks.faults.harness.runner import RANKS, Result, run_trial
from tests.cluster.cluster import ROOT, ClusterError

RESULTS_FILE = ROOT / "benchmarks/results/ddp_faults.jsonl"
SYSTEMS = {"hpctrain": "hpctrain", "lightning": "Lightning", "torchrun": "torchrun"}
TOLERANCE = 1e-5
"""Allowed weight difference, because plain DDP sums in another order after each launch."""
FAULTS = {
    "node lost": replace(KINDS["node lost"], duration_s=30),
    "time limit": replace(KINDS["time limit"], duration_s=180, minutes=3),
    "preempted": replace(KINDS["preempted"], duration_s=45),
    "disk full": replace(KINDS["disk full"], duration_s=120),
    "rank 1 killed": replace(KINDS["rank 1 killed"], duration_s=30),
    "node unreachable": replace(KINDS["node unreachable"], duration_s=30),
    "controller down": replace(KINDS["controller down"], duration_s=45),
    "submitted twice": replace(KINDS["submitted twice"], duration_s=180),
}


def largest_difference(weights: Sequence[float], expected: Sequence[float]) -> float:
    """Return the largest absolute difference between two models' weights; NaN if either has one."""
    differences = [abs(weight - other) for weight, other in zip(weights, expected, strict=True)]
    return max(differences, key=lambda d: (d != d, d))


def completed_unattended(result: Result) -> bool:
    """Return True if the training completed without a manual resubmission."""
    return bool(result.get("complete")) and not result["resubmissions"]


def recovered_same_weights(result: Result) -> bool:
    """Return True if the training completed unattended with the undisturbed job's weights."""
    return completed_unattended(result) and result["difference"] <= TOLERANCE


def measure_recovery(system: str, name: str, expected: list[float]) -> Result:
    """Run one trial and return its result; it has an `error` if the fault was not injected."""
    result: Result = {"system": system, "ranks": RANKS, "fault": name}
    began = time.monotonic()
    folder = runner.new_folder(f"{system} {name}")
    try:
        with runner.new_trial(folder, FAULTS[name], system, max_resubmissions=3) as trial:
            result |= run_trial(trial, FAULTS[name])
        if result["complete"]:
            result["difference"] = largest_difference(trial.weights(), expected)
    except ClusterError as error:
        result["error"] = runner.report_error(error)
    runner.close_folder(folder, keep=not recovered_same_weights(result))
    return result | {"seconds": round(time.monotonic() - began)}


def system_version(system: str) -> str:
    """Return a baseline's version, or hpctrain's commit."""
    if system == "hpctrain":
        return runner.describe_checkout()["commit"]
    return metadata.version("torch" if system == "torchrun" else system)


def _outcome_text(result: Result) -> str:
    if "error" in result:
        return "fault not injected"
    if not result["complete"]:
        return "**not completed**"
    difference = f"{result['difference']:.0e}".replace("e-0", "e-") if result["difference"] else "0"
    manual = "**needed a resubmission**; " if result["resubmissions"] else ""
    return f"{manual}{result['starts']} / {result['steps_repeated']} / {difference}"


def format_table(results: list[Result]) -> str:
    """Return the comparison table of the documentation, in Markdown."""
    compared = [r for r in results if r["ranks"] == RANKS and r["fault"] in FAULTS]
    columns = [[r for r in compared if r["system"] == system] for system in SYSTEMS]
    rows = []
    for name in FAULTS:
        cells = ([_outcome_text(r) for r in column if r["fault"] == name] for column in columns)
        rows.append([name, *("; then ".join(cell) for cell in cells)])
    injected = [[r for r in column if "error" not in r] for column in columns]
    criteria = {"completed unattended": completed_unattended}
    for title, good in (criteria | {"with the same weights": recovered_same_weights}).items():
        counts = (f"**{sum(map(good, column))} of {len(column)}**" for column in injected)
        rows.append([f"**{title}**", *counts])
    return markdown_table(["fault", *SYSTEMS.values()], rows)


def main() -> None:
    """Run the trials that the results file lacks, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("what", choices=["comparison", "tables"])
    parser.add_argument("--system", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--fault", nargs="+", choices=FAULTS, metavar="NAME", help="only these")
    parser.add_argument("--parallel", type=int, default=4, help="trials at a time")
    parser.add_argument("--record", type=Path, default=RESULTS_FILE)
    args = parser.parse_args()
    if args.what != "tables":
        runner.prepare_process("benchmarks.faults.ddp_faults")
        _run_trials(args)
    print(format_table(read_results(args.record)))


def _run_trials(args: argparse.Namespace) -> None:
    earlier = [r for r in read_results(args.record) if r["ranks"] == RANKS]
    done = {(r["system"], r["fault"]) for r in earlier if "error" not in r}
    pending = [(system, name) for name in args.fault or FAULTS for system in args.system]
    pending = [trial for trial in pending if args.fault or trial not in done]
    systems = sorted({system for system, _ in pending})
    versions = {system: system_version(system) for system in systems}
    with ThreadPoolExecutor(args.parallel) as pool:
        references = pool.map(lambda system: runner.train_undisturbed(UNDISTURBED, system), systems)
        expected = dict(zip(systems, references, strict=True))
        trials = [pool.submit(measure_recovery, s, name, expected[s]) for s, name in pending]
        for trial in as_completed(trials):
            result = trial.result()
            result["undisturbed_norm"] = sum(w * w for w in expected[result["system"]]) ** 0.5
            result["version"] = versions[result["system"]]
            append_result(args.record, result)


if __name__ == "__main__":
    main()
