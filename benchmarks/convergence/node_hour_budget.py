"""Compare the loss of runs with a node-hour budget with the same schedule at a known length.

    python -m benchmarks.convergence.node_hour_budget [--seeds 10] --out FILE.json

The training is real and its clock is simulated: each job has a different number of nodes and speed,
takes minutes to start, and is killed or asked to stop after some hours. The reference run of each
pair processes the same number of samples without interruption, and decays its learning rate over
the last fifth. The task is digits, with an MLP of 32 units, for about 1,500 steps.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np

from benchmarks.machine import describe_machine
from hpctrain.batch.batch_size_controller import NextBatchSizeDecision
from hpctrain.clock import TrainingClock
from hpctrain.config.loader import load_config_from_dict
from hpctrain.control import stop_request
from hpctrain.runs.node_hours import NodeHourMeter
from hpctrain.trainer.entrypoint import TrainingResult, run_training
from hpctrain.trainer.node_hour_budget import NodeHourBudget
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads

HOUR_S = 3600.0
BUDGET_H = 200
TREE: dict[str, Any] = {
    "data": {"kind": "digits", "prefetch": 0},
    "model": {"kind": "mlp", "widths": [32]},
    "batch": {"batch_global": 32},
    "evaluate": {"every_epochs": 5},
    "checkpoint": {"every_steps": 20},
    "record": {"progress": "none"},
}


class Killed(Exception):
    """Raised when the simulated job loses its nodes."""


class SimulatedCluster:
    """Runs a training as a sequence of jobs on a simulated clock."""

    def __init__(self, seed: int) -> None:
        self._rng = np.random.default_rng(seed)
        self._sample_s = BUDGET_H * HOUR_S / 32 / 1500
        self.used_s, self.jobs = 0.0, 0

    def train(self, folder: Path, tree: dict[str, Any]) -> TrainingResult:
        """Start jobs until the run is complete."""
        while True:
            self.jobs += 1
            self._nodes = int(self._rng.integers(1, 17))
            self._speed = float(np.exp(self._rng.normal(0, 0.15)))
            self._left_s = self._rng.exponential(60 * HOUR_S)  # in node-seconds
            self._killed = self._rng.random() < 0.5
            self.used_s += self._nodes * self._rng.uniform(30, 600)
            self._began_s = self.used_s
            with (
                mock.patch.object(NodeHourMeter, "total_node_seconds", return_value=self.used_s),
                mock.patch.object(
                    NodeHourBudget,
                    "update_lr_schedule",
                    self._step(NodeHourBudget.update_lr_schedule),
                ),
                mock.patch.object(stop_request.StopRequestWatcher, "poll_stop_reason", self._poll),
            ):
                try:
                    outcome = launch_run(folder, tree)
                except Exception as error:
                    if not isinstance(error.__cause__, Killed):
                        raise
                    continue
            if outcome.complete:
                return outcome

    def _step(self, decide: Any) -> Any:
        def step(
            budget: NodeHourBudget, following: NextBatchSizeDecision, clock: TrainingClock
        ) -> Any:
            clock.seconds = (self.used_s - self._began_s) / budget.nodes
            decision = decide(budget, following, clock)
            took_s = 32 * self._sample_s * self._speed * float(np.exp(self._rng.normal(0, 0.05)))
            self.used_s, self._left_s = self.used_s + took_s, self._left_s - took_s
            return decision

        return step

    def _poll(self, save_s: float, late: int = 0) -> int:
        if self._left_s > 0:
            return stop_request.NONE
        if self._killed:
            raise Killed
        return stop_request.USR1


def launch_run(folder: Path, tree: dict[str, Any]) -> TrainingResult:
    """Launch or resume a run on one rank."""
    loaded, options = (
        load_config_from_dict(TREE | tree),
        TrainCommandOptions(out=folder, resume="auto"),
    )
    return run_threads(1, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))[0]


def run_pair(seed: int) -> dict[str, Any]:
    """Run the budgeted training and its reference for one seed."""
    lr = {"base": 0.2, "schedule": "wsd", "warmup_epochs": 1.0}
    cluster = SimulatedCluster(seed)
    with tempfile.TemporaryDirectory() as folder:
        budget = {"budget": f"{BUDGET_H} node-hours"}
        run = cluster.train(Path(folder, "budget"), {"seed": seed, "lr": lr, "train": budget})
        length = {"samples": run.samples}
        known = launch_run(Path(folder, "known"), {"seed": seed, "lr": lr, "train": length})
    return {
        "seed": seed,
        "jobs": cluster.jobs,
        "steps": run.step,
        "used": round(cluster.used_s / BUDGET_H / HOUR_S, 4),
        "loss": run.results["loss"],
        "loss_known_end": known.results["loss"],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=10)
    parser.add_argument("--out", type=Path, required=True)
    args = parser.parse_args()
    runs = [run_pair(seed) for seed in range(args.seeds)]
    args.out.write_text(json.dumps({"machine": describe_machine(), "runs": runs}, indent=1) + "\n")


if __name__ == "__main__":
    main()
