"""The contract that every batch size policy must satisfy."""

from __future__ import annotations

import json
import math
import random
from collections.abc import Iterator

from hpctrain.batch import BatchTable, Decision, PolicyInputs
from hpctrain.builders.batch import build_policy
from hpctrain.noise.noise_scale_estimate import GroupSums
from tests.support.batch_inputs import (
    make_inputs,
    make_noise,
    make_times,
    one_size_times,
    restore_policy,
)

N_DECISIONS = 200


def random_observations() -> Iterator[PolicyInputs]:
    """Yield random policy inputs: missing values, small and large noise, times, inf and NaN."""
    rng = random.Random(4)
    step = samples = 0
    for _ in range(N_DECISIONS):
        step, samples = step + rng.randint(1, 40), samples + rng.randint(64, 4096)
        b_s = 10.0 ** rng.uniform(0.1, 6)
        known = {
            "noise": rng.choice(
                [None, make_noise(None, low=b_s), make_noise(b_s, b_s / 2, b_s * 3)]
            ),
            "times": rng.choice([None, make_times(b_s), one_size_times(b_s)]),
            "latest": rng.choice([None, GroupSums(4, 256.0, 300.0 * b_s, b_s)]),
            "epoch_diversity": rng.choice([None, b_s, math.inf, math.nan]),
            "losses": [(at, rng.random()) for at in range(max(step - 50, 0), step, 5)],
        }
        yield make_inputs(step, samples=samples, **known)


def decisions_are_valid_and_deterministic(config: BatchTable) -> None:
    """Every rank decides separately from the same inputs, so the decisions must be equal."""
    policies = build_policy(config), build_policy(config)
    for known in random_observations():
        decision, other = (policy.decide(known) for policy in policies)
        assert decision == other, "two ranks would take different batches"
        assert isinstance(decision, Decision)
        assert isinstance(decision.batch_global, int)
        least = getattr(config, "smallest", 1)
        assert least <= decision.batch_global <= config.largest, "outside the configured bounds"
        assert 0.0 < decision.gain < math.inf
        json.dumps(decision.facts, allow_nan=False)


def restored_policy_makes_the_same_decisions(config: BatchTable) -> None:
    uninterrupted, policy = build_policy(config), build_policy(config)
    for number, known in enumerate(random_observations()):
        if number % 10 == 5:
            policy = restore_policy(config, policy)
        assert policy.decide(known) == uninterrupted.decide(known), (
            f"after a checkpoint, at decision {number}"
        )


CHECKS = [
    decisions_are_valid_and_deterministic,
    restored_policy_makes_the_same_decisions,
]
