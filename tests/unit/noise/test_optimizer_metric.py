"""Gradient noise in the optimizer's metric matches its formula, for every estimator."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import numpy as np
import pytest
import torch
from pydantic import TypeAdapter
from torch import nn

from hpctrain.builders.optimizer import build_optimizer
from hpctrain.data.loading.loader import MicroBatches, RankBatch
from hpctrain.noise import optimizer_metric
from hpctrain.noise.gradient_sketches import GradientRandomProjection
from hpctrain.noise.noise_monitor import GradientNoiseMonitor
from hpctrain.noise.noise_scale_estimate import GroupSums
from hpctrain.noise.optimizer_metric import OptimizerMetric
from hpctrain.optimizer import OptimizerConfig
from hpctrain.params.flat import FlatModel
from hpctrain.transport.control_allreduce import SummedStepStats
from hpctrain.transport.threads import run_threads

INPUTS = torch.randn(24, 2, 3, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
MODULE = nn.Sequential(nn.Conv2d(2, 3, 2), nn.Flatten(), nn.Tanh(), nn.Linear(12, 2)).double()
SEED, STEP, BATCHES = 11, 8, [8, 8, 16, 16, 32, 32]
ADAM = {"betas": [0.9, 0.8], "eps": 1e-3}
MUON = {"kind": "muon", "match": ["3.weight"], "momentum": 0.7}
OPTIMISERS: dict[str, dict[str, Any]] = {
    "adamw": {"kind": "adamw", **ADAM},
    "half-life": {"kind": "adamw", "half_life_batch": 8, **ADAM},
    "muon": {"kind": "adamw", "group": [MUON], **ADAM},
    "class": {"kind": "torch.optim:Adam", "args": ADAM},
    "groups": {
        "kind": "torch.optim:AdamW",
        "args": ADAM,
        "group": [MUON, {"match": ["*.bias"], "args": {"betas": [0.9, 0.5]}}],
    },
}


def make_model() -> FlatModel:
    """The convolution's weight is stored channels-last, which a gradient in a hook need not be."""
    return FlatModel(deepcopy(MODULE).to(memory_format=torch.channels_last))


def past_gradients(flat: FlatModel, seed: int) -> list[torch.Tensor]:
    """One (P,) gradient per update; every fifth element never has one."""
    generator = torch.Generator().manual_seed(seed)
    grads = torch.randn(len(BATCHES), flat.n_params, dtype=torch.float64, generator=generator)
    grads[:, 1::5] = 0.0
    return list(grads)


def make_metric(flat: FlatModel, name: str, seed: int = 0) -> OptimizerMetric:
    optimizer = build_optimizer(
        TypeAdapter(OptimizerConfig).validate_python(OPTIMISERS[name]), flat
    )
    for grad, batch in zip(past_gradients(flat, seed), BATCHES, strict=True):
        flat.grads_P.copy_(grad)
        optimizer.step(0.0, batch)
    flat.zero_grad()
    return OptimizerMetric(flat, optimizer.second_moment)


def denominators_by_formula(name: str, seed: int = 0) -> torch.Tensor:
    flat, parts = make_model(), []
    for parameter, where in zip(flat.names, flat.slices, strict=True):
        grads = [grad[where] for grad in past_gradients(flat, seed)]
        if parameter == "3.weight" and name in ("muon", "groups"):
            m = sum(0.3 * 0.7**age * grad for age, grad in enumerate(reversed(grads)))
            parts.append((m.square().mean() * 1.7 / 0.3).sqrt().expand(len(m)))
            continue
        b2 = 0.5 if name == "groups" and parameter.endswith("bias") else 0.8
        v, weight = torch.zeros_like(grads[0]), 0.0
        for grad, batch in zip(grads, BATCHES, strict=True):
            decay = b2 ** (batch / 8) if name == "half-life" else b2
            v, weight = decay * v + (1 - decay) * grad**2, decay * weight + 1 - decay
        parts.append((torch.maximum(v, 0.01 * v.mean()) / weight).sqrt() + 1e-3)
    return torch.cat(parts)


def mean_gradient(start: int, stop: int) -> torch.Tensor:
    flat = make_model()
    (flat.module(INPUTS[start:stop]).square().sum() / (stop - start)).backward()
    return flat.grads_P


def sums_of(sizes: list[int], means: list[torch.Tensor]) -> GroupSums:
    mean = sum(n * g for n, g in zip(sizes, means, strict=True)) / sum(sizes)
    weighted_sq = sum(n * float(g @ g) for n, g in zip(sizes, means, strict=True))
    return GroupSums(len(sizes), sum(sizes), weighted_sq, float(mean @ mean))


