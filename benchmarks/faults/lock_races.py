"""Race two launches on one run directory with slow file operations, to test the run lock.

    python -m benchmarks.faults.lock_races [--count 200] [--seed 0] [--beside 10] [--out FILE.json]

Each pair consists of two processes that lock, resume, write and release a run directory as a
training does, with checkpoints and metrics but without a model. One in ten of their file operations
is delayed at random, so that renaming, reading, renewing and removing happen in every order. The
lease timers run 60 times as fast. Half of the pairs are on one node; in the others neither sees the
other's processes. Of two concurrent launches exactly one may train. If the first is stopped,
killed, requeued or suspended, the second may resume the run, but the first must write no step after
that. Then the run is launched once more: it has to be complete, with each step logged once.
Results are added to those in FILE.json.
"""

from __future__ import annotations

import argparse
import builtins
import io
import json
import os
import random
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from benchmarks.faults.harness.results_file import load_results, save_results
from hpctrain import errors
from hpctrain.errors import EXIT_CANNOT_WRITE, EXIT_COMPLETE, EXIT_STOPPED, EXIT_USAGE
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.lock import lock_owner, open_run
from hpctrain.runs.lock.lease import FolderLockTimeouts
from hpctrain.runs.metrics.async_writer import BackgroundFileWriter
from hpctrain.runs.metrics.jsonl import JsonlWriter, read_jsonl
from hpctrain.runs.status import read_status

PACE = FolderLockTimeouts(heartbeat_s=0.08, valid_s=0.5, expiry_s=1.5, wait_s=1.0, poll_s=0.02)
STEPS, SAVE_EVERY, STEP_S = 60, 10, 0.02
DELAYED_FRACTION, MAX_DELAY_S = 0.1, 0.08
"""The fraction of file operations that are delayed, and the longest delay."""
HEAD_START_FRACTION = 0.7
"""The fraction of pairs in which the first launch is training before the second one starts."""
LIMIT_S = 60.0
OPERATIONS = (
    "open", "write", "close", "stat", "listdir", "scandir", "mkdir", "rename", "replace", "unlink",
    "rmdir", "truncate", "ftruncate", "fsync",
)  # fmt: skip


@dataclass(frozen=True)
class RaceScenario:
    """The relation between two launches on one run directory, and the expected outcome."""

    first: Mapping[str, str]
    """The environment variables of the first launch's job."""
    second: Mapping[str, str]
    first_signal: signal.Signals | None = None
    """The signal that the first launch receives at a random moment."""
    allows_takeover: bool = True
    """True if both launches may train, one after the other."""


JOB, OTHER = {"SLURM_JOB_ID": "1"}, {"SLURM_JOB_ID": "2"}
CASES = {
    "two people": RaceScenario({}, {}, allows_takeover=False),
    "the same script submitted twice": RaceScenario(JOB, OTHER, allows_takeover=False),
    "requeued while it lives": RaceScenario(JOB, JOB | {"SLURM_RESTART_COUNT": "1"}),
    "the next job of a chain": RaceScenario(
        JOB, OTHER | {"HPCTRAIN_SUCCEEDS": "1"}, signal.SIGUSR1
    ),
    "one starts while the other stops": RaceScenario(JOB, OTHER, signal.SIGUSR1),
    "after a kill": RaceScenario(JOB, OTHER, signal.SIGKILL),
    "silent, then back": RaceScenario(JOB, OTHER, signal.SIGSTOP),
}


class SingleRankComm:
    """The minimal communicator that locking a run directory needs, for one rank."""

    rank, size = 0, 1

    def broadcast_json(self, value: Any) -> Any:
        return value


