"""The work of a top-k step on GPUs does not grow with the number of nodes."""

from dataclasses import replace

import pytest

from benchmarks.gpu import topk_host_time
from benchmarks.gpu.counts.job import Job
from benchmarks.gpu.counts.topk import count_step
from hpctrain.compress.topk.sparse_codec import SparseMessageBuffer

JOB = Job(layers=1, width=512, vocabulary=1024)
ONE_BUCKET = 256.0


@pytest.mark.parametrize(
    ("algorithm", "limit"), [("gather", 100), ("owner", 180), ("exclusive", 180)]
)
def test_all_messages_of_a_bucket_are_handled_at_once(algorithm, limit, monkeypatch):
    monkeypatch.delattr(SparseMessageBuffer, "__init__")  # the host's codec of a single message
    few, many = (
        count_step(replace(JOB, nodes=nodes), algorithm=algorithm, bucket_mib=ONE_BUCKET)[0]
        for nodes in (4, 16)
    )
    assert few.operations == many.operations
    assert limit / 2 < few.operations.total() <= limit


def test_only_encoded_messages_reach_the_host():
    """A GPU transfers its quarter of the 1% selection 2.25 times and the whole result once."""
    counter, n_params = count_step(JOB, bucket_mib=ONE_BUCKET)
    assert counter.transfer_bytes == pytest.approx(0.04 * n_params * (2.25 / 4 + 1), rel=0.05)


def test_a_dense_step_sends_the_host_one_number_per_bucket():
    counter, _ = count_step(JOB, density=1.0, bucket_mib=ONE_BUCKET)
    assert counter.transfer_bytes == 4 * counter.operations["all-reduce"] == 8


def test_the_timed_step_makes_as_many_calls_on_16_nodes_as_on_4(monkeypatch):
    monkeypatch.setattr(topk_host_time, "WIDTH", 128)
    monkeypatch.setattr(topk_host_time, "measure_overhead_per_call", lambda: 0.0)
    few, many = (topk_host_time.measure_step(nodes, None)[1] for nodes in (4, 16))
    assert few == many
