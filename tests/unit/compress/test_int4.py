"""4-bit quantization: message plus residual equals the vector, and numba matches bitwise."""

import numpy as np
import pytest
import torch

from hpctrain.compress import int4, int4_numba
from hpctrain.compress.int4 import Bfloat16Codec, Int4Codec
from hpctrain.compress.int4_quantization_levels import CHUNK, CODE_BYTES


def read_back(x):
    code, read = Int4Codec(len(x)), torch.full((len(x),), torch.nan)
    message = np.empty(code.message_bytes(len(x)), np.uint8)
    code.encode(x.clone(), message)
    code.decode_and_add(message, read, overwrite=True)
    return read


def heavy_tailed(n, seed=0):
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(n, generator=generator) * torch.randn(n, generator=generator).exp()


@pytest.mark.parametrize("n", [1, CHUNK - 1, CHUNK, CHUNK + 1, 300_000])
def test_nothing_is_lost_and_the_error_is_half_a_level(n):
    code, x = Int4Codec(n), heavy_tailed(n)
    left = x.clone()
    message = np.empty(code.message_bytes(n), np.uint8)
    code.encode(left, message)
    read = torch.zeros(n)
    code.decode_and_add(message, read)
    torch.testing.assert_close(read + left, x, rtol=0, atol=1e-6 * x.abs().max().item())
    for chunk, rest in zip(x.split(CHUNK), left.split(CHUNK), strict=True):
        assert rest.abs().max() <= chunk.abs().max() / 6 * 1.0001


def test_zeros_stay_zero():
    x = torch.zeros(2 * CHUNK)
    x[0] = 3.0
    read = read_back(x)
    assert read[0] == pytest.approx(3.0, rel=0.2)
    assert not read[1:].any()


@pytest.mark.parametrize("bad", [float("inf"), float("nan")])
def test_non_finite_values_survive_decoding(bad):
    x = heavy_tailed(3 * CHUNK)
    x[CHUNK + 5] = bad
    read = read_back(x)
    assert not read[CHUNK : 2 * CHUNK].isfinite().any()
    assert read[:CHUNK].isfinite().all()


@pytest.mark.parametrize("to_zero", [False, True])
def test_compiled_code_gives_the_same_bits(to_zero):
    x = heavy_tailed(200 * CHUNK).numpy()
    results = []
    for form in (int4, int4_numba):
        left, out = x.copy(), np.ones_like(x)
        scales, codes = np.empty(200, np.int16), np.empty((200, CODE_BYTES), np.uint8)
        form.encode_int4_chunks(left, scales, codes)
        form.decode_add_int4_chunks(out, scales, codes, to_zero)
        results.append([part.tobytes() for part in (left, scales, codes, out)])
    assert results[0] == results[1]


@pytest.mark.parametrize(
    "code", [Int4Codec(0), Int4Codec(1 << 20), Bfloat16Codec()], ids=lambda c: c.kernel
)
@pytest.mark.parametrize(
    "flaw", ["long", "short", "int8", "strided message", "float64", "strided vector", "matrix"]
)
def test_a_message_that_does_not_fit_its_vector_is_refused(code, flaw):
    """The vector lies in a larger one, so that a write beyond its end is seen."""
    n, memory = 2 * CHUNK, torch.ones(8 * CHUNK)
    vector = {
        "float64": memory[:n].double(),
        "strided vector": memory[: 2 * n : 2],
        "matrix": memory[:n].view(2, CHUNK),
    }.get(flaw, memory[:n])
    nbytes = code.message_bytes(n + {"long": CHUNK, "short": -CHUNK}.get(flaw, 0))
    message = np.full(2 * nbytes, 63, np.int8 if flaw == "int8" else np.uint8)
    message = message[::2] if flaw == "strided message" else message[:nbytes]
    with pytest.raises(ValueError, match="contiguous"):
        code.decode_and_add(message, vector)
    with pytest.raises(ValueError, match="contiguous"):
        code.encode(vector, message)
    assert (memory == 1).all()
    assert (message == 63).all()


@pytest.mark.parametrize(
    ("n", "rows", "width"),
    [(2 * CHUNK - 1, 2, CODE_BYTES), (2 * CHUNK, 1, CODE_BYTES), (2 * CHUNK, 2, CODE_BYTES - 1)],
)
def test_the_kernels_check_their_lengths_themselves(n, rows, width):
    vector, scales = np.ones(2 * CHUNK, np.float32)[:n], np.ones(2, np.int16)
    codes = np.ones(2 * CODE_BYTES, np.uint8)[: rows * width].reshape(rows, width)
    with pytest.raises(ValueError, match="whole chunks"):
        int4_numba.encode_int4_chunks(vector, scales, codes)
    with pytest.raises(ValueError, match="whole chunks"):
        int4_numba.decode_add_int4_chunks(vector, scales, codes, False)
