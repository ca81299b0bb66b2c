"""Batch size policies, which adapt the global batch size, and the learning rate schedule.

The batch size changes in `batch_size_controller.py`: before each step,
`BatchController.next_batch_size` queries the configured policy, and the trainer
uses the batch size that it returns.

The policies, one file per `batch.kind`:

    fixed_batch_size.py         a constant batch size
    diversity_policy.py         the largest batch size that the gradient diversity permits

The other policies are in `research/batch/`.

Shared by the policies:

    config.py               the `[batch]` configuration sections; `builders/batch.py` creates
                            the policy
    policy.py               the `BatchPolicy` interface; start here to add a policy
    periodic_policy.py      base class of policies that decide every few steps
    scaling_efficiency.py   formulas for statistical efficiency and goodput
    step_time_model.py      linear model of the step time as a function of the batch size

The learning rate:

    lr_schedule.py          the `[lr]` section: warm-up, decay and scaling with the batch size
    budget_lr_schedule.py   decay that ends when a budget of node-hours is spent
"""

from __future__ import annotations

from hpctrain.batch.config import (
    AdaBatch,
    AdaptiveTable,
    BatchConfig,
    BatchTable,
    Cosine,
    CustomBatch,
    DiveBatch,
    Diversity,
    Fixed,
    Goodput,
    NormTest,
    Replay,
    Seesaw,
)
from hpctrain.batch.policy import BatchPolicy, Decision, PolicyInputs, Seen, StepTimes

__all__ = [
    "AdaBatch",
    "AdaptiveTable",
    "BatchConfig",
    "BatchPolicy",
    "BatchTable",
    "Cosine",
    "CustomBatch",
    "Decision",
    "DiveBatch",
    "Diversity",
    "Fixed",
    "Goodput",
    "NormTest",
    "PolicyInputs",
    "Replay",
    "Seen",
    "Seesaw",
    "StepTimes",
]
