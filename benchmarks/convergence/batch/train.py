"""Train hpctrain to a target loss, with its ranks as threads of this process."""

from __future__ import annotations

import contextlib
import io
import tempfile
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar

from benchmarks.convergence.batch.target import Point, smoothed_loss
from hpctrain.batch import StepTimes
from hpctrain.config.loader import LoadedConfig, load_config_from_dict
from hpctrain.errors import NonFinite
from hpctrain.runs.metrics.jsonl import read_jsonl
from hpctrain.trainer import stop_request as signals
from hpctrain.trainer.builder import ProcessGroupInfo, StartOptions, open_trainer
from hpctrain.trainer.trainer import Trainer
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import RankError, run_threads

Tree = dict[str, Any]


@dataclass
class StopAtTarget:
    """Replaces a run's stop request: stops at the target, or at HOPELESS times the first loss."""

    trainer: Trainer
    target: float
    span: float
    _latest: Mapping[str, float] | None = None
    _curve: list[Point] = field(default_factory=list)

    HOPELESS: ClassVar[float] = 100.0

    def poll(self, save_s: float, late: int = 0) -> int:
        """Return the stop reason, like `signals.StopRequest.poll`.

        Local, identical on all ranks.
        """
        clock, results = self.trainer.ctx.clock, self.trainer.evaluator.results
        if not results or results is self._latest:
            return signals.NONE
        self._latest = results
        self._curve.append((clock.step, clock.samples, results["loss"]))
        diverged = not results["loss"] <= self.HOPELESS * self._curve[0][2]
        reached = smoothed_loss(self._curve, self.span) <= self.target
        return signals.STOP_FILE if reached or diverged else signals.NONE


def train(
    tree: Tree,
    ranks: int,
    *,
    times: StepTimes | None = None,
    target: float = 0.0,
    span: float = 0.0,
) -> dict[str, Any]:
    """Run one training and return its results.

    Args:
        tree: The configuration as a nested dict.
        ranks: Number of threads, which take turns computing.
        times: Step times to give to the policy in place of the threads' own.
        target: Validation loss at which the run stops.
        span: Number of samples over which that loss is averaged.

    Returns:
        curve: (step, samples, loss, accuracy) of every evaluation; plan: the policy's decisions
        that changed the batch size; diverged.
    """
    began = time.process_time()
    loaded = load_config_from_dict(tree | {"data": {"prefetch": 0} | tree["data"]})
    with tempfile.TemporaryDirectory() as name, contextlib.redirect_stderr(io.StringIO()):
        folder, diverged = Path(name) / "run", False
        try:
            run_threads(
                ranks,
                lambda comm: run_rank(comm, loaded, folder, times, target, span),
                only_waits=True,
            )
        except RankError as error:
            if not isinstance(error.__cause__, NonFinite):
                raise
            diverged = True
        result = read_run(folder)
    cpu_s = round(time.process_time() - began, 1)
    return result | {"diverged": diverged, "cpu_s": cpu_s}


def run_rank(
    comm: Communicator,
    loaded: LoadedConfig,
    folder: Path,
    times: StepTimes | None,
    target: float,
    span: float,
) -> None:
    """Run the training on one rank. Collective."""
    with open_trainer(loaded, ProcessGroupInfo(comm), StartOptions(out=folder)) as trainer:
        trainer.ctx.run_manager.stop = StopAtTarget(trainer, target, span)  # type: ignore[assignment]
        if times is not None:
            trainer.ctx.batch_controller.override_step_times(times)
        trainer.train()


def read_run(folder: Path) -> dict[str, Any]:
    """Read a run directory's validation curve and batch size changes, in compact form.

    The log keeps these for hundreds of runs, so losses are rounded to six digits.
    """
    lines = [line for line in read_jsonl(folder / "metrics.jsonl") if line["kind"] == "eval"]
    curve = [[x["step"], x["samples"], x["loss"], x["accuracy"]] for x in lines]
    plan_path = folder / "batch_plan.jsonl"
    return {
        "samples_per_epoch": round(lines[-1]["samples"] / lines[-1]["epoch"]),
        "curve": [round_point(point) for point in curve if point[2] is not None],
        "plan": batch_size_changes(read_jsonl(plan_path)) if plan_path.exists() else [],
    }


def round_point(point: Sequence[float]) -> list[float]:
    """Round the loss and the accuracy of a (step, samples, loss, accuracy) point."""
    step, samples, loss, accuracy = point
    return [step, samples, float(f"{loss:.6g}"), float(f"{accuracy:.4g}")]


def batch_size_changes(plan: Iterable[Tree]) -> list[Tree]:
    """Return the entries of a batch plan at which the batch size changes."""
    entries: list[Tree] = []
    for decision in plan:
        if not entries or entries[-1]["batch_global"] != decision["batch_global"]:
            entries.append({name: decision[name] for name in ("step", "samples", "batch_global")})
    return entries
