"""The formats "elias_fano" and "log4", in numba, in torch and on the simulated GPU."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from hpctrain.compress.topk.select import SparseEntries
from hpctrain.compress.topk.select_rows import SparseRows
from hpctrain.compress.topk.sparse_codec import (
    CorruptMessageError,
    SparseEncoding,
    SparseMessageHeader,
    seal_messages,
    validate_messages,
)
from hpctrain.compress.topk.sparse_codec_batched import BatchedSparseCodec
from hpctrain.compress.topk.sparse_codec_compact import make_ragged_codec
from hpctrain.compress.topk.sparse_codec_ragged import RaggedEntries
from hpctrain.transport.threads import run_threads
from tests.support.fake_gpu import one_gpu
from tests.support.sparse_message import SealedMessage

COMPACT = SparseEncoding("elias_fano", "log4")
HEADER = SparseMessageHeader(finite=True, residual_sq=2.5, proposed_k=7)
with_each_kernel = pytest.mark.parametrize("kernel", ["numpy", "numba"])


def draw_messages(seed):
    """Return a length, a capacity, and the entries of an empty, a full and two other messages."""
    rng = np.random.default_rng(seed)
    n = int(2 ** rng.uniform(0, 30 if seed % 4 else 8))
    capacity = int(rng.integers(1, min(n, 300) + 1))
    counts_M = np.array([0, capacity, *rng.integers(0, capacity + 1, 2)])
    positions = [np.sort(rng.choice(n, count, replace=False)) for count in counts_M]
    positions[1 + seed % 2] = np.arange(n - counts_M[1 + seed % 2], n)  # the vector's very end
    doublings_K = rng.uniform(-100, 100) + rng.choice([0, 1, 5, 40]) * rng.normal(size=1200)
    values_K = (rng.choice([-1, 1], 1200) * 2 ** doublings_K.clip(-160, 127)).astype(np.float32)
    return (
        n,
        capacity,
        RaggedEntries(counts_M, np.concatenate(positions), values_K[: sum(counts_M)]),
    )


def encode_one(values, kernel):
    values_K = np.array(values, np.float32)
    entries = RaggedEntries(np.array([len(values_K)]), 3 * np.arange(len(values_K)), values_K)
    return make_ragged_codec(1000, 300, COMPACT, kernel).encode(entries)


@pytest.mark.parametrize("seed", range(40))
def test_both_kernels_write_the_same_bytes_and_read_what_was_sent(seed):
    n, capacity, entries = draw_messages(seed)
    codecs = [make_ragged_codec(n, capacity, COMPACT, kernel) for kernel in ("numpy", "numba")]
    messages_MB, sent_K = codecs[0].encode(entries)
    assert messages_MB.shape == (4, COMPACT.message_nbytes(n, capacity))
    for codec in codecs:
        assert [a.tobytes() for a in codec.encode(entries)] == [
            messages_MB.tobytes(),
            sent_K.tobytes(),
        ]
        np.testing.assert_equal(tuple(codec.decode(messages_MB)), (*entries[:2], sent_K))
    # Error feedback needs a residual that never grows, and that shrinks for all normal numbers.
    exact_K = entries.values_K.astype(np.float64)
    assert (abs(exact_K - sent_K) <= abs(exact_K)).all()
    assert (abs(sent_K) <= 1.76 * abs(exact_K))[abs(exact_K) > 1e-37].all()


def test_the_gpu_writes_and_reads_the_same_bytes_without_a_wait(monkeypatch):
    drawn = [draw_messages(seed) for seed in range(6)]

    def program(_):
        for n, capacity, entries in drawn:
            expected_MB, sent_K = make_ragged_codec(n, capacity, COMPACT, "numba").encode(entries)
            valid_MC = torch.from_numpy(np.arange(capacity) < entries.counts_M[:, None])
            padded = [
                torch.zeros(valid_MC.shape, dtype=part.dtype).masked_scatter(valid_MC, part)
                for part in map(torch.from_numpy, entries[1:])
            ]
            rows = SparseRows(*(part.to("cuda") for part in (*padded, valid_MC)))
            codec, waits = BatchedSparseCodec(n, capacity, COMPACT), gpu.waits
            messages_MB, _ = codec.encode(rows)
            decoded = codec.decode(messages_MB)
            assert gpu.waits == waits
            np.testing.assert_equal(messages_MB.cpu().numpy(), expected_MB)
            np.testing.assert_equal(decoded.values_MC.cpu()[valid_MC].numpy(), sent_K)
            np.testing.assert_equal(decoded.indices_MC.cpu()[valid_MC].numpy(), entries.positions_K)

    with one_gpu(monkeypatch) as gpu:
        run_threads(1, program)


@pytest.mark.parametrize(
    ("index", "value"),
    [
        *(("elias_fano", value) for value in ("float32", "float16", "bfloat16", "sign", "log4")),
        *((index, "log4") for index in ("uint32", "block16")),
    ],
)
def test_a_slot_combines_a_compact_format_with_any_other(index, value):
    coding = SparseEncoding(index, value)
    memory = np.full(coding.message_nbytes(200_000, 9), 255, np.uint8)
    slot = SealedMessage(memory, 200_000, 9, coding, "numba")
    indices_K = np.array([0, 5, 65_536, 199_999], np.uint32)
    values_K = np.array([1.0, -1.1, 1.2, -1.3], np.float32)
    sent_K = slot.encode(3, 5, SparseEntries(indices_K, values_K), HEADER)
    np.testing.assert_equal(slot.decode(3, 5), (HEADER, indices_K, sent_K))
    np.testing.assert_allclose(sent_K, values_K, rtol=0.16 if value == "sign" else 0.03)


@with_each_kernel
def test_an_outlier_or_a_tiny_value_does_not_spoil_the_others(kernel):
    usual = np.linspace(1, 4, 100)
    assert abs(encode_one(usual, kernel)[1] / usual - 1).max() < 0.13
    for extreme in (3e38, 1e4, 1e-20, 1e-42, 0.0):
        *sent, sent_extreme = encode_one([*usual, -extreme], kernel)[1]
        assert abs(sent / usual - 1).max() < 0.76
        assert abs(float(sent_extreme) + extreme) <= (0.76 * extreme if extreme > 1e-37 else 1e-42)


@with_each_kernel
def test_zeros_stay_zeros(kernel):
    assert not encode_one([0.0, -0.0], kernel)[1].any()
    assert encode_one([0.0, 5.0, -0.0], kernel)[1].nonzero()[0].tolist() == [1]


@with_each_kernel
@pytest.mark.parametrize("scale", [2.0**-40, 2.0**16])
def test_a_loss_scale_does_not_change_the_rounding(scale, kernel):
    values = np.random.default_rng(0).normal(size=200)
    scaled_K = encode_one(scale * values, kernel)[1]
    np.testing.assert_equal(scaled_K / scale, encode_one(values, kernel)[1])


@with_each_kernel
@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf, 3.4e38])
def test_the_header_says_whether_the_values_are_finite(value, kernel):
    message_1B, _ = encode_one([1.0, value], kernel)
    seal_messages(message_1B, 3, 5, HEADER)
    assert validate_messages(message_1B, 3, 5, 300) == np.isfinite(value)


def test_the_checksum_covers_the_scale_and_every_section():
    message_1B, _ = encode_one(np.linspace(-4, 4, 300), "numpy")
    seal_messages(message_1B, 3, 5, HEADER)
    for place in (24, *range(32, message_1B.size, 7)):
        damaged_1B = message_1B.copy()
        damaged_1B[0, place] ^= 4
        with pytest.raises(CorruptMessageError, match="damaged"):
            validate_messages(damaged_1B, 3, 5, 300)


def test_the_kernels_refuse_entries_that_do_not_fit():
    codec = make_ragged_codec(100, 2, COMPACT, "numba")
    with pytest.raises(ValueError, match="do not fit"):
        codec.encode(RaggedEntries(np.array([3]), np.arange(3), np.ones(3, np.float32)))
    with pytest.raises(IndexError, match="outside the vector"):
        codec.encode(RaggedEntries(np.array([1]), np.array([10**6]), np.ones(1, np.float32)))


def test_an_element_takes_at_most_10_3_bits_at_five_percent():
    assert 8 * COMPACT.message_nbytes(200_000, 10_000) / 10_000 <= 10.3
    assert 8 * COMPACT.bytes_per_element() == pytest.approx(10.25, abs=0.01)
