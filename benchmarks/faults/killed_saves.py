"""Kill a run at random moments of a save, and check which checkpoint the next attempt uses.

    python -m benchmarks.faults.killed_saves [--kills 50]

Eight ranks run as threads of a forked process, with the rules of full-qsparse.toml and a checkpoint
that they write together. Each attempt must resume from the newest committed checkpoint, and the run
must end with the validation loss of one that was never killed.
"""

from __future__ import annotations

import argparse
import math
import multiprocessing
import random
import tempfile
import time
from pathlib import Path
from unittest.mock import patch

import torch._dynamo  # noqa: F401  # the optimizers import it, which would slow down every fork

from benchmarks.speed import checkpoint_scaling as scaling
from hpctrain.config.loader import LoadedConfig
from hpctrain.runs.checkpoint import writers
from hpctrain.trainer import trainer_builder as builder
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import run_threads
from tests.support.recorded import lines

RANKS = 8
FORK = multiprocessing.get_context("fork")


def configure(steps: int) -> LoadedConfig:
    """Return the configuration of a run of this many steps, at a constant learning rate."""
    sections = {"train": {"steps": steps, "device": "cpu"}, "checkpoint": {"every_steps": 3}}
    return scaling.configure(scaling.CASES["full"] | sections)


def attempt(loaded: LoadedConfig, run: Path) -> None:
    """Resume a run, note its first step in a file beside it, and train it to the end."""
    options = builder.TrainCommandOptions(out=run, resume="auto")

    def body(comm: Communicator) -> None:
        world = builder.ProcessGroupInfo(comm)
        with builder.build_or_resume_trainer(loaded, world, options) as trainer:
            if comm.rank == 0:
                run.with_suffix(".start").write_text(str(trainer.ctx.clock.step))
            trainer.train()

    file_bytes = math.ceil(writers.FILE_BYTES * scaling.N_PARAMS / 1e9)
    with patch.object(writers, "FILE_BYTES", file_bytes):
        run_threads(RANKS, body, node_of=[rank // 2 for rank in range(RANKS)], only_waits=True)


def kill_during_save(loaded: LoadedConfig, run: Path, saves: int, fraction: float) -> bool:
    """Time `saves` whole saves, and kill the run after that fraction of one in the next.

    Returns whether that save was still incomplete.
    """
    seen = set(run.glob("checkpoints/*.tmp-*"))
    process = FORK.Process(target=attempt, args=(loaded, run))
    process.start()
    save_s = 0.0
    for number in range(saves + 1):
        while not (new := set(run.glob("checkpoints/step-*.tmp-*")) - seen):
            assert process.is_alive(), f"the attempt ended with {process.exitcode}"
            time.sleep(0.001)
        seen |= new
        folder, began_s = max(new), time.monotonic()
        if number < saves:
            while folder.exists():
                time.sleep(0.001)
            save_s = time.monotonic() - began_s
    time.sleep(fraction * save_s)
    process.kill()
    process.join()
    return folder.exists()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--kills", type=int, default=50)
    kills, draw = parser.parse_args().kills, random.Random(0)
    with tempfile.TemporaryDirectory() as folder:
        run, reference = Path(folder, "killed"), Path(folder, "reference")
        newest = correct = incomplete = 0
        for _ in range(kills):
            incomplete += kill_during_save(configure(10_000), run, 1, draw.uniform(0.0, 1.2))
            correct += int(run.with_suffix(".start").read_text()) == newest
            newest = max(int(path.name[5:]) for path in run.glob("checkpoints/step-????????"))
        for path in (run, reference):
            process = FORK.Process(target=attempt, args=(configure(newest + 8), path))
            process.start()
            process.join()
        correct += int(run.with_suffix(".start").read_text()) == newest
        losses = [lines(path, "eval")[-1]["loss"] for path in (run, reference)]
    print(f"{kills} kills, {incomplete} of them before the commit")
    print(f"resumes from the newest checkpoint: {correct - 1}")
    print(f"final validation loss: {losses[0]!r}, and without kills: {losses[1]!r}")


if __name__ == "__main__":
    main()
