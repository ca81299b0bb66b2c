"""Two starts on one run folder whose every file operation takes its time: does one train at a time?

    python -m benchmarks.faults.lock_races [--count 200] [--seed 0] [--beside 10] [--out FILE.json]

Each pair are two processes that claim, continue, write and leave a run folder as a training does,
with checkpoints and a record, but without a model. One in ten of their file operations is held up
at random, so that renaming, reading, renewing and removing happen in every order. The clocks of
claims run 60 times as fast. Half of the pairs are on one node; in the others neither sees the
other's processes. Of two starts beside each other exactly one may train. Where the first is
stopped, killed, requeued or silent the second may go on with the run, but the first may write no
step after that. Then the run is started once more: it has to be complete, with each step once.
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
from typing import Any, NoReturn

from benchmarks.machine import describe_machine
from hpctrain.errors import (
    EXIT_CANNOT_WRITE,
    EXIT_COMPLETE,
    EXIT_STOPPED,
    EXIT_USAGE,
    HpctrainError,
)
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.lock import open_run, owner
from hpctrain.runs.lock.lease import Pace
from hpctrain.runs.metrics.async_writer import Writer
from hpctrain.runs.metrics.jsonl import JsonLines, read
from hpctrain.runs.status import read_status

PACE = Pace(beat_s=0.08, valid_s=0.5, silent_s=1.5, patience_s=1.0, look_s=0.02)
STEPS, SAVE_EVERY, STEP_S = 60, 10, 0.02
HELD_UP, LONGEST_S = 0.1, 0.08
"""Which share of file operations, and for how long at most."""
TRAINS_BEFORE = 0.7
"""In which share of pairs the first start trains before the second is made."""
LIMIT_S = 60.0
OPERATIONS = (
    "open", "write", "close", "stat", "listdir", "scandir", "mkdir", "rename", "replace", "unlink",
    "rmdir", "truncate", "ftruncate", "fsync",
)  # fmt: skip


@dataclass(frozen=True)
class Case:
    """What two starts have to do with each other."""

    first: Mapping[str, str]
    """Variables of the first one's job."""
    second: Mapping[str, str]
    happens: signal.Signals | None = None
    """What the first one is sent at a random moment."""
    in_turn: bool = True
    """Whether both may train, one after the other."""


JOB, OTHER = {"SLURM_JOB_ID": "1"}, {"SLURM_JOB_ID": "2"}
CASES = {
    "two people": Case({}, {}, in_turn=False),
    "the same script submitted twice": Case(JOB, OTHER, in_turn=False),
    "requeued while it lives": Case(JOB, JOB | {"SLURM_RESTART_COUNT": "1"}),
    "the next job of a chain": Case(JOB, OTHER | {"HPCTRAIN_SUCCEEDS": "1"}, signal.SIGUSR1),
    "one starts while the other stops": Case(JOB, OTHER, signal.SIGUSR1),
    "after a kill": Case(JOB, OTHER, signal.SIGKILL),
    "silent, then back": Case(JOB, OTHER, signal.SIGSTOP),
}


class Alone:
    """What `claimed` needs of a communicator, for one rank."""

    rank, size = 0, 1

    def broadcast_json(self, value: Any) -> Any:
        return value


def hold_up(chance: random.Random) -> None:
    """From here on some file operations of this process take longer."""

    def slowly(operation: Callable[..., Any], *given: Any, **named: Any) -> Any:
        if chance.random() < HELD_UP:
            time.sleep(chance.uniform(0.0, LONGEST_S))
        return operation(*given, **named)

    for name in OPERATIONS:
        setattr(os, name, partial(slowly, getattr(os, name)))
    builtins.open = io.open = partial(slowly, io.open)  # type: ignore[assignment]


def train(run: Path, journal: int, name: str) -> int:
    """One start, from its claim to its last word; its exit code. Each step is noted as written."""
    stop: list[int] = []
    signal.signal(signal.SIGUSR1, lambda number, _: stop.append(number))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])
    tell = os.write
    hold_up(random.Random(name))
    with open_run.claimed("x", run, "auto", Alone()) as place:  # type: ignore[arg-type]
        folder, found = place.folder, place.checkpoint
        step = found.step if found else 0
        place.require()
        writer = Writer(place.hold)
        folder.ask = writer.ask
        folder.begin("", {})
        with (
            writer,
            JsonLines(folder.metrics, step=step, ask=writer.ask, hold=place.hold) as record,
        ):

            def save() -> None:
                aside = folder.checkpoints / f"{manifest.folder_name(step)}.tmp-{folder.attempt}"
                aside.mkdir()
                files = {}
                for file in (aside / manifest.STATE, aside / f"{manifest.rank_name(0)}.json"):
                    file.write_text("{}")
                    files[file.name] = manifest.fingerprint(file)
                manifest.write_manifest(aside, step, 1, files)
                writer.ask(record.sync)
                writer.wait()
                place.require()
                manifest.publish(aside, step, folder.attempt)

            while step < STEPS and not stop:
                time.sleep(STEP_S)
                step += 1
                record.append({"kind": "step", "step": step, "attempt": folder.attempt})
                writer.ask(partial(tell, journal, f"{name.split()[-1]} {step}\n".encode()))
                if step % SAVE_EVERY == 0:
                    save()
            if step % SAVE_EVERY:
                save()
            code = EXIT_COMPLETE if step == STEPS else EXIT_STOPPED
            folder.end("complete" if step == STEPS else "stopped", step, step, 0.0, code)
    return code


