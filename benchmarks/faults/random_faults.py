"""Submit the README's DDP script, inject a fault at a random step, and see how the job ends.

    python -m benchmarks.faults.random_faults kinds        12 kinds of fault under SLURM
    python -m benchmarks.faults.random_faults broken-gpu   a GPU that fails in every attempt
    python -m benchmarks.faults.random_faults bug          an exception that recurs at its step
    python -m benchmarks.faults.random_faults restart --image FILE.sif     the pause after a crash
    python -m benchmarks.faults.random_faults variants     other ways to lose a process or a node
    python -m benchmarks.faults.random_faults tables       print the recorded trials

Name several groups to run them together, or single faults as the tables name them. Needs root
(tests/cluster), and PBS_EXEC for OpenPBS. Each trial has a virtual cluster of its own, with one of
4 ranks on each node. The trials of `restart` are timed, so they run last and one at a time.

The script is docs/examples/ddp.py with the replacements in harness/readme_script.py. GPU errors are
exceptions that harness/probe.py raises. The jobs have the default retry settings, and run this
checkout's hpctrain, also in a container. The benchmark does only what a site would do: it restarts
a dead node, and lets a requeued job start after three seconds instead of SLURM's two minutes.

Every process starts cold. A fork server serves one node only, and its forks are outside the job's
process tree, where the scheduler would neither see nor signal them.

Every trial is appended to `--record`. One that misses a target keeps its folder.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import threading
import time
from array import array
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from dataclasses import replace
from pathlib import Path

from benchmarks.faults.harness import fault_injection, runner
from benchmarks.faults.harness.fault_injection import BROKEN_GPU, BUG, FAULTS, RESTART, UNDISTURBED
from benchmarks.faults.harness.readme_script import ROUNDS
from benchmarks.faults.harness.results_file import append_result, markdown_table, read_results
from benchmarks.faults.harness.runner import Result
from benchmarks.faults.harness.trial import Fault, Trial
from tests.cluster.cluster import ROOT, ClusterError, missing
from tests.cluster.openpbs import OpenPbs
from tests.cluster.slurm import Slurm

RESULTS_FILE = ROOT / "benchmarks/results/random_faults.jsonl"
STEPS = 100
"""The steps of the README's script on 4 ranks."""
CHECKPOINT_S = 1
STAGGER_S = 15
"""The least time between the starts of two trials, whose imports would slow each other down."""
MAX_OVERHEAD_S = 15
"""The target for the pause after a crash, beyond the script's start-up."""

GROUPS = {
    "kinds": fault_injection.KINDS,
    "broken-gpu": BROKEN_GPU,
    "bug": BUG,
    "restart": RESTART,
    "variants": fault_injection.VARIANTS,
}
COMMON_COLUMNS = {"fault": "fault", "state": "job", "attempts": "attempts", "requeues": "requeues"}
_IDENTICAL = {"identical": "bitwise identical"}
COLUMNS = {
    "kinds": {"steps_repeated": "steps repeated", **_IDENTICAL},
    "broken-gpu": {"attempts_on_node": "attempts on that node", **_IDENTICAL},
    "bug": {"traceback_in_status": "traceback in `status`"},
    "restart": {"startup_s": "start-up (s)", "pause_s": "pause (s)", **_IDENTICAL},
    "variants": {"steps_repeated": "steps repeated", **_IDENTICAL},
}
"""For each group, the further keys of a record that its table shows, with their titles."""


def measure(name: str, fault: Fault, seed: int, reference: Future[list[float]]) -> Result:
    """Run one trial and return its result; it has an `error` if it could not be made."""
    result: Result = {"fault": name, "seed": seed, "load_before": round(os.getloadavg()[0], 2)}
    began = time.monotonic()
    folder = runner.new_folder(name)
    settings = {"seed": f"{seed} {name}", "checkpoint_s": CHECKPOINT_S}
    try:
        with runner.new_trial(folder, fault, **settings) as trial:
            step = trial.rng.choice(fault.steps)
            result["at_step"] = step if fault.inject or fault.in_rank else None
            result |= runner.run_trial(trial, fault, step / STEPS)
            result |= _further_facts(name, trial)
        weights = trial.weights() if result["complete"] else []
        result["identical"] = is_bitwise_identical(weights, reference.result())
    except ClusterError as error:
        result["error"] = runner.report_error(error)
    result["seconds"] = round(time.monotonic() - began)
    result["missed"] = missed_targets(result)
    runner.close_folder(folder, keep=bool(result["missed"]))
    return result


def is_bitwise_identical(weights: list[float], expected: list[float]) -> bool:
    """Compare the bits, because `==` does not tell 0.0 from -0.0."""
    return array("d", weights).tobytes() == array("d", expected).tobytes()


def _further_facts(name: str, trial: Trial) -> Result:
    if name in BROKEN_GPU:
        broken = {marker.read_text() for marker in trial.observed.glob("broken gpu-*.node")}
        nodes = [start["node"] for start in trial.reports("starts")]
        return {"attempts_on_node": sum(node in broken for node in nodes)}
    if name in BUG:
        status = _read_status(trial)
        parts = ('train.py", line', "IndexError: a bug in the training script")
        return {"traceback_in_status": all(part in status for part in parts)}
    if name == "edited code":
        return {"edit_in_log": "objective.py" in trial.read_logs()}
    return {}


