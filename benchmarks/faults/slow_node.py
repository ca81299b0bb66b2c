"""Measure at which step a slow rank is named, and count false alarms of slow nodes and spikes.

    python -m benchmarks.faults.slow_node [--ranks 2] [--steps 200] [--out FILE.json]

Each entry point trains twice on this machine, with a timed wait of 30 ms as its computing: once
with a last rank that waits 1.3 times as long, and once without. Then the spike rule is given the
losses of a real training with small batches, the digits on a small network, which has no spikes.
That is repeated with one step whose inputs are scaled by 30, with random labels.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
from torch import nn

from benchmarks.faults.harness.results_file import save_results
from hpctrain.control.loss_spike_detection import LossSpikeDetector, LossSpikeReporter
from hpctrain.data.sources.digits import _read_digits
from hpctrain.transport.topology import Topology

ROOT = Path(__file__).resolve().parents[2]
TRAINING = ROOT / "benchmarks" / "faults" / "harness" / "slow_rank_training.py"
ENTRIES = ("train", "replicas", "asynchronous", "attach", "reconcile", "ddp")
LOSS_STEPS, LOSS_RANKS, BAD_STEPS = 3000, 8, range(200, 3000, 400)


def run_trainings(ranks: int, steps: int) -> dict[str, list[dict[str, Any]]]:
    """Train through each entry point with and without a slow rank, and return the alarms."""
    launch = [str(ROOT / "tools" / "launch"), str(ranks), "--", sys.executable, str(TRAINING)]
    names = [*ENTRIES, *(f"{entry}-equal" for entry in ENTRIES)]
    with tempfile.TemporaryDirectory() as out:
        options = [f"--out={out}", f"--steps={steps}", "--factor=1.3"]
        subprocess.run([*launch, *options, *names], check=True, stdin=subprocess.DEVNULL)
        return {name: read_alarms(Path(out, name)) for name in names}


def read_alarms(folder: Path) -> list[dict[str, Any]]:
    """Return the step and text of a run's notes of slow nodes and spikes."""
    rows = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return [
        {"step": row["step"], "text": row["text"].replace(socket.gethostname() + " (", "HOST (")}
        for row in rows
        if row["kind"] == "note" and ("slower" in row["text"] or "spike" in row["text"])
    ]


def record_digit_losses(batch_local: int) -> tuple[list[list[float]], dict[int, float]]:
    """Train on the digits; return each step's loss per rank, and the losses of bad batches."""
    torch.manual_seed(0)
    images, classes = map(torch.tensor, _read_digits())
    x, y = images.flatten(1).float() / images.max(), classes.long()
    model = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    losses, bad = [], {}
    for step in range(LOSS_STEPS):
        batch = torch.randint(len(x), (LOSS_RANKS * batch_local,))
        loss_B = nn.functional.cross_entropy(model(x[batch]), y[batch], reduction="none")
        losses.append(loss_B.view(LOSS_RANKS, -1).mean(1).tolist())
        if step in BAD_STEPS:
            labels = torch.randint(10, (batch_local,))
            bad[step] = nn.functional.cross_entropy(model(30 * x[:batch_local]), labels).item()
        optimizer.zero_grad()
        torch.autograd.backward(loss_B.mean())
        optimizer.step()
    return losses, bad


def find_spikes(losses: list[list[float]]) -> list[str]:
    """Return the warnings that these losses, by step and rank, give."""
    detectors = [LossSpikeDetector() for _ in losses[0]]
    reporter, warnings = LossSpikeReporter(Topology.from_node_labels([0] * len(detectors))), []
    for step, by_rank in enumerate(losses):
        for rank, (detector, loss) in enumerate(zip(detectors, by_rank, strict=True)):
            if high := detector.check_loss(step, loss, 1):
                reporter.record_high_loss(rank, high)
            reporter.largest_rise = max(reporter.largest_rise, detector.largest_rise)
        warnings += reporter.collect_warnings(final=step == len(losses) - 1)
    return warnings


def measure_spike_rule(batch_local: int) -> dict[str, int]:
    """Count the false alarms, also after resumes, and the bad batches that are found."""
    losses, bad = record_digit_losses(batch_local)
    found = 0
    for step, loss in bad.items():
        changed = [*losses[:step], [loss, *losses[step][1:]]]
        found += any(f"step {step} on rank 0" in text for text in find_spikes(changed))
    parts = [losses[first : first + 500] for first in range(0, LOSS_STEPS, 500)]
    return {
        "false_alarms": len(find_spikes(losses)),
        "false_alarms_if_resumed_every_500_steps": sum(len(find_spikes(part)) for part in parts),
        "bad_batches": len(bad),
        "found": found,
    }


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--out", type=Path)
    args = parser.parse_args()
    results = {
        "ranks": args.ranks,
        "steps": args.steps,
        "alarms": run_trainings(args.ranks, args.steps),
        "load_average": os.getloadavg()[0],
        "spikes_by_local_batch": {size: measure_spike_rule(size) for size in (1, 4, 16, 64)},
    }
    print(json.dumps(results, indent=1))
    save_results(args.out, results)


if __name__ == "__main__":
    main()
