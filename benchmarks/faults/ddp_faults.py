"""Measure if the README's DDP script completes unattended under SLURM after one fault.

    python -m benchmarks.faults.ddp_faults recovery [--ranks 2 4]      hpctrain, 12 faults
    python -m benchmarks.faults.ddp_faults comparison [--system ...]   3 systems, 8 faults, 4 ranks
    python -m benchmarks.faults.ddp_faults tables                      print the results as tables

Needs root (tests/cluster), and `pip install lightning` for that baseline. Each trial has a virtual
cluster of its own with a real SLURM and one rank on each node; `--parallel` trials run at a time.
The script is docs/examples/ddp.py with the replacements in harness/script_trial.py, where the
baselines' job script is too. The fault comes after 35 % of the steps. The final weights are
compared with those of an undisturbed job of the same system on as many ranks.

The benchmark does what a site would do: it restarts a dead node, and lets a requeued job start
after seconds instead of SLURM's two minutes. If a job ends unfinished or stalls for six minutes, it
submits the job again and counts that as a manual resubmission.

Every trial is appended to `--record`. Trials that are in that file already are skipped, unless
`--fault` names them; the tables then list every repetition.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from importlib import metadata
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.faults.harness import fault_injection, script_trial
from benchmarks.faults.harness.disk import enter_mount_namespace, small_disk
from benchmarks.faults.harness.script_trial import BaselineTrial, Edit, ReadmeTrial
from benchmarks.machine import describe_machine
from tests.cluster.cluster import ROOT, Cluster, ClusterError
from tests.cluster.site import Site
from tests.cluster.slurm import Slurm

RESULTS_FILE = ROOT / "benchmarks/results/ddp_faults.jsonl"
SYSTEMS = {"hpctrain": "hpctrain", "lightning": "Lightning", "torchrun": "torchrun"}
FAULT_AT = 0.35
TOLERANCE = 1e-5
"""Allowed weight difference above 2 ranks, where DDP sums in another order after each launch."""
START_TIMEOUT_S = 600.0
"""Seconds that a job may take to reach the step of its fault."""

Result = dict[str, Any]
AnyTrial = ReadmeTrial | BaselineTrial


@dataclass(frozen=True)
class Fault:
    """A fault to inject into a job, and the job settings that it needs."""

    inject: Callable[[AnyTrial], None]
    duration_s: float = 30
    """The least time that the training takes without the fault."""
    minutes: int = 15
    """The job's time limit."""
    options: tuple[str, ...] = ()
    """Extra options for `hpctrain submit`."""
    edits: tuple[Edit, ...] = ()


def kill_during_save(trial: AnyTrial) -> None:
    """Kill rank 0 while it writes a checkpoint.

    Raises:
        ClusterError: the checkpoint was complete before the signal arrived.
    """
    report, checkpoints = trial.step_reports(0)[-1], trial.site.folder / "runs/train/checkpoints"
    wait = 'until compgen -G "*.tmp-*/*" >/dev/null; do sleep 0.005; done'
    kill = f"kill -KILL {report['pid']}; sleep 0.5; compgen -G '*.tmp-*'"
    trial.cluster.on(report["node"], ["bash", "-c", f"cd {checkpoints} && {wait}; {kill}"])


FAULTS = {
    "time limit": Fault(fault_injection.reach_time_limit, duration_s=180, minutes=3),
    "preempted": Fault(fault_injection.preempt, duration_s=45),
    "node lost": Fault(fault_injection.kill_node),
    "node lost, --spare 1": Fault(fault_injection.kill_node, options=("--spare=1",)),
    "disk full": Fault(fault_injection.fill_disk, duration_s=120),
    "rank 1 killed": Fault(fault_injection.kill_ranks),
    "rank 0 killed": Fault(lambda trial: trial.signal("KILL", 0)),
    "rank 1 killed, --spare 1": Fault(fault_injection.kill_ranks, options=("--spare=1",)),
    "rank 1 killed, --launcher mpirun": Fault(
        fault_injection.kill_ranks, options=("--launcher=mpirun",)
    ),
    "rank 0 killed during a save": Fault(kill_during_save, edits=(script_trial.LARGE_CHECKPOINT,)),
    "DataLoader worker killed": Fault(
        lambda trial: trial.signal("KILL", 1, worker=True), edits=(script_trial.LOADER_WORKER,)
    ),
    "rank 1 stopped": Fault(lambda trial: trial.signal("STOP", 1)),
    "node unreachable": Fault(fault_injection.cut_off_node),
    "controller down": Fault(fault_injection.stop_controller, duration_s=45),
    "submitted twice": Fault(fault_injection.submit_twice, duration_s=180),
}
_ONLY_COMPARED = ("node unreachable", "controller down", "submitted twice")
RECOVERY = tuple(name for name in FAULTS if name not in _ONLY_COMPARED)
COMPARISON = ("node lost", "time limit", "preempted", "disk full", "rank 1 killed", *_ONLY_COMPARED)
UNDISTURBED = Fault(lambda trial: None, duration_s=0)


