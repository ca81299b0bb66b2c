"""A step's gradient statistics match NumPy, for every estimator and number of ranks."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from hpctrain.data.loading.loader import MicroBatches, RankBatch
from hpctrain.errors import ConfigError
from hpctrain.noise.estimator_choice import choose_noise_estimator
from hpctrain.noise.gradient_sketches import (
    SKETCH_SIZE,
    GradientProjectionAllreduce,
    GradientRandomProjection,
)
from hpctrain.noise.noise_history import NoiseMeasurementThrottle
from hpctrain.noise.noise_monitor import (
    SKEW_INTERVAL,
    SPLIT_INTERVAL,
    GradientNoiseMonitor,
)
from hpctrain.noise.noise_scale_estimate import GroupSums
from hpctrain.noise.seeded_draws import draw_once_per_seed
from hpctrain.params.flat import FlatModel
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.control_allreduce import SummedStepStats
from hpctrain.transport.threads import run_threads
from tests.support.fake_gpu import one_gpu

INPUTS_ND = torch.randn(30, 5, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
TARGETS_N = torch.randn(30, 1, dtype=torch.float64, generator=torch.Generator().manual_seed(2))


def model() -> FlatModel:
    torch.manual_seed(3)
    return FlatModel(nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 1)).double())


def gradient(flat: FlatModel, chosen: slice, divisor: int) -> torch.Tensor:
    """(P,) sum of gradients over a slice of the samples, divided."""
    flat.zero_grad()
    loss = ((flat.module(INPUTS_ND[chosen]) - TARGETS_N[chosen]) ** 2).sum() / divisor
    loss.backward()
    return flat.grads_P.clone()


def expected(groups: list[slice]) -> GroupSums:
    """By definition, from every group's mean gradient."""
    flat = model()
    sizes = [g.stop - g.start for g in groups]
    means = [gradient(flat, g, n).numpy() for g, n in zip(groups, sizes, strict=True)]
    mean = sum(n * g for n, g in zip(sizes, means, strict=True)) / sum(sizes)
    weighted_sq = sum(n * g @ g for n, g in zip(sizes, means, strict=True))
    return GroupSums(len(groups), sum(sizes), weighted_sq, float(mean @ mean))


@dataclass
class RankResult:
    """One rank's measurements of a step."""

    found: GroupSums | None
    looks: list[tuple[float, float]]


def measure_step(
    comm: Communicator, cuts: list[int], step: int, form: Any, micro: int
) -> RankResult:
    """Measure one step of a rank whose samples stand between two cuts."""
    flat, start, stop = model(), cuts[comm.rank], cuts[comm.rank + 1]
    measurement = GradientNoiseMonitor(form, comm, flat, 11)
    local, total = stop - start, cuts[-1] - cuts[0]
    parts: MicroBatches | tuple[()] = ()
    if local:
        parts = MicroBatches(INPUTS_ND[start:stop], TARGETS_N[start:stop], min(micro, local))
    batch = RankBatch(0, total, total, local, parts, False)
    flat.zero_grad()
    for inputs, targets in measurement.begin_step(step, batch):
        measurement.begin_micro_batch(len(targets))
        (((flat.module(inputs) - targets) ** 2).sum() / total).backward()
    measurement.end_backward(batch, torch.zeros(2, dtype=torch.float64))
    _, squares = measurement.read_grad_norms()
    sums = np.array(
        [squares.groups, squares.weighted_sq, squares.pieces, squares.piece_weighted_sq]
    )
    comm.allreduce(sums)
    comm.allreduce(flat.grads_P.numpy())
    measurement.measure_reduced_grad_norm()
    names = ("groups", "weighted_sq", "pieces", "piece_weighted_sq")
    reduced = SummedStepStats(**dict(zip(names, sums.tolist(), strict=True)))
    result = measurement.record_reduced_grad_norms(reduced, total)
    if form == "sketch":
        measurement.finish_pending()
        result = measurement._pending_sums
    return RankResult(result, list(measurement._skew_history))