def _read_status(trial: Trial) -> str:
    """Return the output of `hpctrain status`, whatever its exit code, and keep it as a log."""
    path = trial.observed / "status.log"
    argv = ["hpctrain", "status", "runs/train"]
    with path.open("w") as log:
        streams = {"stdout": log, "stderr": subprocess.STDOUT}
        trial.cluster.start(argv, cwd=trial.site.folder, **streams).wait()
    return path.read_text()


def missed_targets(result: Result) -> list[str]:
    """Return what a trial should have shown and did not."""
    if "error" in result:
        return ["a valid trial"]
    name = result["fault"]
    fault = FAULTS[name]
    targets = {"no requeue": fault.may_requeue or result["requeues"] == 0}
    if name in BUG:
        targets["a failed job"] = result["state"] == "FAILED"
        targets["two attempts"] = result["attempts"] == 2
        targets["the traceback"] = result["traceback_in_status"]
    else:
        targets["completion"] = result["complete"] and result["state"] == "COMPLETED"
        targets["identical weights"] = fault.shrinks or result["identical"]
        targets["a second attempt"] = not fault.interrupts or result["attempts"] > 1
        # A run that starts over ends with identical weights too.
        targets["a resume"] = result.get("resumed_after") != 0
    if name in BROKEN_GPU:
        targets["at most two attempts on the node"] = result["attempts_on_node"] in (1, 2)
    if name in RESTART:
        limit_s = result.get("startup_s", 0) + MAX_OVERHEAD_S
        targets["a short pause"] = "pause_s" in result and result["pause_s"] <= limit_s
    return [target for target, is_met in targets.items() if not is_met]


def undisturbed_job(fault: Fault) -> Fault:
    """Return the job without a fault that must end with the same weights."""
    job = UNDISTURBED
    if set(ROUNDS) <= set(fault.edits):
        job = replace(job, edits=ROUNDS)
    if fault.in_container:  # an image has its own PyTorch
        job = replace(job, in_container=True, options=fault.options)
    return job


def run_trials(faults: dict[str, Fault], seed: int, parallel: int) -> Iterator[Result]:
    """Yield the result of each trial as it ends."""
    turn = threading.Lock()
    with ThreadPoolExecutor(parallel) as pool:
        jobs = dict.fromkeys(map(undisturbed_job, faults.values()))
        references = {job: pool.submit(runner.train_undisturbed, job) for job in jobs}

        def run(name: str) -> Result:
            return measure(name, faults[name], seed, references[undisturbed_job(faults[name])])

        def run_in_turn(name: str) -> Result:
            with turn:
                time.sleep(STAGGER_S)
            return run(name)

        untimed = [pool.submit(run_in_turn, name) for name in faults if name not in RESTART]
        try:
            for trial in as_completed(untimed):
                yield trial.result()
        except BaseException:
            pool.shutdown(cancel_futures=True)
            raise
    yield from (run(name) for name in faults if name in RESTART)


def format_tables(results: list[Result]) -> list[str]:
    """Return a Markdown table for each group that has trials, with a row for every trial."""
    tables = []
    for group, names in GROUPS.items():
        trials = [result for name in names for result in results if result["fault"] == name]
        columns = COMMON_COLUMNS | COLUMNS[group]
        if any(trial["missed"] for trial in trials):
            columns["missed"] = "missed"
        rows = [[_format_cell(trial.get(key, "")) for key in columns] for trial in trials]
        if rows:
            tables.append(markdown_table(list(columns.values()), rows))
    return tables


def _format_cell(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list):
        return ", ".join(value)
    return str(value)


def select_faults(words: list[str], image: Path | None) -> dict[str, Fault]:
    """Return the faults that these groups and names stand for; exit if one cannot run here."""
    faults = {name: FAULTS[name] for word in words for name in GROUPS.get(word, [word])}
    for name, fault in faults.items():
        if fault.on_pbs and (reason := OpenPbs.missing()):
            sys.exit(reason)
        if fault.in_container:
            if image is None or not image.exists():
                sys.exit(f'"{name}" needs --image with an existing Open MPI image')
            options = (*fault.options, f"--container={image.resolve()}")
            faults[name] = replace(fault, options=options)
    return faults


def main() -> None:
    """Run the trials, print their tables, and exit with 1 if any has missed a target."""
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("what", nargs="+", choices=["tables", *GROUPS, *FAULTS], metavar="NAME")
    parser.add_argument("--image", type=Path, help="an Open MPI image, for Apptainer")
    parser.add_argument("--parallel", type=int, default=5, help="untimed trials at a time")
    parser.add_argument("--seed", type=int, default=0, help="chooses the steps of the faults")
    parser.add_argument("--record", type=Path, default=RESULTS_FILE, help="the results file")
    args = parser.parse_args()
    if args.what == ["tables"]:
        print(*format_tables(read_results(args.record)), sep="\n\n")
        return
    if "tables" in args.what:
        parser.error("`tables` cannot be combined with trials")
    if reason := missing() or Slurm.missing():
        sys.exit(reason)
    faults = select_faults(args.what, args.image)
    runner.prepare_process("benchmarks.faults.random_faults")
    checkout = runner.describe_checkout()
    results = []
    for result in run_trials(faults, args.seed, args.parallel):
        append_result(args.record, result | checkout)
        results.append(result)
    print(*format_tables(results), sep="\n\n")
    sys.exit(any(result["missed"] for result in results))


if __name__ == "__main__":
    main()
