"""The regularizer contract: identical results on a replica's ranks, and after a resume."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import torch
from torch import nn

from hpctrain.builders.regularize import build_regularizer
from hpctrain.params.flat import FlatModel
from hpctrain.regularize import RegularizerTable
from hpctrain.regularize.regularizers import Regularizer
from hpctrain.state import State

STEPS = 6


def make_flat() -> FlatModel:
    """Build a model with convolution kernels, normalization layers, matrices and biases."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(3)
        return FlatModel(
            nn.Sequential(
                nn.Conv2d(2, 4, 3),
                nn.BatchNorm2d(4),
                nn.Flatten(),
                nn.LayerNorm(4),
                nn.Linear(4, 5),
            ).double()
        )


def add_gradient(flat: FlatModel, step: int) -> None:
    """Add the noisy gradient of a quadratic at the current parameters."""
    noise = torch.Generator().manual_seed(step)
    noise_P = torch.randn(flat.n_params, generator=noise, dtype=torch.float64)
    flat.grads_P.add_(flat.params_P + 0.1 * noise_P)


def run_step(regularizer: Regularizer, flat: FlatModel, number: int) -> bytes:
    """Run one step as the training loop does, and return the parameters' bytes."""
    flat.zero_grad()
    before_P = flat.params_P.clone()
    regularizer.perturb(number, partial(add_gradient, flat, number))
    add_gradient(flat, number)
    regularizer.restore()
    assert torch.equal(flat.params_P, before_P), "restore did not undo perturb"
    regularizer.adjust_gradient(number, 32)
    assert bool(torch.isfinite(flat.grads_P).all())
    flat.params_P.sub_(flat.grads_P, alpha=0.1)
    return flat.params_P.numpy().tobytes()


def ranks_of_a_replica_do_the_same(config: RegularizerTable) -> None:
    flats = make_flat(), make_flat()
    ranks = [(build_regularizer(config, flat, 7), flat) for flat in flats]
    for number in range(STEPS):
        first, second = (run_step(regularizer, flat, number) for regularizer, flat in ranks)
        assert first == second, "ranks with equal parameters, seed and step must add the same"


def restored_state_continues_bitwise(config: RegularizerTable) -> None:
    flat, later = make_flat(), make_flat()
    regularizer, other = build_regularizer(config, flat, 7), build_regularizer(config, later, 7)
    for number in range(STEPS):
        run_step(regularizer, flat, number)
    later.params_P.copy_(flat.params_P)
    state = regularizer.state()
    copies = {n: replace(p, tensor=p.tensor.clone()) for n, p in state.tensors.items()}
    other.load_state(State(copies, dict(state.counters)))
    for number in range(STEPS, 2 * STEPS):
        assert run_step(regularizer, flat, number) == run_step(other, later, number), (
            f"at step {number}"
        )


CHECKS = [ranks_of_a_replica_do_the_same, restored_state_continues_bitwise]