@pytest.mark.parametrize("cuts", [[0, 10, 20], [0, 3, 30], [0, 8, 9, 30], [0, 10, 10, 14, 30]])
def test_noise_is_measured_from_the_gradients_of_the_ranks(cuts):
    """The ranks have unequal numbers of samples, and one has none."""
    steps = run_threads(len(cuts) - 1, lambda comm: measure_step(comm, cuts, 1, "groups", 99))
    pairs = zip(cuts, cuts[1:], strict=False)
    reference = expected([slice(a, b) for a, b in pairs if b > a])
    for step in steps:
        assert vars(step.found) == pytest.approx(vars(reference), rel=1e-10)


@pytest.mark.parametrize(("micro", "cuts"), [(10, [0, 10, 20, 30]), (99, [0, 15, 30])])
def test_a_single_rank_measures_noise_from_its_micro_batches(micro, cuts):
    """Only every 8th step is measured, and a single micro-batch is split in two."""
    (step,) = run_threads(
        1, lambda comm: measure_step(comm, [0, 30], SPLIT_INTERVAL, "pieces", micro)
    )
    reference = expected([slice(a, b) for a, b in zip(cuts, cuts[1:], strict=False)])
    assert vars(step.found) == pytest.approx(vars(reference), rel=1e-10)
    (other,) = run_threads(1, lambda comm: measure_step(comm, [0, 30], 1, "pieces", micro))
    assert other.found is None
    (few,) = run_threads(
        1, lambda comm: measure_step(comm, [0, 3], SPLIT_INTERVAL, "pieces", micro)
    )
    assert few.found is None, "a half would be a single sample"


def test_noise_inside_ranks_is_compared_with_noise_between_them():
    cuts = [0, 12, 30]
    ranks = expected([slice(0, 12), slice(12, 30)])
    pieces = expected([slice(a, a + 6) for a in range(0, 30, 6)])
    between, _ = ranks.moments()
    inside = (pieces.weighted_sq - ranks.weighted_sq) / (5 - 2)
    steps = run_threads(2, lambda comm: measure_step(comm, cuts, SKEW_INTERVAL, "groups", 6))
    for step in steps:
        ((found_between, found_inside),) = step.looks
        assert (found_between, found_inside) == pytest.approx((between, inside), rel=1e-9)


