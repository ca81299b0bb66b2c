"""What the sample of the weights shows of a script's edits."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from hpctrain.params.flat import FlatModel
from hpctrain.state import Placed
from hpctrain.sync.weight_watcher import WeightWatcher
from tests.support.fake_gpu import GPU, one_gpu


def draw(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def find_set(watcher, positions=None):
    watcher.check(positions)
    return watcher.take_flags(0).nonzero()[0].tolist()


@pytest.mark.parametrize("width", [251, 256])
def test_every_row_and_column_of_a_large_matrix_is_seen(width):
    weight = nn.Parameter(draw(260, width))
    watcher = WeightWatcher([weight], 1)
    for line in (*weight.data, *weight.data.T):
        line.add_(1.0)
        assert find_set(watcher) == [0]
    assert find_set(watcher) == []


def test_optimizers_with_interleaved_parameters_and_dtypes_are_kept_apart(monkeypatch):
    with one_gpu(monkeypatch) as gpu:
        dtypes = [torch.float32, torch.bfloat16, torch.bfloat16, torch.float32, torch.float32]
        sizes = [900, 5, 700, 1, 0]
        weights = [draw(n).to(GPU, dtype) for n, dtype in zip(sizes, dtypes, strict=True)]
        watcher = WeightWatcher(weights, 1)
        for _ in range(2):
            waits = gpu.waits
            for positions in (0, 1), (3, 2), (4,):
                watcher.check(positions)
                weights[positions[0]].add_(0.1)
                watcher.record_step(positions)
        assert gpu.waits == waits
        assert find_set(watcher) == []
        weights[0].zero_()
        weights[2].zero_()
        assert find_set(watcher, (3, 2)) == [2]
        assert find_set(watcher, (0, 1)) == [0]


def test_another_memory_format_is_no_edit_and_hides_none():
    layer = nn.Conv2d(8, 8, 3, bias=False).to(memory_format=torch.channels_last)
    vector_P = FlatModel(layer).params_P
    watcher = WeightWatcher([layer.weight], 1, vector_P)
    layer.weight.data = layer.weight.data.contiguous()
    resumed = WeightWatcher([layer.weight], 1)
    resumed.load_state(watcher.state())
    assert find_set(watcher) == find_set(resumed) == []
    layer.weight.data.add_(1.0)
    assert find_set(watcher) == find_set(resumed) == [0]


@pytest.mark.parametrize("stride", [1, 16], ids=["dense", "sparse"])
def test_normalizing_the_rows_after_each_update_is_no_edit(stride):
    weight = nn.functional.normalize(draw(1024, 64))
    watcher = WeightWatcher([weight], 1)
    for step in range(32):
        rows = weight[step % stride :: stride]
        rows.add_(draw(*rows.shape, seed=step), alpha=0.01)
        watcher.record_step((0,))
        weight.copy_(nn.functional.normalize(weight))
        assert find_set(watcher) == []


def test_a_checkpoint_of_release_0_4_keeps_its_pending_flags():
    state = WeightWatcher([draw(9), draw(9)], 1).state()
    del state.tensors["sample"], state.tensors["rounding"], state.counters["channels_last"]
    state.tensors["sketch"] = Placed(draw(2, 127))
    state.tensors["was_set"] = Placed(torch.tensor([[0.0, 1.0]]))
    weights = [draw(9), draw(9)]
    watcher = WeightWatcher(weights, 1)
    weights[0].add_(1.0)  # the model is restored first
    watcher.load_state(state)
    assert find_set(watcher) == [1]
