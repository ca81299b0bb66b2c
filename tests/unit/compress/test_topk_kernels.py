"""The numba kernels of top-k give the bits of the NumPy code, in any number of threads."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from contract import rules

from hpctrain.compress import kernel_threads
from hpctrain.compress.topk import select_numba as topk_select_numba
from hpctrain.compress.topk.accumulator_terms import BorrowedGradient
from hpctrain.compress.topk.error_feedback import ErrorFeedback, PreTopkUpdateRule
from hpctrain.compress.topk.select import TopkSelector
from hpctrain.research.sync import qsparse, sparse_rounds_numba
from hpctrain.research.sync.by_chunk import add_change_and_select_by_chunk
from hpctrain.sync import Qsparse
from hpctrain.transport.threads import run_threads
from tests.support.topk_kernels import make_kernels, send_largest, with_each_kernel

KERNELS = ("numpy", "numba")
KINDS = ["heavy", "ties", "constant", "mostly zeros", "zeros", "subnormal", "columns"]


@pytest.fixture(params=[1, 3], ids=["1 thread", "3 threads"])
def threads(request, monkeypatch):
    monkeypatch.setattr(kernel_threads, "MIN_ELEMENTS_PER_THREAD", 1)
    monkeypatch.setattr(torch, "get_num_threads", lambda: request.param)


def vectors(kind, n, count):
    rng = np.random.default_rng(n)
    normal = rng.standard_normal((count, n))
    by_kind = {
        "heavy": normal * np.exp(rng.standard_normal((count, n))),
        "ties": normal.round(),
        "constant": np.repeat(normal[:, :1], n, axis=1),
        "mostly zeros": normal * (rng.random((count, n)) < 0.002),
        "zeros": normal * 0.0,
        "subnormal": normal * 1e-43,
        "columns": normal * np.where(np.arange(n) % 128, 1.0, 1e3),
    }
    return by_kind[kind].astype(np.float32)


def bits(picked, residual_N):
    indices_K, values_K = picked.indices_K, picked.values_K
    return picked.finite, indices_K.dtype, *(x.tobytes() for x in (indices_K, values_K, residual_N))


def feedback_steps(kernel, grads_SN, k, lr, rule=None, clip=1.0, peers=(), decay=1.0, **receipt):
    n = grads_SN.shape[1]
    grad_N, kernels = torch.empty(n), make_kernels(kernel)
    peer_grads = [torch.from_numpy(peer_N) for peer_N in peers]
    feedback = ErrorFeedback(rule or PreTopkUpdateRule(), grad_N, peer_grads, torch.ones(n))
    history = []
    for fresh_N in grads_SN:
        grad_N.copy_(torch.from_numpy(fresh_N))
        feedback.receive_gradient(None, **receipt)
        feedback.begin_step(lr, clip, decay)
        picked = send_largest(kernels, feedback, k)
        if picked.finite:
            feedback.commit_step()
        history.append(bits(picked, feedback.residual_N.numpy()))
    return history


@pytest.mark.slow
@pytest.mark.usefixtures("threads")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("n", [1, 63, 577, 20_011])
def test_numba_and_numpy_accumulate_and_select_identically(kind, n):
    grads_SN = vectors(kind, n, 3)
    for k, lr in [(0, 1.0), (-(-n // 100), 0.1), (n // 3, 0.25), (n, 1 / 3)]:
        plain, fast = (feedback_steps(kernel, grads_SN, k, lr) for kernel in KERNELS)
        assert plain == fast


@pytest.mark.parametrize(
    "options",
    [
        {"rule": PreTopkUpdateRule(momentum=0.9)},
        {"rule": PreTopkUpdateRule(weight_decay=0.1)},
        {"rule": PreTopkUpdateRule(feedback=False)},
        {"clip": 0.3},
        {"peers": list(vectors("ties", 5000, 1))},
        {
            "rule": PreTopkUpdateRule(0.9, nesterov=True, weight_decay=0.1, masking=True),
            "clip": 0.3,
            "peers": list(vectors("columns", 5000, 3)),
        },
    ],
)
@pytest.mark.usefixtures("threads")
def test_numba_matches_numpy_with_momentum_weight_decay_clipping_and_peers(options):
    grads_SN = vectors("heavy", 5000, 3)
    plain, fast = (feedback_steps(kernel, grads_SN, 50, 0.1, **options) for kernel in KERNELS)
    assert plain == fast


@pytest.mark.usefixtures("threads")
@with_each_kernel
def test_reading_the_gradient_in_place_matches_a_scaled_copy_bitwise(kernel):
    grads_SN = vectors("heavy", 20_011, 3)
    expected = feedback_steps(kernel, grads_SN * np.float32(1 / 3), 200, 1.0)
    unused_N = torch.full((20_011,), torch.nan)
    feedback = ErrorFeedback(PreTopkUpdateRule(), unused_N, (), unused_N)
    kernels = make_kernels(kernel, block=3000)
    starts = [0, 7, 5000, 5001]
    for grad_N, expected_bits in zip(grads_SN, expected, strict=True):
        parts = dict(zip(starts, torch.from_numpy(grad_N).tensor_split(starts[1:]), strict=True))
        borrowed = BorrowedGradient(parts, 1 / 3)
        feedback.receive_gradient(borrowed)
        sample_N = borrowed.read(slice(9, 7000, 13))
        np.testing.assert_array_equal(sample_N, grad_N[9:7000:13] * np.float32(1 / 3))
        feedback.begin_step(1.0)
        picked = send_largest(kernels, feedback, 200)
        feedback.commit_step()
        assert bits(picked, feedback.residual_N.numpy()) == expected_bits


@pytest.mark.usefixtures("threads")
@pytest.mark.parametrize("value", [np.nan, -np.nan, np.inf, -np.inf])
@pytest.mark.parametrize("index", [0, 4100, 9000])
def test_inf_and_nan_are_found(value, index):
    x_SN = vectors("heavy", 9001, 3)
    x_SN[1, index] = value
    plain, fast = (feedback_steps(kernel, x_SN, 90, 0.1) for kernel in KERNELS)
    assert plain == fast
    assert [step[0] for step in fast] == [True, False, True]
    assert not assert_same_by_chunk(x_SN, 0.95, 4096, 1 / 64).finite


def assert_same_by_chunk(x_3N, decay, chunk, density):
    results = []
    for kernel in KERNELS:
        residual_N, centre_N, params_N = x_3N.copy()
        picked, unselected_sq = add_change_and_select_by_chunk(
            residual_N, decay, centre_N, params_N, chunk, density, kernel
        )
        results.append(bits(picked, residual_N))
        expected_N = (torch.tensor(x_3N[0]) * decay + torch.tensor(x_3N[1] - x_3N[2])).numpy()
        assert residual_N.tobytes() == expected_N.tobytes()
        others_N = np.delete(residual_N, picked.indices_K).astype(np.float64)
        assert unselected_sq == pytest.approx(np.square(others_N).sum(), rel=1e-12, abs=0.0)
    assert results[0] == results[1]
    return picked


@pytest.mark.slow
@pytest.mark.usefixtures("threads")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("n", "chunk"), [(0, 4), (3, 8), (50, 1), (1001, 100), (8192, 4096), (30_001, 4096)]
)
def test_numba_and_numpy_accumulate_and_select_identically_by_chunk(kind, n, chunk):
    x_3N = vectors(kind, n, 3)
    for decay, density in [(0.95, 1 / 64), (1.0, 0.001), (0.8, 0.3), (0.95, 1.0)]:
        assert_same_by_chunk(x_3N, decay, chunk, density)


@pytest.mark.parametrize("chunk", [None, 4])
def test_sparse_rounds_are_bitwise_identical_with_numba_and_numpy(chunk, monkeypatch):
    rule = Qsparse(every=2, density=0.3, chunk=chunk, mean_over="senders", residual_decay=0.95)

    def train(kernel):
        monkeypatch.setattr(qsparse, "TopkSelector", lambda n, **_: TopkSelector(n, kernel=kernel))
        return run_threads(3, lambda c: rules.train(c, [rule], [[0] * 3], dtype=torch.float32))

    plain, fast = (np.stack(train(kernel)).tobytes() for kernel in KERNELS)
    assert plain == fast


def test_the_kernels_refuse_arrays_that_do_not_fit():
    x_N, indices_K = np.ones(100, np.float32), np.zeros(10, np.uint32)
    for peer_N, stop in [(x_N[:99], 99), (x_N, 101)]:
        grad_N = torch.from_numpy(x_N)
        feedback = ErrorFeedback(PreTopkUpdateRule(), grad_N, [torch.from_numpy(peer_N)], grad_N)
        feedback.begin_step(1.0)
        terms = feedback.accumulator().terms.as_arrays()
        with pytest.raises(ValueError, match="differ in length"):
            topk_select_numba.add_and_find_above(x_N, terms, None, 0.0, 0, stop)
    for params_N, density, n_chunks, message in [
        (x_N[:99], 0.1, 2, "differ in length"),
        (x_N, 0.1, 1, "one element per chunk"),
        (x_N, 0.5, 2, "too short"),
    ]:
        results = indices_K, np.zeros(10, np.float32), np.zeros(n_chunks)
        with pytest.raises(ValueError, match=message):
            sparse_rounds_numba.add_change_and_select(
                x_N, 1.0, x_N, params_N, 50, density, *results
            )
    for count, message in [(101, "do not fit the entries"), (100, "outside the vector")]:
        with pytest.raises(ValueError, match=message):
            sparse_rounds_numba.add_entries(
                np.array([[count]]), np.zeros((100, 2), np.int16), x_N, x_N
            )


@pytest.mark.usefixtures("threads")
@with_each_kernel
def test_updating_the_residual_in_place_gives_the_same_result(kernel, monkeypatch):
    grads_SN = vectors("heavy", 5000, 3)
    expected = feedback_steps(kernel, grads_SN, 50, 0.1, decay=0.97)
    monkeypatch.setattr(ErrorFeedback, "_unused_residual_buffer", None)
    found = feedback_steps(kernel, grads_SN, 50, 0.1, decay=0.97, overwrites_residual=True)
    assert found == expected