def measure(comm, cuts, form, name, step=STEP):
    """Return a step's statistics and plain squared norm; with sketches each rank is a replica."""
    flat, start, stop = make_model(), cuts[comm.rank], cuts[comm.rank + 1]
    metric = make_metric(flat, name, comm.rank if form == "sketch" else 0)
    monitor = GradientNoiseMonitor(form, comm, flat, SEED, metric=metric)
    local, total = stop - start, stop - start if form == "sketch" else cuts[-1]
    parts = MicroBatches(INPUTS[start:stop], INPUTS[start:stop], local)
    batch = RankBatch(0, cuts[-1], total, local, parts, False)
    for inputs, _ in monitor.begin_step(step, batch):
        monitor.begin_micro_batch(len(inputs))
        (flat.module(inputs).square().sum() / total).backward()
    monitor.end_backward(batch, torch.zeros(2, dtype=torch.float64))
    if form == "sketch":
        monitor.finish_pending()
        return monitor._pending_sums, None
    squares = vars(monitor.read_grad_norms()[1])
    sums = np.array(list(squares.values()))
    comm.allreduce(sums)
    comm.allreduce(flat.grads_P.numpy())
    plain = float(monitor.measure_reduced_grad_norm(needed=True))
    reduced = SummedStepStats(**dict(zip(squares, sums.tolist(), strict=True)))
    return monitor.record_reduced_grad_norms(reduced, total), plain


@pytest.mark.parametrize("name", OPTIMISERS)
@pytest.mark.parametrize(("form", "cuts"), [("groups", [0, 12, 24]), ("pieces", [0, 24])])
def test_ranks_and_micro_batches_are_compared_after_scaling(form, cuts, name, monkeypatch):
    monkeypatch.setattr(optimizer_metric, "_BLOCK_SIZE", 10)  # blocks end inside of parameters
    means = [mean_gradient(0, 12), mean_gradient(12, 24)]
    expected = sums_of([12, 12], [mean / denominators_by_formula(name) for mean in means])
    for found, plain in run_threads(len(cuts) - 1, lambda comm: measure(comm, cuts, form, name)):
        assert vars(found) == pytest.approx(vars(expected), rel=1e-6)
        assert plain == pytest.approx(sums_of([12, 12], means).mean_sq)


@pytest.mark.parametrize("name", ["adamw", "muon"])
def test_each_replica_is_sketched_with_its_own_denominator(name):
    cuts, sketches = [0, 9, 24], []
    for rank in range(2):
        scaled = mean_gradient(*cuts[rank : rank + 2]) / denominators_by_formula(name, rank)
        sketch = GradientRandomProjection(SEED * 1_000_003 + STEP)
        sketch.add_gradient_slice(0, scaled)
        sketches.append(sketch.sums_M)
    for found, _ in run_threads(2, lambda comm: measure(comm, cuts, "sketch", name)):
        assert vars(found) == pytest.approx(vars(sums_of([9, 15], sketches)), rel=1e-9)


@pytest.mark.parametrize(("step", "measured"), [(0, False), (4, False), (5, True)])
def test_the_first_five_steps_are_not_measured(step, measured):
    (found, _), _ = run_threads(2, lambda comm: measure(comm, [0, 9, 24], "groups", "adamw", step))
    assert (found is not None) == measured


def mean_squares_after_noise(module, table, prepare):
    """Update with noise that `prepare` alters; return each tensor's mean scaled square of more."""
    flat, generator = FlatModel(module), torch.Generator().manual_seed(0)
    optimizer = build_optimizer(TypeAdapter(OptimizerConfig).validate_python(table), flat)
    for step in range(60):
        flat.grads_P.normal_(generator=generator)
        prepare(step)
        optimizer.step(0.0)
    flat.grads_P.normal_(generator=generator)
    prepare(None)
    metric = OptimizerMetric(flat, optimizer.second_moment)
    ((_, scaled),) = metric.iter_scaled_blocks(0, flat.n_params)
    return [float(part.square().mean()) for part in flat.views(scaled)]


def test_a_rare_token_and_an_idle_layer_do_not_dominate():
    """Token 0 was never seen, token 1 long ago, and the bias has had no gradient at all."""
    module = nn.Sequential(nn.Embedding(1000, 4), nn.Linear(4, 4))

    def prepare(step):
        if step is not None:
            module[0].weight.grad[: 2 if step else 1] = 0.0
            module[1].bias.grad.zero_()

    table = {"kind": "adamw", "betas": [0.9, 0.8]}
    embedding, _, bias = mean_squares_after_noise(module, table, prepare)
    assert 1.0 < embedding < 2.0
    assert bias == 0.0


def test_muon_and_adamw_gradients_are_normalized_to_the_same_mean_square():
    module = nn.Sequential(nn.Linear(40, 40, bias=False), nn.Linear(40, 40, bias=False))
    table = {"kind": "adamw", "group": [{"kind": "muon", "match": ["0.weight"]}]}
    squares = mean_squares_after_noise(module, table, lambda _: module[0].weight.grad.mul_(1e-3))
    assert squares == pytest.approx([1.0, 1.0], rel=0.15)


@pytest.mark.parametrize("before", [False, True])
@pytest.mark.parametrize("after", [False, True])
def test_measurements_in_another_metric_are_not_restored(before, after):
    def rank_program(comm):
        flat = make_model()
        metrics = [make_metric(flat, "adamw") if scaled else None for scaled in (before, after)]
        first, again = (GradientNoiseMonitor("pieces", comm, flat, 0, metric=m) for m in metrics)
        for step in range(20):
            first._add_to_noise_average(GroupSums(2, 16, 40.0 + step, 2.0))
        assert ("metric" in first.state().counters) == before
        again.load_state(first.state())
        assert (again.estimate_noise_scale() is not None) == (before == after)
        assert (again.latest is not None) == (before == after)

    run_threads(1, rank_program)
