"""A CPU run that bypasses the flat gradient trains like one that uses it, and alike on any CPU."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from hpctrain.compress import kernel_threads
from hpctrain.compress.topk.apply_numba import update_with_adamw
from hpctrain.config.loader import load_config_from_dict
from hpctrain.errors import NonFinite
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.optimizer.sparse_adamw import SparseAdamWOptimizer, update_with_numpy
from hpctrain.params import autograd_gradients
from hpctrain.trainer.trainer_builder import (
    ProcessGroupInfo,
    TrainCommandOptions,
    build_or_resume_trainer,
)
from hpctrain.transport.threads import RankError, run_threads

ADAMW = {"kind": "adamw", "weight_decay": 0.05, "clip_norm": 0.1, "half_life_batch": 5}
SGD = {"kind": "sgd", "momentum": 0.9, "nesterov": True, "weight_decay": 0.05, "clip_norm": 0.1}
OPTIMIZERS = pytest.mark.parametrize("optimizer", [ADAMW, SGD], ids=["adamw", "sgd"])
TOPK = {"kind": "topk", "dense_below": 0, "density": 0.04, "values": "float32"}
TOPK |= {"bucket_mib": 0.009}  # some buckets start during backward, and others after it


class Awkward(nn.Module):
    """Has tied, channels-last and often unused weights, and sparse and aliased gradients."""

    def __init__(self, spec):
        super().__init__()
        self.never = nn.Linear(32, 32)
        self.conv = nn.Conv2d(4, 32, 4).to(memory_format=torch.channels_last)
        self.tied = nn.Linear(32, 32)
        self.sometimes = nn.Linear(32, 32)
        self.table = nn.Embedding(32, 32, sparse=True)
        self.summands = nn.ParameterList(torch.randn(64, 16) / 8 for _ in range(2))
        self.head = nn.Linear(32, 10)

    def forward(self, x):
        hidden = self.conv(x.reshape(-1, 4, 4, 4)).flatten(1)
        row_B = (x.flatten(1) > 0).sum(1) % 32
        hidden = self.tied(self.tied(hidden + self.table(row_B)).tanh())
        hidden = hidden @ (self.summands[0].view(32, 32) + self.summands[1].view(32, 32))
        if row_B[0] % 5 == 0:
            hidden = self.sometimes(hidden)
        return self.head(hidden)


@pytest.fixture(autouse=True)
def treat_all_matrices_but_the_head_as_large(monkeypatch):
    monkeypatch.setattr(autograd_gradients, "_MIN_ELEMENTS", 1000)


def train(folder, optimizer, node_of=(0, 1), steps=6, exchange=TOPK, **tables):
    """Return the weights, on which all ranks agree, and rank 0's context.

    Gradients are accumulated, and the last step of an epoch leaves a rank without samples.
    """
    tree = {
        "data": {"kind": "digits", "limit_train": 25, "limit_test": 4},
        "model": {"kind": f"{__name__}:Awkward"},
        "optimizer": optimizer,
        "exchange": exchange,
        "lr": {"base": 0.01},
        "batch": {"batch_global": 8, "micro_batch": 2, "measure": "on"},
        "train": {"steps": steps},
        "evaluate": {"every_epochs": 0},
        "record": {"progress": "none"},
    }
    loaded = load_config_from_dict(tree | tables)
    options = TrainCommandOptions(out=folder, resume="auto")

    def program(comm):
        with build_or_resume_trainer(loaded, ProcessGroupInfo(comm), options) as trainer:
            trainer.train()
            return trainer.ctx.flat.params_P.clone(), trainer.ctx

    first, *others = run_threads(len(node_of), program, node_of=node_of, only_waits=True)
    assert all(torch.equal(first[0], weights_P) for weights_P, _ in others)
    return first


@pytest.mark.slow
@OPTIMIZERS
@pytest.mark.parametrize(
    ("node_of", "keys"),
    [
        ((0, 1), {}),
        ((0, 1), {"warmup_steps": 4}),
        ((0, 0, 1), {}),
        ((0, 0, 1, 1), {"dense_backend": "horovod"}),
    ],
)
def test_the_weights_and_the_noise_match_those_of_the_flat_gradient(
    tmp_path, monkeypatch, optimizer, node_of, keys
):
    found_P, ctx = train(tmp_path / "bypass", optimizer, node_of, exchange=TOPK | keys)
    assert ctx.flat.autograd_gradients
    assert isinstance(ctx.optimizer, SparseAdamWOptimizer) == (optimizer is ADAMW)

    monkeypatch.setattr("hpctrain.builders.optimizer._as_builtin_topk", lambda run, exchange: None)
    monkeypatch.setattr("hpctrain.builders.exchange.has_private_gradient", lambda run: False)
    expected_P, plain = train(tmp_path / "flat", optimizer, node_of, exchange=TOPK | keys)
    assert not plain.flat.autograd_gradients
    torch.testing.assert_close(found_P, expected_P, rtol=1e-5, atol=1e-6)
    sketches = [run.measurement._reducer._message for run in (ctx, plain)]
    assert sketches[0].any()
    np.testing.assert_allclose(*sketches, rtol=1e-3, atol=1e-4)


def test_a_dense_run_is_bitwise_identical_without_zeroing(tmp_path, monkeypatch):
    found_P, ctx = train(tmp_path / "bypass", ADAMW, exchange={"kind": "dense"})
    assert ctx.flat.autograd_gradients
    monkeypatch.setattr(autograd_gradients, "_MIN_ELEMENTS", 10**9)
    expected_P, _ = train(tmp_path / "flat", ADAMW, exchange={"kind": "dense"})
    assert torch.equal(found_P, expected_P)


@pytest.mark.slow
@OPTIMIZERS
def test_a_resume_with_numba_and_more_threads_is_bitwise_identical(
    tmp_path, monkeypatch, optimizer
):
    expected_P, _ = train(tmp_path / "numpy", optimizer)
    with_numba = TOPK | {"kernel": "numba"}
    train(tmp_path / "numba", optimizer, steps=3, exchange=with_numba)
    monkeypatch.setattr(kernel_threads, "MIN_ELEMENTS_PER_THREAD", 1)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 3)
    found_P, _ = train(tmp_path / "numba", optimizer, exchange=with_numba)
    assert found_P.numpy().tobytes() == expected_P.numpy().tobytes()


@pytest.mark.slow
@OPTIMIZERS
def test_a_step_with_nan_leaves_no_trace_in_the_resumed_run(tmp_path, monkeypatch, optimizer):
    expected_P, _ = train(tmp_path / "whole", optimizer)
    train(tmp_path / "broken", optimizer, steps=2)
    forward = Awkward.forward
    with monkeypatch.context() as patch:
        patch.setattr(Awkward, "forward", lambda self, x: forward(self, x) * torch.nan)
        with pytest.raises(RankError) as raised:
            train(tmp_path / "broken", optimizer)
    assert isinstance(raised.value.__cause__, NonFinite)
    found_P, _ = train(tmp_path / "broken", optimizer)
    assert torch.equal(found_P, expected_P)


def test_a_regularizer_keeps_the_dense_gradient(tmp_path):
    _, ctx = train(tmp_path, ADAMW, steps=1, regularizer=[{"kind": "sam"}])
    assert not ctx.flat.autograd_gradients
    assert not isinstance(ctx.optimizer, SparseAdamWOptimizer)


def test_the_adamw_kernel_rounds_like_numpy_and_leaves_no_subnormal_moment():
    rng = np.random.default_rng(0)
    n = 40_003
    start_3N = rng.standard_normal((3, n), np.float32)
    start_3N[1:, ::7] *= np.float32(1e-38)
    start_3N[2] = np.abs(start_3N[2])
    indices_K = np.sort(rng.permutation(n)[:900])
    values_K, shares_K = rng.random((2, 900), np.float32)
    none = values_K[:0]
    factors = np.array([0.7, 0.9, 0.1, 0.99, 0.01, 3.0, 1e-8, 0.999, 0.01], np.float32)
    no_part = [np.empty((0, 0), np.float32)] * 2
    part = [rng.standard_normal((4, length), np.float32) for length in (367, 109)]
    sparse = none, indices_K, values_K, shares_K
    dense = start_3N[0], indices_K[:0], none, none
    for gradient in ((*sparse, *no_part), (*sparse, *part), (*dense, *no_part)):
        expected_3N, found_3N = start_3N.copy(), start_3N.copy()
        update_with_numpy(tuple(expected_3N), gradient, factors, 0, n)
        for start, stop in [(0, 5), (5, 20_000), (20_000, n)]:
            update_with_adamw(tuple(found_3N), gradient, factors, start, stop)
        assert found_3N.tobytes() == expected_3N.tobytes()
        assert np.abs(found_3N[found_3N != 0]).min() >= np.finfo(np.float32).tiny


@pytest.mark.slow
def test_the_adamw_kernel_rounds_alike_on_a_processor_without_avx_or_fma():
    check = test_the_adamw_kernel_rounds_like_numpy_and_leaves_no_subnormal_moment.__name__
    program = f"import runpy; runpy.run_path({str(Path(__file__))!r})[{check!r}]()"
    generic = os.environ | {"NUMBA_CPU_NAME": "generic"}
    assert subprocess.run([sys.executable, "-c", program], env=generic, check=False).returncode == 0


@pytest.mark.parametrize(("gives", "starts_early"), [("update", False), ("gradient", True)])
def test_an_exchange_that_decays_weights_waits_until_their_noise_is_removed(
    tmp_path, monkeypatch, gives, starts_early
):
    optimizer = {"kind": "sgd", "weight_decay": 0.05}

    def build_perturbed_context(*args, **named):
        return ExchangeContext(*args, **named | {"may_perturb_parameters": True})

    monkeypatch.setattr("hpctrain.builders.exchange.ExchangeContext", build_perturbed_context)
    _, ctx = train(tmp_path, optimizer, steps=1, exchange=TOPK | {"gives": gives})
    assert ctx.exchange.starts_early == starts_early
