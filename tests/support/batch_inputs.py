"""Synthetic inputs for testing batch size policies: noise estimates and step times."""

from __future__ import annotations

import math

from hpctrain.batch import PolicyInputs, StepTimes
from hpctrain.builders.batch import build_policy
from hpctrain.noise.noise_scale_estimate import NoiseEstimate

N = 10_000


def make_noise(b_s, low=None, high=None, *, s2=1000.0):
    """Return a resolved noise estimate; without `b_s`, an unresolved one of at least `low`."""
    if b_s is None:
        return NoiseEstimate(math.nan, low, math.inf, False, s2, -0.1, 20)
    low, high = low or b_s / 1.3, high or b_s * 1.3
    return NoiseEstimate(b_s, low, high, True, s2, s2 / (b_s - 1.0), 20)


def make_inputs(step, *, samples=None, ranks=4, **known):
    samples = 128 * step if samples is None else samples
    return PolicyInputs(step, samples, samples / N, N, ranks, **known)


def make_times(b_half, per_sample_s=1e-4):
    return StepTimes(b_half * per_sample_s, per_sample_s)


def restore_policy(table, policy):
    again = build_policy(table)
    again.load_state(policy.state())
    return again


def one_size_times(b_half):
    return StepTimes(b_half * 1e-4, 1e-4, from_one_size=True)
