"""The counts of `benchmarks.gpu.counts` hold for a smaller model of the same shape."""

import pytest
import torch

from benchmarks.gpu.counts import int4, rounds
from benchmarks.gpu.counts.counter import DeviceCounter
from benchmarks.gpu.counts.job import Job
from hpctrain.exchange import Dense
from hpctrain.sync import DiLoCo, Leader, OrthoLoCo, SparseLoCo
from hpctrain.transport import nccl_reducer


def test_the_counter_sees_operations_transfers_and_memory():
    x = torch.empty(100, device="meta")
    with DeviceCounter() as counter:
        for _ in range(2):
            (x + x).view(10, 10).mul_(2)
        assert counter.operations == {"add": 2, "mul_": 2}
        assert counter.traffic_bytes == 2 * (3 + 2) * 400
        x[:10].copy_(x[:10].cpu() * 2)
        x[0].item()
    assert counter.transfer_bytes == 40 + 40 + 4
    assert counter.peak_bytes == {"device": 400, "host": 80}


@pytest.mark.parametrize(
    ("kernel", "max_operations", "max_traffic"), [("torch", 4000, 180), ("triton", 1000, 45)]
)
def test_a_4_bit_step_stays_within_its_operation_and_traffic_limits(
    kernel, max_operations, max_traffic
):
    job = Job(width=768, vocabulary=18_864)
    operations, traffic = int4.count_step(job, Dense(wire_dtype="int4", gpu_kernel=kernel))
    assert max_operations / 3 < operations <= max_operations
    assert max_traffic / 3 < traffic <= max_traffic


@pytest.mark.parametrize(
    "rule",
    [SparseLoCo(), DiLoCo(), OrthoLoCo(rule="scheduled"), Leader()],
    ids=lambda rule: rule.kind,
)
def test_a_sync_round_stays_within_its_transfer_and_memory_limits(rule):
    counts = rounds.count_round(Job(layers=8), rule)
    if rule.kind == "sparseloco":
        assert 0.05 < counts.transfer_bytes / counts.n_params < 0.15
    else:
        assert counts.transfer_bytes < 1000
    assert counts.host <= 0.5
    assert 1 <= counts.device <= 4


@pytest.mark.parametrize("vocabulary", [50_304, 128_256])
def test_no_owner_of_matrices_receives_over_twice_the_mean(vocabulary):
    received = rounds.count_owner_bytes(Job(nodes=32, vocabulary=vocabulary))
    assert 0 < max(received) <= 2 * sum(received) / len(received)


def test_4_bit_kernels_run_during_the_transfers_of_a_neighboring_bucket(monkeypatch):
    events = []
    monkeypatch.setattr(DeviceCounter, "record", lambda _, name, *__: events.append(name))
    monkeypatch.setattr(nccl_reducer, "_wait_for_result", lambda _, x: events.append("wait") or x)
    config = Dense(wire_dtype="int4", gpu_kernel="triton", bucket_mib=0.2)
    int4.count_step(Job(layers=1, width=64, vocabulary=64), config)
    assert "all-gather encode wait all-gather all-to-all decode wait encode" in " ".join(events)