def start(
    folder: Path, name: str, node: int, variables: Mapping[str, str], pace: Pace = PACE
) -> int:
    """A process that trains; its number."""
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])  # until it can be heard
    if child := os.fork():
        return child
    code = 70
    try:
        said = os.open(folder / "said.txt", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        journal = os.open(folder / "journal.txt", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.dup2(said, 1)
        os.dup2(said, 2)
        os.environ.update(variables)
        open_run.PACE = pace
        owner.socket.gethostname = lambda: f"node{node}"
        owner._machine = lambda: f"boot {node}"
        code = train(folder / "run", journal, name)
    except (HpctrainError, OSError) as error:
        print(f"{name}: {error}", file=sys.stderr, flush=True)
        code = getattr(error, "exit_code", EXIT_CANNOT_WRITE)
    except BaseException:
        traceback.print_exc()
    finally:
        leave(code)


def leave(code: int) -> NoReturn:
    """Without what the parent process would do at its end."""
    sys.stderr.flush()
    os._exit(code)


def ended(child: int) -> int:
    """Its exit code, as a shell gives it."""
    until = time.monotonic() + LIMIT_S
    while time.monotonic() < until:
        number, status = os.waitpid(child, os.WNOHANG)
        if number:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code
        time.sleep(0.01)
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)
    return 124


def wait_for_step(folder: Path) -> None:
    """Return when somebody trains, or might have ended."""
    journal, until = folder / "journal.txt", time.monotonic() + LIMIT_S
    while not (journal.exists() and journal.stat().st_size) and time.monotonic() < until:
        time.sleep(0.01)


def pair(folder: Path, seed: str, kind: str, nodes: int) -> dict[str, Any]:
    """Two starts within a moment, and what became of the run."""
    folder.mkdir()
    case, chance = CASES[kind], random.Random(seed)
    first = start(folder, f"{seed} first", 1, case.first)
    if chance.random() < TRAINS_BEFORE:
        wait_for_step(folder)
        time.sleep(chance.uniform(0.0, 1.0))
    second = start(folder, f"{seed} second", nodes, case.second)
    if case.happens:
        time.sleep(chance.uniform(0.0, 0.5))
        os.kill(first, case.happens)  # nothing where it has just ended: nobody waited for it yet
        if case.happens == signal.SIGSTOP:
            time.sleep(2 * PACE.silent_s)
            os.kill(first, signal.SIGCONT)
    codes = [ended(first), ended(second)]
    lines = (folder / "journal.txt").read_text().split("\n")[:-1]
    who = [line.split()[0] for line in lines]
    turns = [one for place, one in enumerate(who) if who[place - 1 : place] != [one]]
    # A person starts the run once more, if only to see that it is complete.
    last = ended(start(folder, f"{seed} last", 1, {"SLURM_JOB_ID": "3"}))
    status = read_status(folder / "run")
    record = folder / "run" / "metrics.jsonl"
    steps = [line["step"] for line in read(record)] if record.exists() else []
    whole = last == 0 and status is not None and status.state == "complete"
    whole = whole and steps == list(range(1, STEPS + 1))
    one_at_a_time = len(turns) <= (2 if case.in_turn else 1)
    expected = {EXIT_COMPLETE, EXIT_USAGE}
    if case.in_turn:
        expected |= {EXIT_STOPPED, EXIT_CANNOT_WRITE, 128 + signal.SIGKILL}
    good = whole and one_at_a_time and set(codes) <= expected
    result = {"kind": kind, "nodes": nodes, "seed": seed, "codes": codes, "trained": turns}
    said = "" if good else (folder / "said.txt").read_text()[-3000:]
    return result | {"good": good} | ({"said": said, "steps": steps} if said else {})


def pairs(count: int, seed: int, beside: int) -> list[dict[str, Any]]:
    """So many pairs, of every kind in turn."""
    every = [(kind, nodes) for kind in CASES for nodes in (1, 2)]
    with tempfile.TemporaryDirectory(prefix="pairs.") as name:
        work = [
            (Path(name, str(number)), f"{seed}.{number}", *every[number % len(every)])
            for number in range(count)
        ]
        # The pool ends its processes with SIGTERM, and a handler from the caller's Python would run
        # only after the wait for the next pair, which never comes.
        end_at_once = (signal.SIGTERM, signal.SIG_DFL)
        with get_context("fork").Pool(beside, signal.signal, end_at_once) as pool:
            return pool.starmap(pair, work, chunksize=1)


def main() -> None:
    """Run the pairs, show a table, and add them to the record."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--count", type=int, default=200)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--beside", type=int, default=10, help="how many run at a time")
    parser.add_argument("--out", type=Path, help="JSON file that the pairs are added to")
    args = parser.parse_args()
    results = pairs(args.count, args.seed, args.beside)
    for result in results:
        if not result["good"]:
            print(json.dumps(result, indent=1))
    print(f"{'':34}{'1 node':>9}{'2 nodes':>9}")
    good = Counter((one["kind"], one["nodes"]) for one in results if one["good"])
    made = Counter((one["kind"], one["nodes"]) for one in results)
    for kind in CASES:
        cells = [f"{good[kind, nodes]}/{made[kind, nodes]}" for nodes in (1, 2)]
        print(f"{kind:34}{cells[0]:>9}{cells[1]:>9}")
    print(f"{sum(good.values())} of {len(results)} pairs are as they should be")
    if args.out:
        record = json.loads(args.out.read_text()) if args.out.exists() else {"pairs": []}
        record["pairs"] += results
        record["machine"] = describe_machine()
        args.out.write_text(json.dumps(record, indent=1) + "\n")


if __name__ == "__main__":
    main()
