"""Tests the prefetching training data loader."""

from __future__ import annotations

import threading
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from hpctrain.data.array_dataset import InMemoryArrayDataset
from hpctrain.data.loading import loader as loader_module
from hpctrain.data.loading.loader import PrefetchingLoader, RankBatch
from hpctrain.data.loading.sampler import GlobalBatchSampler
from hpctrain.errors import ConfigError, DataError

N = 50


@pytest.fixture(autouse=True)
def prefetch_small_batches(monkeypatch):
    monkeypatch.setattr(loader_module, "_DIRECT_BYTES", 0)


def numbered() -> InMemoryArrayDataset:
    """Sample i is the number i; so is its target."""
    return InMemoryArrayDataset(np.arange(N, dtype=np.float32)[:, None], np.arange(N))


def loader(samples=None, rank=0, size=1, **options) -> PrefetchingLoader:
    return PrefetchingLoader(samples or numbered(), GlobalBatchSampler(N, 4, rank, size), **options)


def numbers(batch: RankBatch) -> list[int]:
    return [int(t) for _, targets in batch.micro_batches for t in targets]


@pytest.mark.parametrize("prefetch", [1, 3])
def test_prefetching_does_not_change_the_batches(prefetch):
    with loader(prefetch=0) as plain, loader(prefetch=prefetch) as ahead:
        for batch_global in [8, 8, 8, 5, 5, 30, 8, 8, 8, 8, 8, 1, 60, 60, 7]:
            expected, got = plain.next_batch(batch_global), ahead.next_batch(batch_global)
            assert numbers(got) == numbers(expected)
            assert (got.epoch, got.batch_global) == (expected.epoch, expected.batch_global)
            assert got.starts_epoch == expected.starts_epoch
            assert ahead.state() == plain.state()
            assert ahead.samples_seen == plain.samples_seen
        assert got.epoch >= 2


