"""Regularisers: their gradients against autograd, one gain however many ranks, and resuming."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from hpctrain.builders.regularize import build_regularizer
from hpctrain.config.loader import load_config_from_dict
from hpctrain.errors import ConfigError
from hpctrain.exchange.topk import topk_exchange
from hpctrain.params.flat import FlatModel
from hpctrain.regularize import Noise, Sam, Spectral, Wasserstein
from hpctrain.regularize.regularizers import Regularizer, RegularizerChain
from hpctrain.research.regularize.sharpness_aware import SharpnessAwarePerturbation
from hpctrain.research.regularize.spectral_penalty import power_iteration_step
from hpctrain.trainer.entrypoint import TrainingResult, run_training
from hpctrain.trainer.trainer_builder import (
    ProcessGroupInfo,
    TrainCommandOptions,
    build_or_resume_trainer,
)
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import run_threads
from hpctrain.transport.threads.communicator import ThreadCommunicator
from tests.support.golden_run import MLP, step_losses
from tests.support.trained import trained

BASE: dict[str, Any] = MLP | {
    "batch": {"batch_global": 48},
    "train": {"steps": 20, "dtype": "float64"},
    "exchange": {"kind": "dense"},
    "lr": {"base": 0.05},
}
KINDS: dict[str, dict[str, Any]] = {
    "spectral": {"kind": "spectral", "strength": 0.02},
    "wasserstein": {"kind": "wasserstein", "strength": 20.0},
    "noise": {"kind": "noise", "variance": 2.0},
    "noise per step": {"kind": "noise", "variance": 0.1, "per": "step", "decay": 0.55},
}


def train(tree: dict[str, Any], size: int, folder: Path, **options: Any) -> list[TrainingResult]:
    loaded = load_config_from_dict(tree)
    return run_threads(
        size,
        lambda comm: run_training(
            ProcessGroupInfo(comm), loaded, TrainCommandOptions(out=folder, **options)
        ),
    )


def make_flat() -> FlatModel:
    """A matrix, kernels, norms with scale and shift, and biases; no value at its start."""
    torch.manual_seed(3)
    module = nn.Sequential(
        nn.Conv2d(2, 4, 3),
        nn.BatchNorm2d(4),
        nn.Conv2d(4, 6, 2, groups=2, bias=False),
        nn.Flatten(),
        nn.LayerNorm(6),
        nn.Linear(6, 5),
    ).double()
    flat = FlatModel(module)
    flat.params_P.add_(0.3 * torch.randn_like(flat.params_P))
    return flat


def added_by(regulariser: Regularizer, flat: FlatModel, step: int = 0, samples: int = 1) -> Tensor:
    flat.zero_grad()
    regulariser.adjust_gradient(step, samples)
    return flat.grads_P.clone()


def spectral_penalty(flat: FlatModel, params_P: Tensor, k: int) -> Tensor:
    """R by singular values."""
    total = params_P.new_zeros(())
    for name, w in zip(flat.names, flat.views(params_P), strict=True):
        if w.ndim > 1:
            total = total + (torch.linalg.svdvals(w.flatten(1))[0] ** k - 1) ** 2
        elif name in ("1.weight", "4.weight"):
            total = total + ((w.abs() ** k - 1) ** 2).sum()
        else:
            total = total + torch.linalg.vector_norm(w) ** (2 * k)
    return total


@pytest.mark.slow
@pytest.mark.parametrize("k", [1, 2, 3])
def test_the_spectral_penalty_has_the_gradient_that_autograd_gives(k):
    flat = make_flat()
    running = build_regularizer(Spectral(strength=0.7, power=k), flat, 0)
    for _ in range(300):
        added = added_by(running, flat)
    params_P = flat.params_P.clone().requires_grad_()
    penalty = 0.7 * spectral_penalty(flat, params_P, k)
    (expected,) = torch.autograd.grad(penalty, params_P)
    torch.testing.assert_close(added, expected, rtol=1e-9, atol=1e-10)
    assert running.metrics_to_log()["penalty"] == pytest.approx(penalty.item(), rel=1e-12)
    largest = max(
        float(torch.linalg.svdvals(w.flatten(1))[0])
        for w in flat.views(flat.params_P)
        if w.ndim > 1
    )
    assert running.metrics_to_log()["sigma_max"] == pytest.approx(largest, rel=1e-12)


def test_the_spectral_penalty_adds_to_the_existing_gradient():
    flat = make_flat()
    first = added_by(build_regularizer(Spectral(strength=0.7), flat, 0), flat)
    flat.grads_P.fill_(2.0)
    build_regularizer(Spectral(strength=0.7), flat, 0).adjust_gradient(0, 1)
    torch.testing.assert_close(flat.grads_P, first + 2.0)


@settings(max_examples=25, deadline=None)
@given(
    st.integers(1, 6), st.integers(1, 6), st.integers(0, 1000), st.sampled_from([1e-20, 1.0, 1e20])
)
def test_power_iteration_rises_to_the_largest_singular_value(rows, columns, seed, scale):
    random = torch.Generator().manual_seed(seed)
    w_RC = scale * torch.randn(rows, columns, generator=random, dtype=torch.float64)
    u_R = torch.randn(rows, generator=random, dtype=torch.float64)
    sigmas = [float(power_iteration_step(w_RC, u_R)[0]) for _ in range(200)]
    assert float(torch.linalg.vector_norm(u_R)) == pytest.approx(1.0)
    largest = float(torch.linalg.svdvals(w_RC)[0])
    assert all(a <= b * (1 + 1e-12) for a, b in zip(sigmas, sigmas[1:], strict=False))
    assert sigmas[-1] <= largest * (1 + 1e-12)
    assert sigmas[-1] == pytest.approx(largest, rel=0.02)


def test_power_iteration_recovers_after_a_zero_matrix():
    u_R = torch.tensor([0.6, 0.8], dtype=torch.float64)
    w_RC = torch.zeros(2, 3, dtype=torch.float64)
    assert float(power_iteration_step(w_RC, u_R)[0]) == 0.0
    assert u_R.tolist() == [0.6, 0.8]
    w_RC[0, 1] = 5.0
    assert float(power_iteration_step(w_RC, u_R)[0]) == pytest.approx(5.0)


@settings(max_examples=25, deadline=None)
@given(st.integers(0, 10_000))
def test_wasserstein_is_zero_at_every_permutation_of_the_initial_values(seed):
    flat = make_flat()
    running = build_regularizer(Wasserstein(strength=3.0), flat, 0)
    random = torch.Generator().manual_seed(seed)
    for where in flat.slices:
        values = flat.params_P[where]
        flat.params_P[where] = values[torch.randperm(len(values), generator=random)]
    assert not added_by(running, flat).any()
    assert running.metrics_to_log() == {"penalty": 0.0}


def test_wasserstein_is_the_gradient_of_the_distance_of_sorted_values():
    flat = make_flat()
    running = build_regularizer(Wasserstein(strength=3.0), flat, 0)
    initial = [view.flatten().sort().values for view in flat.views(flat.params_P.clone())]
    flat.params_P.add_(0.5 * torch.randn_like(flat.params_P)).mul_(1.3)
    params_P = flat.params_P.clone().requires_grad_()
    pairs = zip(flat.views(params_P), initial, strict=True)
    penalty = 3.0 * sum((w.flatten().sort().values - w0).square().mean() for w, w0 in pairs)
    assert isinstance(penalty, Tensor)
    (expected,) = torch.autograd.grad(penalty, params_P)
    torch.testing.assert_close(added_by(running, flat), expected, rtol=1e-12, atol=1e-12)
    assert running.metrics_to_log()["penalty"] == pytest.approx(penalty.item(), rel=1e-12)


def test_the_wasserstein_penalty_of_a_uniform_shift_is_the_squared_shift():
    """All values of a layer moved by c: W2² = c²."""
    flat = make_flat()
    running = build_regularizer(Wasserstein(strength=1.0), flat, 0)
    flat.params_P.add_(0.25)
    added_by(running, flat)
    assert running.metrics_to_log()["penalty"] == pytest.approx(0.25**2 * len(flat.names))


@pytest.mark.parametrize(
    ("config", "samples", "step", "expected"),
    [
        (Noise(variance=3.0), 1, 0, 3.0),
        (Noise(variance=3.0), 12, 5, 0.25),
        (Noise(variance=3.0, per="step"), 12, 5, 3.0),
        (Noise(variance=3.0, per="step", decay=0.5), 12, 8, 1.0),
    ],
)
def test_noise_has_the_configured_norm(config, samples, step, expected):
    flat = FlatModel(nn.Linear(200, 200, dtype=torch.float64))
    running = build_regularizer(config, flat, 4)
    noise = added_by(running, flat, step, samples)
    # The squared length of normal noise in P dimensions varies by sqrt(2 / P) of itself.
    assert float(noise.square().sum()) == pytest.approx(expected, rel=5 * (2 / len(noise)) ** 0.5)
    assert abs(float(noise.mean())) < 5 * (expected / len(noise)) ** 0.5 / len(noise) ** 0.5
    assert running.metrics_to_log() == {"variance": pytest.approx(expected)}


def test_noise_is_determined_by_seed_and_step_and_is_independent_of_sam():
    flat = FlatModel(nn.Linear(100, 100, bias=False, dtype=torch.float64))
    noise = [
        added_by(build_regularizer(Noise(variance=1.0), flat, seed), flat, step)
        for seed, step in [(0, 0), (0, 0), (0, 1), (1, 0)]
    ]
    assert torch.equal(noise[0], noise[1])
    start_P = flat.params_P.clone()
    sam = build_regularizer(Sam(form="average", rho=1.0), flat, 0)
    sam.perturb(0, lambda: None)
    others = [*noise[2:], flat.params_P - start_P]
    for other in others:
        cosine = torch.cosine_similarity(noise[0], other, dim=0)
        assert abs(float(cosine)) < 0.05


@pytest.mark.cross_product
@pytest.mark.slow
@pytest.mark.parametrize("name", KINDS)
@pytest.mark.parametrize("size", [2, 4])
def test_a_regularizer_has_the_same_effect_on_any_number_of_ranks(name, size, tmp_path):
    tree = BASE | {"regulariser": [KINDS[name]]}
    single = trained(tree, [0]).outcomes[0].results["loss"]
    micro = BASE["batch"] | {"micro_batch": 5}
    many = train(tree | {"batch": micro}, size, tmp_path / "many")[0].results["loss"]
    assert many == pytest.approx(single, rel=1e-12)
    plain = trained(BASE, [0]).outcomes[0].results["loss"]
    assert abs(single - plain) > 1e-6


@pytest.mark.slow
@pytest.mark.parametrize("name", KINDS)
def test_each_regularizer_resumes_bitwise(name, tmp_path):
    tree = BASE | {"regulariser": [KINDS[name], {"kind": "sam", "form": "average"}]}
    uninterrupted = trained(tree | {"checkpoint": {"every_steps": 11}}, [0, 0])
    again = train(tree, 2, uninterrupted.left_at(11, tmp_path / "parts"), resume="auto")
    assert again[0].results == uninterrupted.outcomes[0].results


@pytest.mark.slow
def test_regularizers_resume_with_another_world_size(tmp_path):
    kinds = [KINDS["spectral"], KINDS["wasserstein"], KINDS["noise"]]
    tree = BASE | {"regulariser": kinds}
    uninterrupted = trained(tree | {"checkpoint": {"every_steps": 11}}, [0, 0])
    again = train(tree, 3, uninterrupted.left_at(11, tmp_path / "parts"), resume="auto")
    expected = uninterrupted.outcomes[0].results["loss"]
    assert again[0].results["loss"] == pytest.approx(expected, rel=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("node_of", [[0, 1], [0, 0, 1, 1]], ids=str)
def test_replicas_resume_bitwise(node_of, tmp_path):
    """Each replica has its own state, which is averaged if the number of replicas changes."""
    kinds = [KINDS["spectral"], KINDS["noise"]]
    exchange = {"kind": "dense", "scope": "node", "dense_backend": "mpi"}
    sync = [{"kind": "average", "every": 4}]
    tree = BASE | {"regulariser": kinds, "exchange": exchange, "sync": sync}
    uninterrupted = trained(tree | {"checkpoint": {"every_steps": 11}}, node_of)
    loaded, parts = load_config_from_dict(tree), uninterrupted.left_at(11, tmp_path / "parts")
    again = run_threads(
        len(node_of),
        lambda comm: run_training(
            ProcessGroupInfo(comm), loaded, TrainCommandOptions(out=parts, resume="auto")
        ),
        node_of=node_of,
    )
    assert again[0].results == uninterrupted.outcomes[0].results
    fewer = train(tree, 1, uninterrupted.left_at(11, tmp_path / "fewer"), resume="auto")
    assert fewer[0].results["accuracy"] > 0.3


def test_the_exchange_sees_the_gradient_of_the_data_alone(tmp_path):
    """Measured gradients exclude penalties and noise, which are added after `apply`."""

    def first_gradient(comm: Communicator, regulariser: list[dict[str, Any]], folder: Path) -> Any:
        loaded = load_config_from_dict(BASE | {"regulariser": regulariser, "train": {"steps": 1}})
        with build_or_resume_trainer(
            loaded, ProcessGroupInfo(comm), TrainCommandOptions(out=folder)
        ) as trainer:
            settle, gradients = trainer.ctx.exchange.apply, []

            def spy(**how: Any) -> Any:
                unreached = settle(**how)
                gradients.append(trainer.ctx.flat.grads_P.clone())
                return unreached

            trainer.ctx.exchange.apply = spy  # type: ignore[method-assign]
            trainer.train()
            return gradients[0], trainer.ctx.flat.grads_P.clone()

    kinds = [KINDS["spectral"], KINDS["wasserstein"], KINDS["noise"]]
    (plain, _), *_ = run_threads(2, lambda comm: first_gradient(comm, [], tmp_path / "plain"))
    (data, uninterrupted), *_ = run_threads(
        2, lambda comm: first_gradient(comm, kinds, tmp_path / "regularised")
    )
    assert torch.equal(plain, data)
    assert not torch.equal(data, uninterrupted)


@pytest.mark.slow
def test_spectral_pulls_singular_values_to_one(tmp_path):
    tree = BASE | {"regulariser": [{"kind": "spectral", "strength": 1.0}]}
    tree |= {"train": {"steps": 150, "dtype": "float64"}, "lr": {"base": 0.02}}
    train(tree, 1, tmp_path / "run")
    text = (tmp_path / "run" / "metrics.jsonl").read_text()
    steps = [line for line in map(json.loads, text.splitlines()) if line["kind"] == "step"]
    first, last = steps[0]["regulariser"], steps[-1]["regulariser"]
    assert last["spectral.sigma_max"] == pytest.approx(1.0, abs=0.2)
    assert last["spectral.penalty"] < 0.2 * first["spectral.penalty"]
    losses = step_losses(tmp_path / "run")
    assert losses[-1] < 0.8 * losses[0]


def test_the_spectral_penalty_trains_a_model_that_is_initialized_to_zero(tmp_path):
    tree = BASE | {"model": {"kind": "logistic"}, "regulariser": [KINDS["spectral"]]}
    results = train(tree, 2, tmp_path / "run")[0].results
    assert results["accuracy"] > 0.8


@pytest.mark.parametrize("gives", ["gradient", "update"])
@pytest.mark.parametrize("name", ["spectral", "wasserstein", "noise"])
def test_regularizers_refuse_an_exchange_that_gives_updates(name, gives):
    exchange = {"kind": "topk", "gives": gives}
    tree = BASE | {"exchange": exchange, "train": {"steps": 3}, "regulariser": [KINDS[name]]}
    if gives == "gradient":
        assert load_config_from_dict(tree).run.regulariser[0].kind == name
        return
    with pytest.raises(ConfigError, match='set exchange.gives = "gradient"'):
        load_config_from_dict(tree)


def test_sam_is_accepted_with_topk():
    tree = BASE | {"exchange": {"kind": "topk"}, "train": {"steps": 3}}
    assert (
        load_config_from_dict(tree | {"regulariser": [{"kind": "sam"}]}).run.regulariser[0] == Sam()
    )


def test_topk_weight_decay_uses_the_weights_without_the_sam_perturbation(tmp_path, monkeypatch):
    """Runs the exchange in a thread during the backward pass, as under MPI."""
    tree = BASE | {
        "optimiser": {"kind": "sgd", "weight_decay": 0.1},
        "train": {"steps": 4},
        "exchange": {"kind": "topk", "bucket_mib": 1e-3},
        "regulariser": [{"kind": "sam", "rho": 10.0}],
    }
    train(tree, 1, tmp_path / "unthreaded")
    monkeypatch.setattr(topk_exchange, "MIN_THREADED_PARAMS", 0)
    monkeypatch.setattr(ThreadCommunicator, "any_thread", True)
    restore = SharpnessAwarePerturbation.restore
    monkeypatch.setattr(
        SharpnessAwarePerturbation, "restore", lambda sam: (time.sleep(0.01), restore(sam))
    )
    train(tree, 1, tmp_path / "threaded")
    assert step_losses(tmp_path / "threaded") == step_losses(tmp_path / "unthreaded")


@pytest.mark.parametrize(
    ("tables", "message"),
    [
        ([KINDS["noise"], KINDS["noise per step"]], "appears 2 times"),
        ([{"kind": "spectrl"}], 'did you mean "spectral"'),
        ([{"kind": "spectral", "streng": 1.0}], "unknown key regularizer.0.streng"),
        ([{"strength": 1.0}], "regularizer.0.kind is missing"),
        ([{"kind": "noise"}], "regularizer.0.variance is missing"),
        ([{"kind": "noise", "variance": 0.0}], "greater than 0"),
    ],
)
def test_invalid_configurations_are_rejected(tables, message):
    with pytest.raises(ConfigError, match=message):
        load_config_from_dict(BASE | {"regulariser": tables})


def test_a_state_of_another_model_is_refused():
    flat, other = make_flat(), FlatModel(nn.Linear(3, 2, dtype=torch.float64))
    for config in (Spectral(), Wasserstein()):
        stored = RegularizerChain([(config.kind, build_regularizer(config, flat, 0))]).state()
        running = RegularizerChain([(config.kind, build_regularizer(config, other, 0))])
        with pytest.raises(ConfigError, match="Resume with"):
            running.load_state(stored)
