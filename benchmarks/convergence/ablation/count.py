"""Count steps, samples and bytes, with the ranks as threads of this process."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.convergence.ablation.cases import (
    NODES,
    ROUND,
    SKIPPED,
    TARGET,
    UNMEASURED,
    Case,
    Line,
)
from benchmarks.convergence.threaded_run import train_on_threads
from hpctrain.batch import StepTimes
from hpctrain.runs.metrics.jsonl import read_jsonl
from hpctrain.trainer import stop_request as signals
from hpctrain.trainer.trainer import Trainer


def count_steps(case: Case, times: StepTimes | None) -> Line:
    """Train to the target, and count the steps and samples that it took.

    Args:
        case: The run to train.
        times: The step times to give to its batch size policy.
    """
    loaded = case.load_config("data.prefetch=0", "record.every_steps=25")
    return train_on_threads(loaded, NODES, times, StopAtTarget, read_training, range(NODES))


def count_bytes(variant: str, per_node: int) -> Line:
    """Count the inter-node bytes per step and node over one Leader SGD round."""
    overrides = (*UNMEASURED, f"batch.batch_global={NODES * per_node}")
    overrides += ("data.limit_train=4000", "data.limit_test=8", "data.prefetch=0")
    overrides += ("record.every_steps=1", "evaluate.every_epochs=0")
    length = f"train.steps={SKIPPED + ROUND + 16}"
    loaded = Case(variant, 1e-4).load_config(*overrides, length=length)
    node_of = [rank // per_node for rank in range(NODES * per_node)]
    return train_on_threads(loaded, len(node_of), None, StopAtTarget, read_bytes, node_of)


@dataclass
class StopAtTarget:
    """Replaces a run's stop request: stops once two consecutive evaluations meet the target."""

    trainer: Trainer
    evaluations: list[Mapping[str, float]] = field(default_factory=list)

    def poll_stop_reason(self, save_s: float, late: int = 0) -> int:
        """Return the stop reason, like `signals.StopRequestWatcher.poll_stop_reason`.

        Local, identical on all ranks.
        """
        results = self.trainer.evaluator.results
        if results and (not self.evaluations or self.evaluations[-1] is not results):
            self.evaluations.append(results)
        curve = [(0.0, metrics["loss"], metrics["accuracy"]) for metrics in self.evaluations]
        return signals.NONE if TARGET.reached_at(curve) is None else signals.STOP_FILE


def read_training(folder: Path) -> Line:
    """Read a run's step and samples at the target, its batch sizes and its validation curve."""
    lines = [line for line in read_jsonl(folder / "metrics.jsonl") if line["kind"] == "eval"]
    curve = [[line[name] for name in ("step", "samples", "loss", "accuracy")] for line in lines]
    curve = [point for point in curve if point[2] is not None]
    step = TARGET.reached_at([(at, loss, accuracy) for at, _, loss, accuracy in curve])
    samples = next((samples for at, samples, *_ in curve if at == step), None)
    batches: list[list[int]] = []
    for decided in read_jsonl(folder / "batch_plan.jsonl"):
        if not batches or batches[-1][1] != decided["batch_global"]:
            batches.append([decided["step"], decided["batch_global"]])
    return {"steps": step, "samples": samples, "batches": batches, "curve": curve}


def read_bytes(folder: Path) -> Line:
    """Read the bytes sent per step and node over one synchronization round.

    A metrics row holds the mean over the steps reduced since the previous row. The run's last row,
    which covers all remaining steps, is excluded.
    """
    lines = [line for line in read_jsonl(folder / "metrics.jsonl") if line["kind"] == "step"]
    pairs = [(a, b) for a, b in zip(lines, lines[1:], strict=False) if a["step"] >= SKIPPED]
    pairs = [(a, b) for a, b in pairs if b["step"] <= SKIPPED + ROUND]
    steps = sum(b["step"] - a["step"] for a, b in pairs)
    assert steps == ROUND, [b["step"] for _, b in pairs]
    sent = sum(b["bytes_sent_inter"] * (b["step"] - a["step"]) for a, b in pairs)
    return {"bytes_per_node": round(sent / steps / NODES), "of_steps": steps}
