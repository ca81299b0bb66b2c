"""Stateless random numbers, derived from a purpose, a seed and keys such as epoch or rank."""

from __future__ import annotations

from enum import IntEnum

import numpy as np


class RngPurpose(IntEnum):
    """Names each use of random numbers in the data pipeline, such as shuffling or augmentation.

    The value is mixed into the seed, so that the uses are independent. Changing a value breaks
    exact resume.
    """

    ORDER = 1
    PARTITION = 2
    SHARD_ORDER = 3
    AUGMENT = 4
    SPLIT = 5
    SHIFT = 6
    TEACHER = 7
    EXAMPLES = 8
    PROBE = 9
    ITEM = 10
    STATISTICS = 11


def make_seeded_generator(purpose: RngPurpose, *key: int) -> np.random.Generator:
    """Return a reproducible NumPy PCG64 generator for one purpose, such as shuffling.

    It is seeded by (purpose, *key), where the keys are integers such as the seed and the epoch.

    The purpose comes first because a seed sequence ignores trailing zeros. All streams of one
    purpose must use the same number of keys.
    """
    return np.random.Generator(np.random.PCG64(np.random.SeedSequence((int(purpose), *key))))


def per_sample_seeds(
    purpose: RngPurpose, seed: int, epoch: int, samples_B: np.ndarray
) -> np.ndarray:
    """Return a uint64 random seed for each sample, for example for its augmentation.

    It depends on the purpose, the seed, the epoch and the sample's index, but not on the batch.

    Source: the output function of SplitMix64 (Steele, Lea, Flood, "Fast splittable pseudorandom
    number generators", OOPSLA 2014), applied to a counter; the start is a hash of (seed, epoch).
    """
    start = np.random.SeedSequence((int(purpose), seed, epoch)).generate_state(1, np.uint64)
    bits = start + (samples_B.astype(np.uint64) + np.uint64(1)) * np.uint64(0x9E3779B97F4A7C15)
    bits = (bits ^ (bits >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    bits = (bits ^ (bits >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    mixed: np.ndarray = bits ^ (bits >> np.uint64(31))
    return mixed
