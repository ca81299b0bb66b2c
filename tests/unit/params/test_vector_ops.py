"""Norms of vectors that are too long for torch's own on a CPU."""

import pytest
import torch
from torch import nn

from hpctrain.builders.optimizer import build_optimizer
from hpctrain.optimizer import Sgd
from hpctrain.optimizer.param_shard import ParameterShard
from hpctrain.params import vector_ops
from hpctrain.params.flat import FlatModel

LONG = 30_000_001
"""A length at which torch's norm of normally distributed values is 0.2 % too small."""


@pytest.fixture(scope="module")
def long():
    return torch.randn(LONG, generator=torch.Generator().manual_seed(0))


@pytest.mark.slow
@pytest.mark.parametrize("n", [0, 1, 1000, 1 << 21, LONG])
def test_results_match_float64(long, n):
    first, other = long[:n], long[:n].flip(0)
    close = {"rtol": 5e-5, "atol": 0.0}
    torch.testing.assert_close(vector_ops.norm(first), first.double().norm(), **close)
    torch.testing.assert_close(
        vector_ops.distance(first, other), (first - other).double().norm(), **close
    )
    torch.testing.assert_close(vector_ops.dot(first, first), first.double().square().sum(), **close)


def test_a_short_vector_matches_torch_bitwise(long):
    assert float(vector_ops.norm(long[:800_000])) == float(long[:800_000].norm())


@pytest.mark.slow
@pytest.mark.parametrize("sharded", [False, True])
def test_a_long_gradient_is_clipped_to_the_requested_norm(long, sharded):
    flat = FlatModel(nn.ParameterList([torch.zeros(LONG)]))
    flat.grads_P.copy_(long)
    shard = ParameterShard(flat.slices, None) if sharded else None
    build_optimizer(Sgd(momentum=0.0, clip_norm=2.0), flat, shard).step(1.0)
    assert float(flat.params_P.detach().double().norm()) == pytest.approx(2.0, rel=5e-5)


@pytest.mark.parametrize("n", [0, 3, 1 << 21])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
def test_an_empty_vector_is_aligned_like_those_of_torch(n, dtype):
    vector = vector_ops.empty_vector(n, dtype, torch.device("cpu"))
    assert (vector.shape, vector.dtype, vector.storage_offset()) == ((n,), dtype, 0)
    assert vector.untyped_storage().nbytes() == vector.nbytes
    assert vector.data_ptr() % 64 == 0
