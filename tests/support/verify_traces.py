"""Makes up the traces that `hpctrain verify` compares."""

from __future__ import annotations

import torch

from hpctrain.verify.training_trace import EpochRecord, StepRecord, TrainingTrace


def trace(rank: int = 0) -> TrainingTrace:
    """Two updates of one parameter, in two epochs of 40 samples, without a mistake."""
    result = TrainingTrace(eps=1e-7)
    for number in range(2):
        weight, gradient = torch.full((4,), 1.0 - number), torch.full((4,), 0.5)
        step = StepRecord(number, {name: f"train.py:{n}" for n, name in enumerate(LINES)})
        step.inputs, step.n_rows, step.losses = [f"{rank} {number}"], 8, [0.3 + number]
        step.rng_hashes, step.buffers = [[(f"{rank}", "later")]], {"0 mean": weight}
        step.names, step.before, step.after = ["weight"], [weight], [weight - 1]
        step.gradient, step.applied, step.clipped = [gradient], [gradient], [True]
        step.lr, step.threshold, step.state = [0.1], 1.0, [weight]
        step.early_clipped, step.plateau_metrics = [gradient], [0.3]
        result.steps.append(step)
        order = [(place * 7 + number) % 20 * 2 + rank for place in range(20)]
        epoch = EpochRecord(
            "train.py:9", True, number, "data", [order[:8], order[8:16]], order[16:]
        )
        epoch.ended = epoch.had_backward = epoch.has_set_epoch = True
        result.epochs.append(epoch)
    return result


LINES = ("forward", "backward", "clip between", "clip", "schedule", "step")
