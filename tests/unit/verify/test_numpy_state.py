"""verify can compare two launches of a script that keeps its state in NumPy."""

import random

import numpy as np

from hpctrain.verify.resume_test_job import _seed_unseeded_rngs
from hpctrain.verify.state_snapshot import summarize_value


def test_unseeded_generators_repeat_between_launches_and_seeded_ones_stay(monkeypatch):
    original = np.random.default_rng
    monkeypatch.setattr(random, "seed", lambda _: None)
    launches = []
    for _ in range(2):
        monkeypatch.setattr(np.random, "default_rng", original)
        _seed_unseeded_rngs(3)
        launches.append([np.random.default_rng(seed).random() for seed in (None, None, 7)])
    first, second, seeded = launches[0]
    assert launches[0] == launches[1]
    assert first != second
    assert seeded == original(7).random()


def test_the_summary_of_an_array_depends_on_elements_that_it_does_not_show():
    array = np.arange(100)
    before = summarize_value(array)
    assert before == summarize_value(array.copy())
    array[-1] = 0
    assert before != summarize_value(array)
