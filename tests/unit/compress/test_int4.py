"""4-bit quantization: message plus residual equals the vector, and numba matches bitwise."""

import numpy as np
import pytest
import torch

from hpctrain.compress.int4 import codec_numba as int4_numba
from hpctrain.compress.int4.codec import Bfloat16Codec, Int4Codec
from hpctrain.compress.int4.fused import NumbaInt4Codec, choose_int4_codec
from hpctrain.compress.int4.levels import CHUNK
from hpctrain.compress.int4.slices import Slices
from hpctrain.state import shard_bounds
from tests.support.int4_messages import decode_vector, encode_vector, run_every_operation


def make_int4_codec(n):
    return choose_int4_codec(None, torch.device("cpu"), n)


def read_back(x):
    code = make_int4_codec(len(x))
    return decode_vector(code, encode_vector(code, x.clone()), len(x))


def heavy_tailed(n, seed=0):
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(n, generator=generator) * torch.randn(n, generator=generator).exp()


@pytest.mark.parametrize("n", [1, CHUNK - 1, CHUNK, CHUNK + 1, 300_000])
def test_the_quantization_error_is_kept_and_is_at_most_half_a_level(n):
    code, x = make_int4_codec(n), heavy_tailed(n)
    left = x.clone()
    read = decode_vector(code, encode_vector(code, left), n)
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


@pytest.mark.parametrize(
    "code", [make_int4_codec(0), make_int4_codec(1 << 20), Bfloat16Codec()], ids=lambda c: c.kernel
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
    message = torch.full((1, 2 * nbytes), 63, dtype=torch.int8 if flaw == "int8" else torch.uint8)
    message = message[:, ::2] if flaw == "strided message" else message[:, :nbytes]
    slices = Slices.of_equal_length(n, 1)
    with pytest.raises(ValueError, match="contiguous"):
        code.decode(message, slices, vector, adds=True)
    with pytest.raises(ValueError, match="contiguous"):
        code.encode(vector, slices, [0], message[:0], message)
    assert (memory == 1).all()
    assert (message == 63).all()


@pytest.mark.parametrize(("n", "nbytes", "stop"), [(513, 260, 2), (512, 258, 2), (512, 260, 3)])
def test_the_kernels_check_their_lengths_themselves(n, nbytes, stop):
    vector, message = np.ones(n, np.float32), np.ones(nbytes, np.uint8)
    cut, parts = (n, 0, 2), np.zeros(1, np.int64)
    with pytest.raises(ValueError, match="same number of chunks"):
        int4_numba.encode_sum(vector, vector, 1.0, vector, cut, parts, message, message, 0, stop)
    with pytest.raises(ValueError, match="same number of chunks"):
        int4_numba.decode(message, cut, 1, vector, True, 0, stop)


@pytest.mark.parametrize("n", [0, 3, 4 * CHUNK + 1, 5000])
def test_slices_of_equal_length_are_the_shards_of_a_checkpoint(n):
    slices = Slices.of_equal_length(n, 4)
    assert [slices.locate(i) for i in range(4)] == [slice(*shard_bounds(n, i, 4)) for i in range(4)]


@pytest.mark.slow
@pytest.mark.parametrize("n", [0, 1, CHUNK + 5, 4 * CHUNK + 1, 1100 * CHUNK + 77])
@pytest.mark.parametrize("cut", [Slices.of_equal_length, Slices.of_whole_chunks])
@pytest.mark.parametrize("factor", [1.0, 0.25, 1 / 3])
@pytest.mark.parametrize("threads", [1, 2])
def test_the_fused_kernels_give_the_bits_of_the_separate_steps(
    n, cut, factor, threads, monkeypatch
):
    """Chunks are also zero, partly zero, tiny and huge."""
    monkeypatch.setattr(torch, "get_num_threads", lambda: threads)
    scale = torch.tensor([1.0, 0.0, 1e-41, 1e30, 1e-3]).repeat_interleave(CHUNK + 9).repeat(300)[:n]
    residual, gradient = (heavy_tailed(n, seed) * scale for seed in range(2))
    results = []
    for codec in (Int4Codec(), NumbaInt4Codec()):
        outputs = run_every_operation(codec, cut(n, 4), residual, gradient, factor)
        results.append([output.numpy().tobytes() for output in outputs])
    assert results[0] == results[1]
