"""The Triton kernels against the CPU codec. `test_int4_fused.py` runs this in the interpreter."""

from __future__ import annotations

import math
import threading

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from hpctrain.compress.int4.codec import Int4Codec
from hpctrain.compress.int4.levels import CHUNK, THRESHOLDS
from hpctrain.research.exchange import fused_codec as int4_fused
from tests.support.fake_gpu import one_gpu
from tests.support.fake_gpu_nccl import with_nccl
from tests.support.int4_training import CPU, train

pytestmark = pytest.mark.filterwarnings("ignore::RuntimeWarning")  # NumPy's, of inf and NaN
HOST = Int4Codec()


def assert_same(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=0, equal_nan=True)


def decode_on_host(message, n):
    values = torch.empty(n)
    HOST.decode_and_add(message.numpy(), values, overwrite=True)
    return values


def assert_encoded(message, error, values):
    """Compare a padded slice's message and error with what the CPU codec makes of `values`."""
    n = len(values)
    expected, expected_error = torch.empty_like(message), values.clone()
    HOST.encode(expected_error, expected.numpy())
    assert_same(error[:n], expected_error)
    assert_same(decode_on_host(message, n), decode_on_host(expected, n))
    if expected_error.isfinite().all():
        assert torch.equal(message, expected)
        assert not error[n:].any()


@pytest.mark.parametrize(("slices", "own", "n"), [(1, 0, 1), (2, 0, 1024), (4, 2, 1409)])
@pytest.mark.parametrize("special", [0.0, 1e4, 3e38, math.inf, -math.inf, math.nan])
def test_all_three_give_the_bits_of_the_cpu_codec(slices, own, n, special):
    inputs = torch.randn(2, slices, n) * torch.logspace(-50, 3, n)
    inputs[..., 2 * CHUNK : 3 * CHUNK] = 0.0
    inputs[..., 1::3] = 0.0
    inputs[1, -1, -1] = special
    residual, gradient = F.pad(inputs, (0, -n % CHUNK))
    values = inputs[0] + inputs[1] * (1 / 3)
    codec, error = int4_fused.FusedInt4Codec(), torch.ones_like(residual)

    messages = codec.encode(residual, gradient, 1 / 3, own, error)
    assert_same(error[own, :n], values[own])
    for row in sorted({*range(slices)} - {own}):
        assert_encoded(messages[row], error[row], values[row])
        HOST.decode_and_add(messages[row].numpy(), values[own])

    (total,) = codec.encode_sum(messages, own, error[own])
    assert_encoded(total, error[own], values[own])
    assert decode_on_host(total, n).isfinite().all() == math.isfinite(special)

    length = error.numel() - -n % CHUNK
    expected = torch.cat([decode_on_host(row, error.shape[1]) for row in messages])[:length]
    out = torch.ones(1 + length + CHUNK)
    codec.decode(messages, out[1 : 1 + length])
    assert_same(out, F.pad(expected, (1, CHUNK), value=1.0))


def test_values_at_and_just_above_the_thresholds():
    thresholds = np.float32(THRESHOLDS)
    values = torch.full((CHUNK,), 0.01)
    values[0] = 4.24  # makes the scale 1
    values[1:15] = torch.from_numpy(np.append(thresholds, np.nextafter(thresholds, np.inf)))
    error = values.clone()
    unused = torch.zeros(1, HOST.message_bytes(CHUNK), dtype=torch.uint8)
    (message,) = int4_fused.FusedInt4Codec().encode_sum(unused, 0, error)
    assert message[:2].view(torch.bfloat16) == 1.0
    assert_encoded(message, error, values)


def test_the_check_at_startup_passes():
    assert int4_fused.find_kernel_problem(CPU) == ""


def test_a_training_on_the_simulated_gpu_equals_that_with_torch(monkeypatch):
    launch, lock, launched = int4_fused.launch, threading.Lock(), set()

    def launch_on_host(name, shape, *arguments):
        launched.add(name)
        with lock, torch._C.DisableTorchFunction():  # the interpreter has global state
            plain = [a.as_subclass(torch.Tensor) if torch.is_tensor(a) else a for a in arguments]
            launch(name, shape, *plain)

    monkeypatch.setattr(int4_fused, "launch", launch_on_host)
    monkeypatch.setattr(int4_fused, "find_kernel_problem", lambda _: "")
    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        assert train("triton", node_of=(0, 0, 1, 1)) == train("torch", node_of=(0, 0, 1, 1))
    assert len(launched) == 3