def test_small_batches_in_memory_need_no_thread(monkeypatch):
    monkeypatch.setattr(loader_module, "_DIRECT_BYTES", 6 * numbered().nbytes // N)
    in_own_thread = {}

    class Watched(InMemoryArrayDataset):
        def batch(self, indices, epoch):
            in_own_thread[len(indices)] = threading.current_thread() is threading.main_thread()
            return super().batch(indices, epoch)

    samples = Watched(numbered().inputs, numbered().targets)
    with loader(size=2, prefetch=0) as plain, loader(samples, size=2) as ahead:
        for batch_global in [12, 14, 2]:
            assert numbers(ahead.next_batch(batch_global)) == numbers(
                plain.next_batch(batch_global)
            )
    assert in_own_thread == {6: True, 7: False, 1: True}


@pytest.mark.parametrize("prefetch", [0, 2])
def test_samples_left_limits_batches_and_prefetching(prefetch):
    loaded: list[int] = []

    class Counting(InMemoryArrayDataset):
        def batch(self, indices, epoch):
            loaded.append(len(indices))
            return super().batch(indices, epoch)

    left, served = 27, []
    with loader(Counting(numbered().inputs, numbered().targets), prefetch=prefetch) as source:
        while left:
            served += numbers(batch := source.next_batch(10, left))
            left -= batch.batch_global
    assert served == numbers(loader(prefetch=0).next_batch(27))
    assert loaded == [10, 10, 7]


def test_state_excludes_prefetched_batches():
    with loader(prefetch=4) as first:
        for _ in range(3):
            first.next_batch(8)
        state = first.state()
        expected = [numbers(first.next_batch(8)) for _ in range(4)]
    with loader(prefetch=4) as second:
        second.next_batch(31)  # makes ahead from a place that load_state leaves
        second.load_state(state)
        assert [numbers(second.next_batch(8)) for _ in range(4)] == expected


@pytest.mark.parametrize(("samples", "sizes"), [(10, [4, 3, 3]), (9, [3, 3, 3]), (4, [4])])
def test_a_batch_is_split_into_contiguous_micro_batches(samples, sizes):
    with loader(micro_batch=4) as source:
        batch = source.next_batch(samples)
        assert [len(targets) for _, targets in batch.micro_batches] == sizes
        assert batch.batch_local == samples
        for inputs, targets in batch.micro_batches:
            assert inputs[:, 0].tolist() == targets.tolist()
            assert inputs.is_contiguous()


def test_ranks_share_a_batch_and_some_may_have_none():
    batches = []
    for rank in range(4):
        with loader(rank=rank, size=4) as source:
            batches.append(source.next_batch(3))
    assert sorted(b.batch_local for b in batches) == [0, 1, 1, 1]
    empty = next(b for b in batches if b.batch_local == 0)
    assert (empty.micro_batches, empty.batch_global) == ((), 3)
    assert [i for b in batches for i in numbers(b)] == numbers(loader(prefetch=0).next_batch(3))


@pytest.mark.parametrize("prefetch", [0, 1, 2])
def test_a_read_error_propagates_and_no_sample_is_skipped(prefetch):
    class Failing(InMemoryArrayDataset):
        broken = True

        def batch(self, indices, epoch):
            if Failing.broken and 13 in indices:
                raise DataError("sample 13 is unreadable")
            return super().batch(indices, epoch)

    reference = loader(prefetch=0)
    with loader(Failing(numbered().inputs, numbered().targets), prefetch=prefetch) as source:
        place = numbers(loader(prefetch=0).next_batch(N)).index(13)
        got = [numbers(source.next_batch(7)) for _ in range(place // 7)]
        with pytest.raises(DataError, match="^sample 13 is unreadable$"):
            source.next_batch(7)
        assert source.samples_seen == 7 * len(got)
        Failing.broken = False
        got += [numbers(source.next_batch(7)) for _ in range(2)]
        assert 13 in got[-2]
    assert got == [numbers(reference.next_batch(7)) for _ in got]


def test_a_request_for_zero_samples_is_refused():
    with loader() as source, pytest.raises(ConfigError, match="at least one sample"):
        source.next_batch(0)


def test_close_joins_the_thread():
    before = set(threading.enumerate())  # other tests may have left some behind

    def new_threads() -> list[str]:
        return [thread.name for thread in set(threading.enumerate()) - before]

    with loader(prefetch=2) as source:
        source.next_batch(5)
        assert [name.startswith("hpctrain-loader") for name in new_threads()] == [True]
    source.close()
    assert new_threads() == []
    with loader(prefetch=0) as source:
        source.next_batch(5)
        assert new_threads() == []


def test_the_next_batch_is_prefetched_in_the_background():
    loaded = threading.Event()
    calls = []

    class Watched(InMemoryArrayDataset):
        def batch(self, indices, epoch):
            calls.append(threading.current_thread() is threading.main_thread())
            if len(calls) == 2:
                loaded.set()
            return super().batch(indices, epoch)

    with loader(Watched(numbered().inputs, numbered().targets), prefetch=1) as source:
        source.next_batch(5)
        assert loaded.wait(20)  # nobody asked for the second batch
    assert not any(calls)


@pytest.mark.parametrize("processes", [0, 4])
def test_only_one_micro_batch_is_prefetched_to_the_gpu(processes, monkeypatch):
    sent, loaded = [], threading.Semaphore(0)

    class FakeCopier:
        def __init__(self, *_):
            self.set_current_cuda_device = lambda: None
            self.start_copy_to_gpu = lambda inputs, targets: (
                sent.append(len(targets)) or SimpleNamespace()
            )

    class Counted(InMemoryArrayDataset):
        def read_raw_batch(self, indices, epoch):
            loaded.release()
            return super().read_raw_batch(indices, epoch)

    monkeypatch.setattr("hpctrain.data.loading.loader.AsyncGpuCopier", FakeCopier)
    monkeypatch.setattr(torch.Tensor, "pin_memory", lambda self: self)
    samples = Counted(numbered().inputs, numbered().targets)
    options = {"processes": processes, "device": torch.device("cuda"), "micro_batch": 2}
    with loader(samples, **options) as source:
        source.next_batch(3)
        for _ in range(1 + (2 * processes or 1)):
            assert loaded.acquire(timeout=20)
    assert sent == [2, 2]


@pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device")
def test_batches_arrive_unchanged_on_the_gpu():
    device = torch.device("cuda", 0)
    with loader(micro_batch=4, device=device) as source, loader(prefetch=0) as plain:
        for _ in range(20):
            batch = source.next_batch(10)
            assert all(t.device == device for pair in batch.micro_batches for t in pair)
            assert numbers(batch) == numbers(plain.next_batch(10))
