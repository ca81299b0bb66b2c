"""Train hpctrain to a target loss, with its ranks as threads of this process."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

from benchmarks.convergence.batch.target import Point, smoothed_loss
from benchmarks.convergence.threaded_run import train_on_threads
from hpctrain.batch import StepTimes
from hpctrain.config.loader import load_config_from_dict
from hpctrain.control import stop_request as signals
from hpctrain.runs.metrics.jsonl import read_jsonl
from hpctrain.trainer.trainer import Trainer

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

    def poll_stop_reason(self, save_s: float, late: int = 0) -> int:
        """Return the stop reason, like `signals.StopRequestWatcher.poll_stop_reason`.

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
    loaded = load_config_from_dict(tree | {"data": {"prefetch": 0} | tree["data"]})
    make_stop = partial(StopAtTarget, target=target, span=span)
    return train_on_threads(loaded, ranks, times, make_stop, read_run)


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
