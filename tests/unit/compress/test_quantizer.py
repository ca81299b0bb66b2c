"""Sign and QSGD quantization decode to the values of the formulas, in the stated bytes."""

from __future__ import annotations

import numpy as np
import pytest

from hpctrain.research.exchange.quantizer import Quantizer

CODINGS = [("sign", 1), ("qsgd", 2), ("qsgd", 4), ("qsgd", 8)]
LENGTHS = [0, 1, 31, 32, 100, 512, 70_001, 200_000]


def random_for(seed=0):
    return np.random.default_rng(seed)


def padded(levels, x):
    return np.concatenate([x, np.zeros(levels.padded_length - len(x))]).astype(np.float32)


def round_trip(levels, x, seed=0):
    """Encode and decode a vector; return the decoded values and the message."""
    message = np.zeros(levels.message_bytes, np.uint8)
    levels.encode(padded(levels, x), message, random_for(seed))
    read = np.full(levels.padded_length, np.nan, np.float32)
    for chunks in levels.cache_sized_chunk_ranges():
        levels.decode_block(message, chunks, read[levels.chunks_to_element_slice(chunks)])
    assert not read[levels.n :].any()
    return read[: levels.n], message


@pytest.mark.parametrize(("scheme", "bits"), CODINGS)
@pytest.mark.parametrize("n", LENGTHS)
@pytest.mark.parametrize("chunk", [32, 512])
def test_message_holds_a_scale_per_chunk_and_bits_per_entry(scheme, bits, n, chunk):
    levels = Quantizer(n, scheme, bits, chunk)
    chunks = -(-n // chunk)
    assert levels.message_bytes == chunks * (4 + chunk * bits // 8)
    read, message = round_trip(levels, random_for(n).standard_normal(n))
    assert message.size == levels.message_bytes
    assert np.isfinite(read).all()
    assert len(np.unique(np.abs(read))) <= chunks * (levels.max_quantization_level + 1)


@pytest.mark.slow
@pytest.mark.parametrize("n", LENGTHS)
def test_sign_quantization_scales_by_the_mean_magnitude_of_each_chunk(n):
    x = random_for(n).standard_normal(n).astype(np.float32)
    read, _ = round_trip(Quantizer(n, "sign", 1, 64), x)
    for start in range(0, n, 64):
        part = x[start : start + 64].astype(np.float64)
        expected = np.abs(part).mean() * np.where(part >= 0, 1, -1)
        np.testing.assert_allclose(read[start : start + 64], expected, rtol=1e-6)


@pytest.mark.cross_product
@pytest.mark.slow
@pytest.mark.parametrize("bits", [2, 4, 8])
@pytest.mark.parametrize("n", LENGTHS)
def test_qsgd_levels_match_the_formula(bits, n):
    x = random_for(n).standard_normal(n).astype(np.float32)
    top = 2 ** (bits - 1) - 1
    levels = Quantizer(n, "qsgd", bits, 64, unbiased=True)
    read, _ = round_trip(levels, x, seed=5)
    draws = random_for(5).random(levels.padded_length, np.float32)
    for start in range(0, n, 64):
        part, u = x[start : start + 64], draws[start : start + 64]
        norm = np.abs(part).max()
        level = np.floor(top * (np.abs(part) / norm) + u[: len(part)])
        np.testing.assert_allclose(
            read[start : start + 64], norm / top * level * np.sign(part), rtol=1e-6
        )


@pytest.mark.slow
@pytest.mark.parametrize("bits", [2, 4, 8])
def test_unbiased_levels_have_the_right_expectation(bits):
    x = random_for(1).standard_normal(96)
    draws = [round_trip(Quantizer(96, "qsgd", bits, 32, True), x, seed)[0] for seed in range(4000)]
    step = np.abs(x).max() / (2 ** (bits - 1) - 1)
    np.testing.assert_allclose(np.mean(draws, axis=0), x, atol=5 * step / 2 / np.sqrt(4000))


@pytest.mark.parametrize(("scheme", "bits"), CODINGS)
@pytest.mark.parametrize("tail", [0.3, 1, 3])
def test_the_error_has_a_smaller_norm_than_the_input(scheme, bits, tail):
    levels = Quantizer(1000, scheme, bits, 128)
    for seed in range(20):
        x = random_for(seed).standard_normal(1000)
        x = np.sign(x) * np.abs(x) ** tail
        left = x - round_trip(levels, x, seed)[0]
        for start in range(0, 1000, 128):
            part = slice(start, start + 128)
            assert np.linalg.norm(left[part]) < np.linalg.norm(x[part])


@pytest.mark.parametrize(("scheme", "bits"), CODINGS)
@pytest.mark.parametrize("unbiased", [False, True])
def test_vectors_made_of_levels_are_kept_exactly(scheme, bits, unbiased):
    levels = Quantizer(64, scheme, bits, 32, unbiased)
    x = (
        random_for(0)
        .integers(-levels.max_quantization_level, levels.max_quantization_level + 1, 64)
        .astype(np.float32)
    )
    x[::32] = levels.max_quantization_level
    if scheme == "sign":
        x = np.where(x >= 0, 1, -1)
    for scale in (1.0, 0.25, 2.0**-60):
        np.testing.assert_allclose(round_trip(levels, x * scale)[0], x * scale, rtol=1e-6)


@pytest.mark.parametrize(("scheme", "bits"), CODINGS)
def test_zero_sparse_tiny_and_huge_vectors_survive_quantization(scheme, bits):
    levels = Quantizer(70, scheme, bits, 32)
    assert not round_trip(levels, np.zeros(70))[0].any()
    lone = np.zeros(70)
    lone[40] = -3.0
    read, _ = round_trip(levels, lone)
    assert not read[:32].any()
    assert not read[64:].any()
    assert read[40] == pytest.approx(-3.0 / 32 if scheme == "sign" else -3.0)
    for size in (1e-40, 1e36):
        x = random_for(3).standard_normal(70) * size
        assert np.isfinite(round_trip(levels, x)[0]).all()


def test_a_random_draw_just_below_one_does_not_overflow_the_top_level():
    class Draws:
        def random(self, shape, dtype):
            return np.full(shape, np.nextafter(dtype(1), dtype(0)), dtype)

    levels = Quantizer(32, "qsgd", 8, 32, True)
    message = np.zeros(levels.message_bytes, np.uint8)
    levels.encode(np.full(32, -5, np.float32), message, Draws())
    read = np.empty(32, np.float32)
    levels.decode_block(message, levels.cache_sized_chunk_ranges()[0], read)
    np.testing.assert_allclose(read, -5, rtol=1e-6)


@pytest.mark.parametrize(("scheme", "bits"), CODINGS)
def test_messages_add_up_in_rank_order(scheme, bits):
    n = 66_000
    levels = Quantizer(n, scheme, bits, 512)
    xs = [random_for(rank).standard_normal(n) for rank in range(3)]
    read, messages = zip(*(round_trip(levels, x, rank) for rank, x in enumerate(xs)), strict=True)
    total, acc = np.empty(levels.padded_length, np.float32), padded(levels, xs[1])
    assert levels.decode_and_sum(np.stack(messages), total, 1, acc)
    np.testing.assert_array_equal(total[:n], read[0] + read[1] + read[2])
    np.testing.assert_array_equal(acc[:n], xs[1].astype(np.float32) - read[1])
    assert not acc[n:].any()


def test_a_sum_out_of_range_is_refused_and_nothing_changes():
    levels = Quantizer(32, "qsgd", 8, 32)
    _, message = round_trip(levels, np.full(32, 1e38))
    total, acc = np.zeros(32, np.float32), np.ones(32, np.float32)
    assert not levels.decode_and_sum(np.stack([message] * 4), total, 0, acc)
    assert not total.any()
    assert (acc == 1).all()
    assert levels.decode_and_sum(np.stack([message] * 3), total, 0, acc)