def inject_io_delays(rng: random.Random) -> None:
    """Patch this process's file operations so that some of them are delayed at random."""

    def slowly(operation: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if rng.random() < DELAYED_FRACTION:
            time.sleep(rng.uniform(0.0, MAX_DELAY_S))
        return operation(*args, **kwargs)

    for name in OPERATIONS:
        setattr(os, name, partial(slowly, getattr(os, name)))
    builtins.open = io.open = partial(slowly, io.open)  # type: ignore[assignment]


def train(run: Path, step_log: int, name: str) -> int:
    """Simulate one launch, from locking to exit, and return its exit code; log each step."""
    stop: list[int] = []
    signal.signal(signal.SIGUSR1, lambda number, _: stop.append(number))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])
    write = os.write
    inject_io_delays(random.Random(name))
    with open_run.open_and_lock_run_folder("x", run, "auto", SingleRankComm()) as place:  # type: ignore[arg-type]
        folder, checkpoint = place.folder, place.checkpoint
        step = checkpoint.step if checkpoint else 0
        place.check_writable()
        writer = BackgroundFileWriter(place.check_lease)
        folder.submit = writer.submit
        folder.write_startup_files("", {})
        open_metrics = partial(JsonlWriter, submit=writer.submit, check_lease=place.check_lease)
        with writer, open_metrics(folder.metrics, step=step) as record:

            def save() -> None:
                final_name = manifest.step_folder_name(step)
                staging = folder.checkpoints / f"{final_name}.tmp-{folder.attempt}"
                staging.mkdir()
                files = {}
                rank_file = staging / f"{manifest.rank_file_stem(0)}.json"
                for file in (staging / manifest.STATE_FILE, rank_file):
                    file.write_text("{}")
                    files[file.name] = manifest.hash_file(file)
                manifest.write_manifest(staging, step, 1, files)
                writer.submit(record.flush_to_disk)
                writer.wait_for_tasks()
                place.check_writable()
                manifest.finalize_checkpoint_folder(staging, step, folder.attempt)

            while step < STEPS and not stop:
                time.sleep(STEP_S)
                step += 1
                record.append({"kind": "step", "step": step, "attempt": folder.attempt})
                writer.submit(partial(write, step_log, f"{name.split()[-1]} {step}\n".encode()))
                if step % SAVE_EVERY == 0:
                    save()
            if step % SAVE_EVERY:
                save()
            code = EXIT_COMPLETE if step == STEPS else EXIT_STOPPED
            state = "complete" if step == STEPS else "stopped"
            folder.write_final_status(state, step, step, 0.0, code)
    return code


