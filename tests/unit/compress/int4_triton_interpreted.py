"""The Triton kernels against the CPU codec. `test_int4_fused.py` runs this in the interpreter."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch

from hpctrain.compress import triton_launch
from hpctrain.compress.int4.codec import Int4Codec
from hpctrain.compress.int4.fused import TritonInt4Codec, compare_kernels
from hpctrain.compress.int4.levels import CHUNK, THRESHOLDS
from hpctrain.compress.int4.slices import Slices
from hpctrain.exchange import Dense
from hpctrain.sync import DiLoCo
from tests.support.fake_gpu import one_gpu
from tests.support.fake_gpu_nccl import with_nccl
from tests.support.int4_messages import encode_vector, run_every_operation
from tests.support.int4_training import CPU, run_dense_start, train, train_with

pytestmark = pytest.mark.filterwarnings("ignore::RuntimeWarning")  # NumPy's, of inf and NaN
HOST = Int4Codec()
TRITON = TritonInt4Codec(CPU)


def assert_same(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize(
    "slices",
    [
        Slices.of_equal_length(1, 4),
        Slices.of_equal_length(4 * 1024 + 2, 4),
        Slices.of_whole_chunks(4 * 1024, 4),
        Slices.of_whole_chunks(1409, 4),
    ],
    ids=["one element", "longer slices", "full slices", "an empty slice"],
)
@pytest.mark.parametrize("special", [0.0, 1e4, 3e38, math.inf, -math.inf, math.nan])
def test_both_kernels_give_the_bits_of_the_cpu_codec(slices, special):
    residual, gradient = inputs = torch.randn(2, slices.n) * torch.logspace(-50, 3, slices.n)
    inputs[:, 2 * CHUNK : 3 * CHUNK] = 0.0
    inputs[:, 1::3] = 0.0
    gradient[0] = special
    # The CPU's codec would round a product and a sum only once.
    expected = run_every_operation(HOST, slices, residual, gradient * (1 / 3), 1.0)
    messages, vectors = run_every_operation(TRITON, slices, residual, gradient, 1 / 3)
    assert_same(vectors, expected[1])
    assert vectors.isfinite().all() == math.isfinite(special)
    if math.isfinite(special):
        assert torch.equal(messages, expected[0])


def test_values_at_and_just_above_the_thresholds():
    thresholds = np.float32(THRESHOLDS)
    values = torch.full((CHUNK,), 0.01)
    values[0] = 4.24  # makes the scale 1
    values[1:15] = torch.from_numpy(np.append(thresholds, np.nextafter(thresholds, np.inf)))
    error = values.clone()
    message = encode_vector(TRITON, error)
    assert message[0, :2].view(torch.bfloat16) == 1.0
    assert torch.equal(message, encode_vector(HOST, values))
    assert_same(error, values)


def test_the_check_at_startup_passes():
    assert compare_kernels(CPU) == ""


@pytest.fixture
def launched(monkeypatch):
    """Simulate a GPU with the interpreter, and list the kernels that run on it."""
    names = []
    launch = triton_launch.launch

    def note_launch(name, *arguments, **constants):
        names.append(name.rpartition(".")[2])
        launch(name, *arguments, **constants)

    monkeypatch.setattr(triton_launch, "launch", note_launch)
    with one_gpu(monkeypatch, interprets=True):
        with_nccl(monkeypatch)
        yield names


def test_a_training_uses_the_kernels_by_default_and_equals_that_with_torch(launched):
    expected = train("torch", node_of=(0, 0, 1, 1))
    assert not launched
    results = train_with(Dense(wire_dtype="int4", bucket_mib=0.005), node_of=(0, 0, 1, 1))
    assert [parameters for parameters, _ in results] == expected
    assert all("4 (triton) bits" in summary for _, summary in results)
    assert set(launched) == {"encode", "decode"}


def test_sync_rounds_use_the_kernels_and_equal_those_with_torch(launched, monkeypatch):
    rule = DiLoCo(every=1, wire_dtype="int4")
    (found, summary), _ = train_with(rule)
    assert "Triton" not in summary
    monkeypatch.setattr(triton_launch, "find_kernel_failure", lambda *_: "no Triton")
    n_launches = len(launched)
    (expected, summary), _ = train_with(rule)
    assert "no Triton" in summary
    assert found == expected
    assert len(launched) == n_launches > 20


def test_the_dense_start_launches_one_kernel_for_each_hop_and_one_to_decode(launched):
    found = run_dense_start(5000, "cuda", lambda comm, device: TritonInt4Codec(device))
    assert_same(found, run_dense_start(5000, "cpu", lambda comm, device: HOST))
    assert sorted(launched) == 3 * ["decode"] + 3 * 2 * ["encode"]
