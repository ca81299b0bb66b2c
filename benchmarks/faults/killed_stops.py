"""Kill a script at random moments of a stop, and compare each resume with an uninterrupted run.

    python -m benchmarks.faults.killed_stops [--kills 50] [--out FILE]

Each attempt is one rank in a forked process. It must begin at the newest committed checkpoint, and
its weights, optimizer state and random generator must have the reference's bits before every step.
"""

from __future__ import annotations

import multiprocessing
import os
import random
import signal
import tempfile
import time
from collections import Counter, UserDict
from multiprocessing.connection import Connection
from pathlib import Path

import torch
import torch._dynamo  # the optimizers import it, which would slow down every fork
from torch import nn

import hpctrain
from benchmarks.speed.harness import describe_setup, make_parser, write_results
from hpctrain.errors import EXIT_STOPPED
from hpctrain.params.checksum import combined_tensor_checksum
from hpctrain.runs.checkpoint.manifest import find_newest_step

FORK = multiprocessing.get_context("fork")
STEPS_PER_ATTEMPT = 2


def train(run: Path, steps: int, parent: Connection) -> None:
    """Resume a run, take some steps, send the checksum of the state before each, and stop."""
    os.environ["TMPDIR"] = str(run.parent)  # a killed MPI leaves files behind
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(1000, 2000), nn.Dropout(), nn.Linear(2000, 1000))
    optimizer = torch.optim.AdamW(model.parameters())
    checksums: UserDict[int, bytes] = UserDict()  # a resume would restore a plain dictionary
    for step in hpctrain.track(model, optimizer, out=run).steps(10_000):
        moments = [tensor for state in optimizer.state.values() for tensor in state.values()]
        tensors = [*model.parameters(), *moments, torch.get_rng_state()]
        checksums[step] = combined_tensor_checksum(tensors)
        model(torch.randn(2, 1000)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if len(checksums) == steps:
            parent.send(checksums.data)
            signal.raise_signal(signal.SIGUSR1)


def attempt(run: Path, steps: int, kill_s: float | None) -> tuple[dict[int, bytes], float | None]:
    """Return an attempt's checksums by step, and the seconds of its stop unless it was killed."""
    receiver, sender = FORK.Pipe(duplex=False)
    process = FORK.Process(target=train, args=(run, steps, sender))
    process.start()
    sender.close()
    checksums = receiver.recv()
    began_s = time.monotonic()
    process.join(kill_s)
    process.kill()
    process.join()
    if process.exitcode == -signal.SIGKILL:
        return checksums, None
    assert process.exitcode == EXIT_STOPPED, process.exitcode
    return checksums, time.monotonic() - began_s


def describe_moment(checkpoints: Path, first_step: int) -> str:
    """Say how far a killed stop had come."""
    if find_newest_step(checkpoints) > first_step:
        return "after the commit"
    return "while writing" if any(checkpoints.glob("*.tmp-*")) else "before writing"


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--kills", type=int, default=50)
    args = parser.parse_args()
    draw = random.Random(0)
    kills: Counter[str] = Counter()
    resumes = []
    with tempfile.TemporaryDirectory() as folder:
        run = Path(folder, "killed")
        _, whole_stop_s = attempt(run, STEPS_PER_ATTEMPT, None)
        assert whole_stop_s is not None
        is_last = False
        while not is_last:
            is_last = kills.total() == args.kills
            newest = find_newest_step(run / "checkpoints")
            kill_s = None if is_last else draw.uniform(0.0, whole_stop_s)
            checksums, stop_s = attempt(run, STEPS_PER_ATTEMPT, kill_s)
            assert min(checksums) == newest, f"resumed from {min(checksums)}, not from {newest}"
            resumes.append(checksums)
            if stop_s is None:
                kills[describe_moment(run / "checkpoints", newest)] += 1
            else:
                whole_stop_s = stop_s
        reference, _ = attempt(Path(folder, "reference"), max(checksums) + 1, None)
    identical = sum(resume.items() <= reference.items() for resume in resumes)
    result = {"kills": dict(kills), "resumes": len(resumes), "bitwise_identical": identical}
    write_results(args.out, describe_setup() | result)
    print(result)


if __name__ == "__main__":
    main()