def fork_training(
    folder: Path,
    name: str,
    node: int,
    variables: Mapping[str, str],
    pace: FolderLockTimeouts = PACE,
) -> int:
    """Fork a process that simulates a training, and return its process id."""
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])  # until its handler is installed
    if child := os.fork():
        return child
    code = 70
    try:
        output = os.open(folder / "said.txt", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        step_log = os.open(folder / "journal.txt", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.dup2(output, 1)
        os.dup2(output, 2)
        os.environ.update(variables)
        open_run.DEFAULT_TIMING = pace
        lock_owner.socket.gethostname = lambda: f"node{node}"
        lock_owner._get_machine_id = lambda: f"boot {node}"
        code = train(folder / "run", step_log, name)
    except (errors.HpctrainError, OSError) as error:
        print(f"{name}: {error}", file=sys.stderr, flush=True)
        code = getattr(error, "exit_code", EXIT_CANNOT_WRITE)
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stderr.flush()
        os._exit(code)  # skips the parent process's exit handlers


def wait_for_exit_code(child: int) -> int:
    """Wait for a child process, and return its exit code as a shell reports it."""
    deadline = time.monotonic() + LIMIT_S
    while time.monotonic() < deadline:
        number, status = os.waitpid(child, os.WNOHANG)
        if number:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code
        time.sleep(0.01)
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)
    return 124


def wait_for_step(folder: Path) -> None:
    """Wait until a launch has logged a step, or the timeout expires."""
    step_log, deadline = folder / "journal.txt", time.monotonic() + LIMIT_S
    while not (step_log.exists() and step_log.stat().st_size) and time.monotonic() < deadline:
        time.sleep(0.01)


def run_pair(folder: Path, seed: str, kind: str, nodes: int) -> dict[str, Any]:
    """Race two launches on one run directory, and return the outcome."""
    folder.mkdir()
    case, rng = CASES[kind], random.Random(seed)
    first = fork_training(folder, f"{seed} first", 1, case.first)
    if rng.random() < HEAD_START_FRACTION:
        wait_for_step(folder)
        time.sleep(rng.uniform(0.0, 1.0))
    second = fork_training(folder, f"{seed} second", nodes, case.second)
    if case.first_signal:
        time.sleep(rng.uniform(0.0, 0.5))
        os.kill(first, case.first_signal)  # harmless if it has exited: it is not reaped yet
        if case.first_signal == signal.SIGSTOP:
            time.sleep(2 * PACE.expiry_s)
            os.kill(first, signal.SIGCONT)
    codes = [wait_for_exit_code(first), wait_for_exit_code(second)]
    lines = (folder / "journal.txt").read_text().split("\n")[:-1]
    writers = [line.split()[0] for line in lines]
    turns = [writer for i, writer in enumerate(writers) if writers[i - 1 : i] != [writer]]
    # A person starts the run once more, if only to see that it is complete.
    last = wait_for_exit_code(fork_training(folder, f"{seed} last", 1, {"SLURM_JOB_ID": "3"}))
    status = read_status(folder / "run")
    record = folder / "run" / "metrics.jsonl"
    steps = [line["step"] for line in read_jsonl(record)] if record.exists() else []
    intact = last == 0 and status is not None and status.state == "complete"
    intact = intact and steps == list(range(1, STEPS + 1))
    one_at_a_time = len(turns) <= (2 if case.allows_takeover else 1)
    expected = {EXIT_COMPLETE, EXIT_USAGE}
    if case.allows_takeover:
        expected |= {EXIT_STOPPED, EXIT_CANNOT_WRITE, 128 + signal.SIGKILL}
    good = intact and one_at_a_time and set(codes) <= expected
    result = {"kind": kind, "nodes": nodes, "seed": seed, "codes": codes, "trained": turns}
    output = "" if good else (folder / "said.txt").read_text()[-3000:]
    return result | {"good": good} | ({"said": output, "steps": steps} if output else {})


def run_pairs(count: int, seed: int, parallel: int) -> list[dict[str, Any]]:
    """Run `count` pairs in a process pool, cycling through the scenarios."""
    scenarios = [(kind, nodes) for kind in CASES for nodes in (1, 2)]
    with tempfile.TemporaryDirectory(prefix="pairs.") as name:
        work = [
            (Path(name, str(number)), f"{seed}.{number}", *scenarios[number % len(scenarios)])
            for number in range(count)
        ]
        # The pool ends its processes with SIGTERM, and a handler from the caller's Python would run
        # only after the wait for the next pair, which never comes.
        end_at_once = (signal.SIGTERM, signal.SIG_DFL)
        with get_context("fork").Pool(parallel, signal.signal, end_at_once) as pool:
            return pool.starmap(run_pair, work, chunksize=1)


def main() -> None:
    """Run the pairs, print a table, and add them to the results file."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--count", type=int, default=200)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--beside", type=int, default=10, help="how many run at a time")
    parser.add_argument("--out", type=Path, help="JSON file that the pairs are added to")
    args = parser.parse_args()
    results = run_pairs(args.count, args.seed, args.beside)
    for result in results:
        if not result["good"]:
            print(json.dumps(result, indent=1))
    print(f"{'':34}{'1 node':>9}{'2 nodes':>9}")
    good = Counter((r["kind"], r["nodes"]) for r in results if r["good"])
    total = Counter((r["kind"], r["nodes"]) for r in results)
    for kind in CASES:
        cells = [f"{good[kind, nodes]}/{total[kind, nodes]}" for nodes in (1, 2)]
        print(f"{kind:34}{cells[0]:>9}{cells[1]:>9}")
    print(f"{sum(good.values())} of {len(results)} pairs are as they should be")
    record = load_results(args.out)
    record.setdefault("pairs", []).extend(results)
    save_results(args.out, record)


if __name__ == "__main__":
    main()
