"""A sampler's generator of any library is saved, and restored even if the sampler lacks it yet."""

import random

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, SequentialSampler

from hpctrain.custom_loop.loader.sampler_state import SamplerAttributeState
from hpctrain.params.state_serialization import deserialize, serialize
from hpctrain.params.stateful_objects import rng_state_bytes


def make_sampler(rng=None):
    sampler = SequentialSampler(range(4))
    sampler.rng = rng
    return sampler, SamplerAttributeState(DataLoader(range(4), sampler=sampler))


def restore(changed):
    sampler, state = make_sampler()
    state.restore_attributes(deserialize(*serialize(changed, "sampler")))
    return sampler.rng


@pytest.mark.parametrize(
    "make",
    [
        lambda: torch.Generator().manual_seed(3),
        lambda: random.Random(3),
        lambda: np.random.default_rng(3),
        lambda: np.random.Generator(np.random.Philox(3)),
        lambda: np.random.RandomState(3),
    ],
)
def test_a_generator_is_restored(make):
    sampler, state = make_sampler()
    sampler.rng = make()
    assert rng_state_bytes(restore(state.changed_attributes())) == rng_state_bytes(make())


def test_a_state_that_was_stored_with_arrays_is_restored():
    rng = np.random.RandomState(3)
    restored = restore({"loader.sampler.rng": {"numpy legacy": rng.get_state(legacy=False)}})
    assert restored.rand() == rng.rand()


def test_a_generator_without_a_state_is_left_out():
    _, state = make_sampler(random.SystemRandom())
    assert state.changed_attributes() == {}
