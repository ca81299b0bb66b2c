"""The reference codec and the CPU's codec write and read each other's messages."""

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
    sum_headers,
    validate_messages,
)
from hpctrain.compress.topk.sparse_codec_batched import BatchedSparseCodec
from hpctrain.compress.topk.sparse_codec_ragged import RaggedEntries, RaggedSparseCodec
from tests.support.sparse_message import SealedMessage

N = 200_000
CAPACITY = 21
COUNTS = [CAPACITY, 0, 1, 13]
HEADER = SparseMessageHeader(True, 2.5, 7)


def make_rows(scale=1.0):
    """Return full, empty and partly filled rows; the first has the ends of the index blocks."""
    random = torch.Generator().manual_seed(0)
    indices_MC = torch.randint(N, (len(COUNTS), CAPACITY), generator=random)
    indices_MC[0, :4] = torch.tensor([0, 65_535, 65_536, N - 1])
    valid_MC = torch.arange(CAPACITY) < torch.tensor(COUNTS)[:, None]
    indices_MC = indices_MC.sort().values
    values_N = scale * torch.randn(N, generator=random)
    return SparseRows(indices_MC, values_N[indices_MC].where(valid_MC, 0.0), valid_MC)


def seal(rows):
    messages_MB = BatchedSparseCodec(N, CAPACITY, SparseEncoding()).encode(rows)[0].numpy()
    seal_messages(messages_MB, 3, 5, HEADER)
    return messages_MB


@pytest.mark.parametrize("scale", [1.0, 1e-39, 1e37])
@pytest.mark.parametrize("value", ["float32", "float16", "bfloat16", "sign"])
@pytest.mark.parametrize("index", ["uint32", "block16"])
def test_each_codec_reads_the_messages_of_the_other(index, value, scale):
    coding = SparseEncoding(index, value)
    codec = BatchedSparseCodec(N, CAPACITY, coding)
    rows = make_rows(scale)
    messages_MB, sent_MC = codec.encode(rows)
    seal_messages(messages_MB.numpy(), 3, 5, HEADER)
    slots = [SealedMessage(message, N, CAPACITY, coding) for message in messages_MB.numpy()]
    for row, (slot, count) in enumerate(zip(slots, COUNTS, strict=True)):
        header, indices_K, values_K = slot.decode(3, 5)
        assert header == HEADER
        assert indices_K.tolist() == rows.indices_MC[row, :count].tolist()
        messages_MB[row] = 255
        entries = SparseEntries(indices_K, rows.values_MC[row, :count].numpy())
        np.testing.assert_array_equal(slot.encode(3, 5, entries, HEADER), values_K)
    decoded = codec.decode(messages_MB)
    assert torch.equal(decoded.values_MC, sent_MC)
    assert torch.equal(decoded.valid_MC, rows.valid_MC)
    assert torch.equal(decoded.indices_MC[rows.valid_MC], rows.indices_MC[rows.valid_MC])


@pytest.mark.parametrize("scale", [1.0, 1e-39, 1e37])
@pytest.mark.parametrize("value", ["float32", "float16", "bfloat16", "sign"])
@pytest.mark.parametrize("index", ["uint32", "block16"])
def test_the_ragged_codec_writes_the_messages_of_the_others(index, value, scale):
    coding = SparseEncoding(index, value)
    codec = RaggedSparseCodec(N, CAPACITY, coding)
    rows = make_rows(scale)
    indices_K, values_K = (
        part[rows.valid_MC].numpy() for part in (rows.indices_MC, rows.values_MC)
    )
    messages_MB, sent_K = codec.encode(RaggedEntries(np.array(COUNTS), indices_K, values_K))
    expected_MB, expected_MC = BatchedSparseCodec(N, CAPACITY, coding).encode(rows)
    np.testing.assert_array_equal(messages_MB, expected_MB)
    np.testing.assert_array_equal(sent_K, expected_MC[rows.valid_MC])

    seal_messages(messages_MB, 3, 5, HEADER)
    slots = [SealedMessage(message, N, CAPACITY, coding) for message in messages_MB]
    _, slot_indices, slot_values = zip(*(slot.decode(3, 5) for slot in slots), strict=True)
    by_slots = COUNTS, np.concatenate(slot_indices), np.concatenate(slot_values)
    for decoded in (codec.decode(messages_MB), by_slots):
        np.testing.assert_equal(tuple(decoded), (COUNTS, indices_K, sent_K))


@pytest.mark.parametrize("value", [np.nan, -np.inf])
def test_the_headers_say_which_messages_are_finite(value):
    rows = make_rows()
    rows.values_MC[3, 2] = value
    messages_MB = seal(rows)
    assert validate_messages(messages_MB[:3], 3, 5, CAPACITY)
    assert not validate_messages(messages_MB, 3, 5, CAPACITY)
    assert sum_headers(messages_MB) == (4 * 2.5, 7)


def test_a_misplaced_or_damaged_message_is_refused():
    messages_MB = seal(make_rows())
    for step, bucket in ((4, 5), (3, 6)):
        with pytest.raises(CorruptMessageError, match="out of step"):
            validate_messages(messages_MB, step, bucket, CAPACITY)
    messages_MB[2, 60] ^= 1
    with pytest.raises(CorruptMessageError, match="damaged"):
        validate_messages(messages_MB, 3, 5, CAPACITY)