@contextlib.contextmanager
def new_trial(system: str, ranks: int, fault: Fault) -> Iterator[AnyTrial]:
    """Yield a trial on its own virtual cluster, with as many nodes as its job requests."""
    with contextlib.ExitStack() as stack:
        observed = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="probe.")))
        fills = fault.inject is fault_injection.fill_disk
        place = small_disk() if fills else tempfile.TemporaryDirectory(prefix="job.")
        folder = Path(stack.enter_context(place))
        nodes = ranks + ("--spare=1" in fault.options)
        cluster = Cluster.up(nodes, "1gbit", shared=[folder, observed], measure=False)
        slurm = stack.enter_context(Slurm(stack.enter_context(cluster)))
        common = (slurm, Site(folder, slurm), random.Random(0))
        if system == "hpctrain":
            yield ReadmeTrial(
                *common, ranks=ranks, observed=observed, options=fault.options, edits=fault.edits
            )
        else:
            yield BaselineTrial(*common, ranks=ranks, observed=observed, system=system)


def run_trial(trial: AnyTrial, fault: Fault) -> Result:
    """Submit the job, inject the fault, and wait for the end.

    Raises:
        ClusterError: the fault could not be injected.
    """
    trial.submit(fault.duration_s, fault.minutes)
    if fault.inject is not fault_injection.reach_time_limit:
        until = time.monotonic() + START_TIMEOUT_S
        while trial.progress() < FAULT_AT:
            if time.monotonic() > until or (trial.has_ended() and trial.progress() < FAULT_AT):
                raise ClusterError(f"the job did not reach its fault's step:\n{trial.read_logs()}")
            time.sleep(0.5)
        fault.inject(trial)
    state = trial.wait_until_trained()["JobState"]
    with contextlib.suppress(ClusterError):  # the steps of a duplicate job count too
        trial.slurm.until_idle(timeout_s=120)
    reports = trial.step_reports()
    pauses = [later["time"] - earlier["time"] for earlier, later in pairwise(reports)]
    exit_codes = re.findall(r"attempt \d+ ended with (\d+)", trial.read_logs())
    return {
        "state": state,
        "complete": trial.is_complete(),
        "resubmissions": trial.resubmissions,
        "starts": len({report["started"] for report in reports}),
        "exit_codes": [int(code) for code in exit_codes],
        "steps_repeated": len(reports) - len({report["step"] for report in reports}),
        "longest_pause_s": round(max(pauses, default=0)),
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
    tolerance = TOLERANCE if result["ranks"] > 2 else 0.0
    return completed_unattended(result) and result["difference"] <= tolerance


def train_undisturbed(system: str, ranks: int) -> list[float]:
    """Run a job without a fault, and return its final weights."""
    with new_trial(system, ranks, UNDISTURBED) as trial:
        result = run_trial(trial, UNDISTURBED)
        if not completed_unattended(result) or result["starts"] != 1:
            raise ClusterError(f"the undisturbed job of {system}: {result}\n{trial.read_logs()}")
        return trial.weights()


def measure_recovery(
    system: str, ranks: int, name: str, expected: list[float], logs: Path | None
) -> Result:
    """Run one trial and return its result; it has an `error` if the fault was not injected."""
    result: Result = {"system": system, "ranks": ranks, "fault": name}
    began, log = time.monotonic(), ""
    try:
        with new_trial(system, ranks, FAULTS[name]) as trial:
            try:
                result |= run_trial(trial, FAULTS[name])
            finally:
                log = trial.read_logs()
            if result["complete"]:
                result["difference"] = largest_difference(trial.weights(), expected)
    except ClusterError as error:
        print(f"{system}, {ranks} ranks, {name}: {error}", file=sys.stderr)
        result["error"] = re.sub(r"/\S+", "PATH", str(error).splitlines()[0])
    if logs:
        slug = re.sub(r"\W+", "-", name)
        (logs / f"{system}-{ranks}-{slug}-{time.strftime('%H%M%S')}.log").write_text(log)
    return result | {"seconds": round(time.monotonic() - began)}


def system_version(system: str) -> str:
    """Return a baseline's version; for hpctrain, the last commit that changed the package."""
    if system != "hpctrain":
        return metadata.version("torch" if system == "torchrun" else system)
    argv = ["git", "log", "-1", "--format=%h", "--", "hpctrain"]
    return subprocess.run(argv, cwd=ROOT, capture_output=True, text=True).stdout.strip()


def read_results(record: Path) -> list[Result]:
    """Return all trials in a results file, oldest first."""
    return [json.loads(line) for line in record.read_text().splitlines()] if record.exists() else []


def _outcome_text(result: Result, *, codes: bool) -> str:
    if "error" in result:
        return "fault not injected"
    if not result["complete"]:
        return "**not completed**"
    difference = f"{result['difference']:.0e}".replace("e-0", "e-") if result["difference"] else "0"
    first = ", ".join(map(str, result["exit_codes"])) if codes else str(result["starts"])
    manual = "**needed a resubmission**; " if result["resubmissions"] else ""
    return f"{manual}{first} / {result['steps_repeated']} / {difference}"


def _format_table(
    results: list[Result], columns: dict[str, tuple[str, int]], faults: Sequence[str], codes: bool
) -> str:
    trials = {
        (key, name): [r for r in results if (r["system"], r["ranks"], r["fault"]) == (*key, name)]
        for key in columns.values()
        for name in faults
    }
    rows = [["fault", *columns], ["---"] * (len(columns) + 1)]
    for name in faults:
        cells = ([_outcome_text(r, codes=codes) for r in trials[k, name]] for k in columns.values())
        rows.append([name, *("; then ".join(cell) for cell in cells)])
    injected = [
        [r for name in faults for r in trials[key, name] if "error" not in r]
        for key in columns.values()
    ]
    criteria = {"completed unattended": completed_unattended}
    for title, good in (criteria | {"with the same weights": recovered_same_weights}).items():
        counts = (f"**{sum(map(good, column))} of {len(column)}**" for column in injected)
        rows.append([f"**{title}**", *counts])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def format_tables(results: list[Result]) -> tuple[str, str]:
    """Return the recovery table and the comparison table of the documentation, in Markdown."""
    by_ranks = {f"{ranks} ranks": ("hpctrain", ranks) for ranks in (2, 4)}
    by_system = {title: (system, 4) for system, title in SYSTEMS.items()}
    recovery = _format_table(results, by_ranks, RECOVERY, True)
    return recovery, _format_table(results, by_system, COMPARISON, False)


def main() -> None:
    """Run the trials that the results file lacks, and print the tables."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("what", choices=["recovery", "comparison", "tables"])
    parser.add_argument("--ranks", type=int, nargs="+", choices=[2, 4], default=[2, 4])
    parser.add_argument("--system", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--fault", nargs="+", choices=FAULTS, metavar="NAME", help="only these")
    parser.add_argument("--parallel", type=int, default=4, help="trials at a time")
    parser.add_argument("--record", type=Path, default=RESULTS_FILE)
    parser.add_argument("--logs", type=Path, help="an existing folder for the jobs' logs")
    args = parser.parse_args()
    if args.what != "tables":
        enter_mount_namespace("benchmarks.faults.ddp_faults")
        os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # every rank would compile its imports
        _run_trials(args)
    print(*format_tables(read_results(args.record)), sep="\n\n")


def _run_trials(args: argparse.Namespace) -> None:
    if args.what == "recovery":
        setups, faults = [("hpctrain", ranks) for ranks in args.ranks], RECOVERY
    else:
        setups, faults = [(system, 4) for system in args.system], COMPARISON
    earlier = read_results(args.record)
    done = {(r["system"], r["ranks"], r["fault"]) for r in earlier if "error" not in r}
    pending = [(*setup, name) for name in args.fault or faults for setup in setups]
    pending = [trial for trial in pending if args.fault or trial not in done]
    setups = sorted({trial[:2] for trial in pending})
    versions = {system: system_version(system) for system, _ in setups}
    with ThreadPoolExecutor(args.parallel) as pool:
        references = pool.map(lambda setup: train_undisturbed(*setup), setups)
        expected = dict(zip(setups, references, strict=True))
        trials = [pool.submit(measure_recovery, *k, expected[k[:2]], args.logs) for k in pending]
        for trial in as_completed(trials):
            result = trial.result()
            weights = expected[result["system"], result["ranks"]]
            result["undisturbed_norm"] = sum(w * w for w in weights) ** 0.5
            result["version"] = versions[result["system"]]
            print(json.dumps(result), flush=True)
            with args.record.open("a") as file:
                file.write(json.dumps(result | {"machine": describe_machine()}) + "\n")


if __name__ == "__main__":
    main()
