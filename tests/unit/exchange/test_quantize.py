"""The quantized exchange beyond the common contract: its formulas, its scales and its bytes."""

from __future__ import annotations

import numpy as np
import pytest
from contract.rig import ExchangeCase, ExchangeRig, assert_close, gradient, train
from pydantic import ValidationError

from hpctrain.errors import ConfigError
from hpctrain.exchange import Quantize
from hpctrain.research.exchange.quantizer import Quantizer
from hpctrain.transport.threads import run_threads

SIZES = [1, 2, 3, 4, 8]
CODINGS = [("sign", 1), ("qsgd", 2), ("qsgd", 4), ("qsgd", 8)]
CHUNK = 64
SHAPES = [(12, 30), (30,), (9, 3, 4), (2, 5), (16, 10), (100,)]
COARSE = np.concatenate([[np.prod(s) >= CHUNK and len(s) > 1] * np.prod(s) for s in SHAPES])
N_COARSE, N_DENSE = int(COARSE.sum()), int((~COARSE).sum())


def row(coding, **keys) -> ExchangeCase:
    return ExchangeCase("quantise", Quantize(scheme=coding[0], bits=coding[1], chunk=CHUNK, **keys))


def quantised(x, coding, draws):
    """Return the values that a rank sends according to the formulas, in float64."""
    sent = np.zeros(len(x))
    for start in range(0, len(x), CHUNK):
        part = x[start : start + CHUNK]
        if coding[0] == "sign":
            levels = np.where(part >= 0, 1.0, -1.0)
        else:
            ratio = (2 ** (coding[1] - 1) - 1) * np.abs(part) / np.abs(part).max()
            levels = np.sign(part) * np.floor(ratio + draws[start : start + CHUNK][: len(part)])
        sent[start : start + CHUNK] = levels * (part @ levels) / (levels @ levels)
    return sent


@pytest.mark.slow
@pytest.mark.parametrize("size", SIZES[1:])
@pytest.mark.parametrize("coding", CODINGS)
def test_outputs_and_residuals_match_the_reference_algorithm(size, coding):
    steps = 4
    results = run_threads(size, lambda comm: train(comm, row(coding), steps, SHAPES))
    padded = -(-N_COARSE // CHUNK) * CHUNK
    residuals = np.zeros((size, N_COARSE))
    for step in range(steps):
        expected = sum(gradient(rank, step, len(COARSE)).astype(np.float64) for rank in range(size))
        expected[COARSE] = 0
        for rank in range(size):
            acc = residuals[rank] + gradient(rank, step, len(COARSE))[COARSE]
            draws = np.random.default_rng((rank, step)).random(padded, np.float32)
            sent = quantised(acc, coding, draws)
            expected[COARSE] += sent
            residuals[rank] = acc - sent
        for rank, history in enumerate(results):
            output, residual = history[step]
            assert_close(output, expected, 5e-6)
            assert_close(residual, residuals[rank], 5e-6)


@pytest.mark.slow
@pytest.mark.parametrize("coding", CODINGS)
def test_residuals_stay_bounded(coding):
    def rank_program(comm):
        return [np.linalg.norm(left) for _, left in train(comm, row(coding), 200, SHAPES)]

    for norms in run_threads(2, rank_program):
        assert max(norms[100:]) < 1.2 * max(norms[30:100])


@pytest.mark.parametrize("coding", CODINGS)
def test_no_residual_is_carried_over_without_error_feedback(coding):
    def rank_program(comm):
        rig = ExchangeRig(comm, row(coding, feedback=False), SHAPES)
        output = []
        for _ in range(2):
            assert rig.step([gradient(comm.rank, 0, rig.n)])
            output.append(rig.flat.grads_P.numpy().copy())
        assert not rig.exchange.state().tensors
        assert rig.exchange.state().counters == {"steps": 2}
        return output

    for first, second in run_threads(2, rank_program):
        assert coding[0] == "qsgd" or np.array_equal(first, second)
        np.testing.assert_array_equal(first[~COARSE], second[~COARSE])


def test_without_feedback_the_scale_is_the_unbiased_one():
    def rank_program(comm):
        rig = ExchangeRig(comm, row(("qsgd", 4), feedback=False), SHAPES)
        grad_P = gradient(0, 0, rig.n)
        assert rig.step([grad_P * (comm.rank == 0)])
        sent, fresh = rig.flat.grads_P.numpy()[COARSE], grad_P[COARSE]
        for start in range(0, N_COARSE, CHUNK):
            part = slice(start, start + CHUNK)
            assert np.abs(sent[part]).max() == pytest.approx(np.abs(fresh[part]).max(), rel=1e-6)

    run_threads(2, rank_program)


@pytest.mark.parametrize("coding", CODINGS)
def test_gradients_made_of_levels_are_sent_without_loss(coding):
    top = 2 ** (coding[1] - 1) - 1 or 1

    def levels(rank):
        return np.float32(top / 4) * np.sign(gradient(rank, 0, len(COARSE)))

    def rank_program(comm):
        rig = ExchangeRig(comm, row(coding), SHAPES)
        assert rig.step([levels(comm.rank)])
        np.testing.assert_allclose(rig.flat.grads_P, levels(0) + levels(1), rtol=1e-6, atol=1e-6)
        np.testing.assert_allclose(rig.total_residual(), 0, atol=1e-6)

    run_threads(2, rank_program)


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("coding", CODINGS)
def test_the_bytes_sent_match_the_formula(size, coding):
    chunks = -(-N_COARSE // CHUNK)
    message = chunks * (4 + CHUNK * coding[1] // 8)
    assert Quantizer(N_COARSE, *coding, CHUNK).message_bytes == message

    def rank_program(comm):
        rig = ExchangeRig(comm, row(coding), SHAPES)
        assert rig.step([gradient(comm.rank, 0, rig.n)])
        return comm.ledger.bytes_sent_intra

    stated = (size - 1) * message + 2 * (size - 1) * 4 * (2 + N_DENSE) // size
    assert run_threads(size, rank_program) == [stated] * size


def test_incompatible_settings_are_refused():
    for keys in ({"bits": 4}, {"scheme": "qsgd"}, {"chunk": 33}, {"bits": 3}):
        with pytest.raises(ValidationError):
            Quantize(**keys)

    def rank_program(comm):
        state = ExchangeRig(comm, row(("sign", 1), feedback=False), SHAPES).exchange.state()
        with pytest.raises(ConfigError, match="Resume with"):
            ExchangeRig(comm, row(("sign", 1)), SHAPES).exchange.load_state(state)

    run_threads(1, rank_program)
