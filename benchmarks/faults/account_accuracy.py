"""Compare the account of `hpctrain status` with a job whose every part has a known length.

    python -m benchmarks.faults.account_accuracy [--keep]

The README's script runs on 4 nodes of a virtual SLURM cluster (needs root), with a slow loader, a
slow evaluation, slow checkpoints, a crashed rank and a time limit. The expected times come from the
script's own clock, the dates in the job's log and `scontrol`; the last two have whole seconds.
"""

from __future__ import annotations

import argparse
import json
import re
import shutil
import subprocess
import sys
import threading
from collections import defaultdict
from datetime import datetime
from itertools import groupby

from benchmarks.faults.harness import runner
from benchmarks.faults.harness.results_file import markdown_table, save_results
from benchmarks.faults.harness.trial import HERE, Fault, Report, SlurmTrial
from hpctrain.cli.run_status import describe_runs
from tests.cluster.cluster import ROOT

RESULTS_FILE = ROOT / "benchmarks/results/account_accuracy.json"
EDITS = (
    ("import probe\n", "import known_times\nimport probe\n"),
    ("sampler=", "collate_fn=known_times.collate, sampler="),
    ("loader=loader", "loader=loader, slow=known_times.SlowState()"),
    ("loss.backward()", 'known_times.spend("compute")\n        loss.backward()'),
    ("scheduler.step()", 'scheduler.step(); known_times.spend("updated", scheduler.last_epoch)'),
    ("\nprobe.finish", '    known_times.spend("evaluation")\n\nprobe.finish'),
)
JOB = Fault(in_rank="crash", duration_s=0, minutes=2, edits=EDITS)
CRASH_AT = 0.17
CHECKPOINT_S = 10


def watch_scheduler(trial: SlurmTrial, seen: dict[str, Report], done: threading.Event) -> None:
    """Keep SLURM's last word on each allocation, since a requeue overwrites its times."""
    while not done.wait(1):
        fields = trial.slurm_state() if trial.job else {}
        if fields.get("JobState") in ("RUNNING", "COMPLETED"):
            seen[fields["Restarts"]] = fields


def find_expected_times(allocations: list[Report], log: str, spans: list[Report]) -> Report:
    """Return the seconds of each part, without any record of hpctrain's."""
    submits = [_parse_time(fields["SubmitTime"]) for fields in allocations]
    starts = [_parse_time(fields["StartTime"]) for fields in allocations]
    ends = [*submits[1:], _parse_time(allocations[-1]["EndTime"])]  # a requeue is a submission
    (date,) = re.findall(r"job \S+: attempt 2, (.+)", log)
    restart = int(subprocess.check_output(["date", f"--date={date}", "+%s"]))
    bounds = zip(sorted([*starts, restart]), sorted([*ends, restart]), strict=True)
    attempts = [list(group) for _, group in groupby(spans, lambda span: span["started"])]

    expected: Report = defaultdict(float)
    steps = defaultdict(list)
    for (began, ended), own in zip(bounds, attempts, strict=True):
        first = [span["kind"] for span in own].index("compute")
        requested = own[first]["began"]
        expected["startup"] += requested - began
        for span in own[first:]:
            seconds = span["ended"] - span["began"]
            if span["kind"] == "input":
                requested = span["began"]
                expected["input"] += seconds
            elif span["kind"] == "updated":
                steps[span["step"]].append(span["ended"] - requested)
            elif span["kind"] == "evaluation":
                expected["outside_steps"] += seconds
            elif span["kind"] == "checkpoint":
                expected["checkpoints"] += seconds
        last_part = "noticing_failures" if ended == restart else "outside_steps"
        expected[last_part] += ended - own[-1]["ended"]
    expected["counted_steps"] = sum(times[-1] for times in steps.values())
    expected["repeated_steps"] = sum(sum(times[:-1]) for times in steps.values())
    expected["queue"] = sum(starts) - sum(submits)
    expected["sum"] = sum(ends) - sum(starts)
    return expected


def find_measured_times(account: Report) -> Report:
    """Return the same seconds from the output of `hpctrain status --json`."""
    measured: Report = defaultdict(float, queue=account["queue_s"])
    for attempt in account["attempts"]:
        measured["input"] += attempt["step_parts"]["input"]
        for name, seconds in attempt["seconds"].items():
            measured[name] += seconds
            measured["sum"] += seconds
    return measured


def _parse_time(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


def main() -> None:
    """Run the job, store and print both sets of times, and exit with 1 if they disagree."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keep", action="store_true", help="keep the job's folder")
    args = parser.parse_args()
    runner.prepare_process("benchmarks.faults.account_accuracy")
    result = runner.describe_checkout()
    folder = runner.new_folder("account")
    seen: dict[str, Report] = {}
    done = threading.Event()
    with runner.new_trial(folder, JOB, checkpoint_s=CHECKPOINT_S) as trial:
        assert isinstance(trial, SlurmTrial)
        shutil.copy(HERE / "known_times.py", trial.site.folder)
        threading.Thread(target=watch_scheduler, args=(trial, seen, done), daemon=True).start()
        result["job"] = runner.run_trial(trial, JOB, CRASH_AT)
        done.set()
        last = trial.slurm_state()
        seen[last["Restarts"]] = last
    run = trial.site.folder / "runs/train"
    account = json.loads(describe_runs(run, as_json=True))["account"]
    print(describe_runs(run, as_json=False))
    expected = find_expected_times([*seen.values()], trial.read_logs(), trial.reports("spans"))
    measured = find_measured_times(account)
    missed = [] if result["job"]["requeues"] else ["a time limit"]
    for name, seconds in expected.items():
        tolerance_s = 0.02 * seconds if name == "sum" else max(0.1 * seconds, 2)
        if abs(measured[name] - seconds) > tolerance_s:
            missed.append(name)
    result |= {"expected_s": expected, "measured_s": measured, "missed": missed}
    save_results(RESULTS_FILE, result)
    rows = [[name, f"{expected[name]:.1f}", f"{measured[name]:.1f}"] for name in expected]
    print(markdown_table(["part", "expected (s)", "account (s)"], rows))
    runner.close_folder(folder, keep=args.keep or bool(missed))
    sys.exit(f"missed: {', '.join(missed)}" if missed else None)


if __name__ == "__main__":
    main()