def test_sketches_are_unbiased_and_linear():
    flat = model()
    cuts = [0, 8, 9, 30]
    reference = expected([slice(a, b) for a, b in zip(cuts, cuts[1:], strict=False)])
    steps = run_threads(3, lambda comm: measure_step(comm, cuts, 0, "sketch", 99))
    for step in steps:  # fewer parameters than a sketch has numbers: no two share one
        assert flat.n_params < SKETCH_SIZE
        assert vars(step.found) == pytest.approx(vars(reference), rel=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize(
    "vector",
    [
        torch.randn(5 * SKETCH_SIZE + 17, generator=torch.Generator().manual_seed(5)),
        torch.randn(64 * SKETCH_SIZE, generator=torch.Generator().manual_seed(6)).repeat(3)[
            : 150 * SKETCH_SIZE
        ],
    ],
    ids=["short", "repeating"],
)
def test_a_sketch_preserves_squared_norms_in_expectation(vector):
    lengths = []
    for seed in range(200):
        full, cut = GradientRandomProjection(seed), GradientRandomProjection(seed)
        full.add_gradient_slice(0, vector)
        middle = len(vector) - 1100
        cut.add_gradient_slice(middle, vector[middle:])
        cut.add_gradient_slice(0, vector[:700])
        cut.add_gradient_slice(700, vector[700:middle])
        np.testing.assert_allclose(cut.to_numpy(), full.to_numpy(), rtol=0, atol=1e-4)
        lengths.append(float(full.to_numpy() @ full.to_numpy()))
    error = np.std(lengths) / len(lengths) ** 0.5
    assert abs(np.mean(lengths) - float(vector @ vector)) < 4 * error
    assert np.std(lengths) < 2.0 * (2.0 / SKETCH_SIZE) ** 0.5 * float(vector @ vector)


@pytest.mark.parametrize(
    ("change", "form"),
    [
        ({}, "groups"),
        ({"measure": "off"}, "off"),
        ({"ranks": 1}, "off"),
        ({"ranks": 1, "needed": True}, "pieces"),
        ({"exact": False}, "off"),
        ({"exact": False, "measure": "on"}, "sketch"),
        ({"replicas": 2, "needed": True}, "sketch"),
        ({"replicas": 2, "asynchronous": True}, "off"),
    ],
)
def test_the_estimator_is_chosen_by_exchange_and_replicas(change, form):
    usual: dict[str, Any] = {
        "measure": "auto",
        "needed": False,
        "exact": True,
        "ranks": 4,
        "replicas": 1,
        "asynchronous": False,
    }
    assert choose_noise_estimator(**usual | change) == form


def test_asynchronous_rules_are_refused():
    with pytest.raises(ConfigError, match="ranks take different steps"):
        choose_noise_estimator(
            "on", needed=True, exact=False, ranks=4, replicas=4, asynchronous=True
        )


def test_the_measurement_interval_doubles_until_its_cost_is_below_one_percent():
    throttle, sums = NoiseMeasurementThrottle(), SummedStepStats()
    every = []
    for _ in range(1000):
        sums = SummedStepStats(
            steps_timed=sums.steps_timed + 2,
            step_s=sums.step_s + 2.0,
            measure_s=sums.measure_s + 0.2 / throttle.interval,
        )
        throttle.update_interval(sums, ranks=2)
        every.append(throttle.interval)
    assert every[0] == 1
    assert every[-1] == 16  # 10 % at every step
    assert throttle.cost_fraction < 0.01


@pytest.mark.parametrize("size", [100, 2**17 + 1500])
def test_a_gpu_sketch_matches_the_cpu_and_opposite_gradients_do_not_cancel(size, monkeypatch):
    grad_N = torch.randn(size, generator=torch.Generator().manual_seed(0))

    def sketch_on(device):
        sketch = GradientRandomProjection(3)
        for position, part_N in enumerate([grad_N, -grad_N]):
            sketch.add_parameter_gradient(position, part_N.to(device))
        return sketch.to_numpy()

    with one_gpu(monkeypatch):
        sketch_M = sketch_on("cuda")
    np.testing.assert_allclose(sketch_M, sketch_on("cpu"), atol=1e-4)
    assert sketch_M @ sketch_M == pytest.approx(2 * float(grad_N @ grad_N), rel=0.4)


@pytest.mark.parametrize("count", [3, 300])
@pytest.mark.parametrize("first", [0, 2**32 - 2, 2**70 + 2**31 + 5])
def test_sketch_offsets_equal_those_drawn_with_one_generator_per_chunk(first, count):
    """Released runs drew them so, and their batch sizes depend on the sketches."""
    generators = (torch.Generator().manual_seed((first + n) % 2**63) for n in range(count))
    expected = [int(torch.randint(0, 2**17, (1,), generator=g)) for g in generators]
    assert draw_once_per_seed(first, count, 2**17).tolist() == expected


def test_a_gpus_sketch_needs_no_wait_and_few_kernels(monkeypatch):
    grad_N = torch.randn(70 * 2**16 + 5, generator=torch.Generator().manual_seed(0))

    def start(comm, values_N):
        sketch = GradientRandomProjection(3)
        sketch.add_gradient_slice(7, values_N)
        reducer = GradientProjectionAllreduce(comm)
        reducer.start_allreduce(sketch, 4, 4)
        return reducer

    def rank_program(comm):
        reducer = start(comm, grad_N.to("cuda", non_blocking=True))
        assert gpu.waits == 0
        assert gpu.stream.clock[gpu.stream] < 30
        expected = start(comm, grad_N).wait_for_gradient_stats()
        assert vars(reducer.wait_for_gradient_stats()) == pytest.approx(vars(expected), rel=1e-5)

    with one_gpu(monkeypatch) as gpu:
        run_threads(1, rank_program)
