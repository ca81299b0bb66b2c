"""PowerSGD beyond the common contract: the paper's algorithm, its dense start and its bytes."""

from __future__ import annotations

import math

import numpy as np
import pytest
from contract.rig import ExchangeCase, ExchangeRig, assert_close, gradient, summed_gradient, train

from hpctrain.errors import ConfigError
from hpctrain.exchange import PowerSgd
from hpctrain.transport.threads import run_threads

SIZES = [1, 2, 3, 4, 8]
SHAPES = [(12, 30), (30,), (9, 3, 4), (2, 5), (16, 10)]
FACTORED = [(12, 30), (9, 12), (16, 10)]
DENSE = 30 + 10


def row(**keys) -> ExchangeCase:
    return ExchangeCase(
        "powersgd", PowerSgd(**{"start_step": 0, "min_compression_rate": 1.0} | keys)
    )


def as_matrices(vector):
    """Split a flat vector into one matrix per parameter."""
    bounds = np.cumsum([0, *map(math.prod, SHAPES)])
    return [
        vector[start:stop].reshape(shape[0], -1)
        for start, stop, shape in zip(bounds, bounds[1:], SHAPES, strict=False)
    ]


def textbook(size, steps, q_start):
    """Run the paper's Algorithms 1 and 2 with sums in float64; return gradients and residuals."""
    qs, at = [], 0
    for _, columns in FACTORED:
        qs.append(q_start[at : at + 2 * columns].reshape(columns, 2).astype(np.float64))
        at += 2 * columns
    residuals = [[np.zeros(shape) for shape in FACTORED] for _ in range(size)]
    history = []
    for step in range(steps):
        n = sum(map(math.prod, SHAPES))
        grads = [as_matrices(gradient(rank, step, n).astype(np.float64)) for rank in range(size)]
        output = [sum(parts) for parts in zip(*grads, strict=True)]
        for number, position in enumerate((0, 2, 4)):
            accs = [grads[rank][position] + residuals[rank][number] for rank in range(size)]
            start = np.linalg.qr(qs[number])[0]
            p = np.linalg.qr(sum(acc @ start for acc in accs))[0]
            q_local = [acc.T @ p for acc in accs]
            qs[number] = sum(q_local)
            output[position] = p @ qs[number].T
            for rank in range(size):
                residuals[rank][number] = accs[rank] - p @ q_local[rank].T
        flat = np.concatenate([part.reshape(-1) for part in output])
        residual_history = [np.concatenate([m.reshape(-1) for m in local]) for local in residuals]
        history.append((flat, residual_history))
    return history


@pytest.mark.parametrize("size", SIZES[1:])
def test_outputs_and_residuals_match_the_reference_algorithm(size):
    def start(comm):
        placed = ExchangeRig(comm, row(), SHAPES).exchange.state().tensors
        assert (placed["q"].placement, placed["q"].resize) == ("replicated", "keep")
        return placed["q"].tensor.numpy()

    expected = textbook(size, 6, run_threads(1, start)[0])
    for rank, history in enumerate(run_threads(size, lambda comm: train(comm, row(), 6, SHAPES))):
        for (output, residual), (reference, residual_history) in zip(
            history, expected, strict=True
        ):
            assert_close(output, reference, 1e-5)
            assert_close(residual, residual_history[rank], 1e-5)


@pytest.mark.parametrize("size", [2, 3])
def test_steps_before_the_start_step_are_not_compressed(size):
    def rank_program(comm):
        rig = ExchangeRig(comm, row(start_step=3), SHAPES)
        for step in range(4):
            before = rig.exchange.state().tensors["q"].tensor.clone()
            assert rig.step([gradient(comm.rank, step, rig.n)])
            output, exact = rig.flat.grads_P.numpy(), summed_gradient(comm, step, rig.n)
            assert np.allclose(output, exact, atol=1e-5 * size) == (step < 3)
            assert before.equal(rig.exchange.state().tensors["q"].tensor) == (step < 3)

    run_threads(size, rank_program)


def test_factors_of_full_rank_lose_nothing():
    def rank_program(comm):
        rig = ExchangeRig(comm, row(matrix_rank=99, min_compression_rate=0.1), SHAPES)
        for step in range(3):
            assert rig.step([gradient(comm.rank, step, rig.n)])
            assert_close(rig.flat.grads_P.numpy(), summed_gradient(comm, step, rig.n))
            np.testing.assert_allclose(rig.total_residual(), 0, atol=1e-4)

    run_threads(3, rank_program)


def test_a_low_rank_gradient_is_sent_without_loss():
    def outer(rank):
        return np.outer(np.arange(1, 41), np.arange(30) - rank).astype(np.float32).reshape(-1)

    def rank_program(comm):
        rig = ExchangeRig(comm, row(min_compression_rate=2.0), [(40, 30)])
        assert rig.step([outer(comm.rank)])
        np.testing.assert_allclose(rig.flat.grads_P, outer(0) + outer(1), atol=2e-3)
        assert rig.exchange.state().tensors["residual"].tensor.abs().max() < 2e-3

    run_threads(2, rank_program)


def test_compression_still_works_after_zero_gradients():
    def rank_program(comm):
        rig = ExchangeRig(comm, row(), SHAPES)
        for _ in range(2):
            assert rig.step([np.zeros(rig.n, np.float32)])
            assert not rig.flat.grads_P.any()
        grad_P = gradient(0, 0, rig.n)
        assert rig.step([grad_P])
        lost = np.linalg.norm(rig.flat.grads_P.numpy() - 2 * grad_P)
        assert 0 < lost < np.linalg.norm(2 * grad_P)

    run_threads(2, rank_program)


@pytest.mark.parametrize("size", SIZES)
def test_the_bytes_sent_match_the_formula(size):
    first = 4 * (2 + DENSE + sum(2 * rows for rows, _ in FACTORED))
    second = 4 * sum(2 * columns for _, columns in FACTORED)

    def rank_program(comm):
        rig = ExchangeRig(comm, row(), SHAPES)
        assert rig.step([gradient(comm.rank, 0, rig.n)])
        return comm.ledger.bytes_sent_intra

    stated = sum(2 * (size - 1) * part // size for part in (first, second))
    assert run_threads(size, rank_program) == [stated] * size


def test_a_state_with_another_matrix_rank_is_refused():
    def rank_program(comm):
        state = ExchangeRig(comm, row(), SHAPES).exchange.state()
        other = ExchangeRig(comm, row(matrix_rank=1), SHAPES).exchange
        with pytest.raises(ConfigError, match="Resume with"):
            other.load_state(state)

    run_threads(1, rank_program)
