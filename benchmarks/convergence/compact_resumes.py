"""Measure the loss that five resumes from compact checkpoints cost the example gpt-sparse.

    python -m benchmarks.convergence.compact_resumes [--seed 0]

Four nodes run as threads. An exact resume ends with the same bits as the uninterrupted run.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from hpctrain.config.loader import load_config
from hpctrain.control import stop_request
from hpctrain.trainer import trainer_builder as builder
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import run_threads
from tests.support.recorded import lines

CONFIG = Path(__file__).resolve().parents[2] / "configs" / "research/gpt-sparse.toml"
STOPS = (333, 666, 999, 1333, 1666)
"""The steps after which the run stops, of 2,000; most are within a round."""


def final_loss(seed: int, stops: tuple[int, ...]) -> float:
    """Train with a stop and a resume at each of these steps, and return the validation loss."""
    settings = [f"seed={seed}", "checkpoint.compact=true", "record.progress=none"]
    loaded = load_config(CONFIG, [*settings, "evaluate.every_steps=2000"])

    def attempt(run: Path, stop: int | None) -> None:
        def body(comm: Communicator) -> None:
            options = builder.TrainCommandOptions(out=run, resume="auto")
            world = builder.ProcessGroupInfo(comm)
            with builder.build_or_resume_trainer(loaded, world, options) as trainer:
                clock = trainer.ctx.clock
                trainer.ctx.run_manager.stop.poll_stop_reason = lambda *_: (
                    stop_request.STOP_FILE if stop and clock.step >= stop else stop_request.NONE
                )
                trainer.train()

        run_threads(4, body, node_of=range(4), only_waits=True)

    with tempfile.TemporaryDirectory() as folder:
        for stop in (*stops, None):
            attempt(Path(folder, "run"), stop)
        return float(lines(Path(folder, "run"), "eval")[-1]["loss"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seed", type=int, default=0)
    seed = parser.parse_args().seed
    print(f"uninterrupted: {final_loss(seed, ()):.4f}", flush=True)
    print(f"five compact resumes: {final_loss(seed, STOPS):.4f}")


if __name__ == "__main__":
    main()
