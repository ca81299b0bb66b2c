"""The work of a top-k step on GPUs does not grow with the number of nodes, and it fits `plan`."""

from dataclasses import replace

import pytest

from benchmarks.gpu.counts.job import Job
from benchmarks.gpu.counts.topk import _adams_keys, count_peaks, count_step
from hpctrain.analysis.plan.forecast import forecast
from hpctrain.analysis.plan.methods import METHODS
from hpctrain.analysis.plan.network import Network, NetworkLink
from hpctrain.analysis.plan.workload import Workload

JOB = Job(layers=1, width=512, vocabulary=1024)
ONE_BUCKET = 256.0


@pytest.mark.parametrize(
    ("algorithm", "kernel", "limit"),
    [
        ("gather", "auto", 40),
        ("owner", "auto", 60),
        ("gather", "torch", 180),
        ("owner", "torch", 260),
        ("exclusive", "auto", 220),
    ],
)
def test_all_messages_of_a_bucket_are_handled_at_once(algorithm, kernel, limit):
    keys = {"algorithm": algorithm, "gpu_kernel": kernel, "bucket_mib": ONE_BUCKET}
    few, many = (count_step(replace(JOB, nodes=nodes), **keys)[0] for nodes in (4, 16))
    assert few.operations == many.operations
    assert limit / 2 < few.operations.total() <= limit


@pytest.mark.parametrize(("gpus", "most_bytes"), [(4, 48), (1, 75)])
@pytest.mark.parametrize(("job", "most_launches"), [(Job(12, 768), 450), (Job(), 650)])
def test_a_step_with_adams_defaults_has_few_launches_and_passes(
    job, most_launches, gpus, most_bytes
):
    counter, n_params = count_step(replace(job, ranks_per_node=gpus), **_adams_keys(job))
    assert counter.operations.total() <= most_launches
    assert 30 * n_params < counter.traffic_bytes <= most_bytes * n_params


def test_only_encoded_messages_reach_the_host():
    """A GPU transfers its quarter of the 1% selection 2.25 times and the whole result once."""
    counter, n_params = count_step(JOB, bucket_mib=ONE_BUCKET)
    assert counter.transfer_bytes == pytest.approx(0.04 * n_params * (2.25 / 4 + 1), rel=0.05)


def test_a_dense_step_sends_the_host_one_number_per_bucket():
    counter, _ = count_step(JOB, density=1.0, bucket_mib=ONE_BUCKET)
    assert counter.transfer_bytes == 4 * counter.operations["all-reduce"] == 8


def test_the_dense_start_does_no_more_work_on_16_nodes_than_on_4():
    few, many = (
        count_step(replace(JOB, nodes=nodes), dense_steps=2, bucket_mib=ONE_BUCKET)[0]
        for nodes in (4, 16)
    )
    assert many.operations.total() <= 1.1 * few.operations.total()


GIGABIT = Network(NetworkLink(0.0, 1.25e8))
WITHOUT_TABLE = Job(layers=2, width=256, vocabulary=64)
QUARTER_TABLE = Job(layers=1, width=256, vocabulary=1024)
HALF_TABLE = Job(layers=1, width=256, vocabulary=3072)


@pytest.mark.parametrize(
    ("model", "nodes", "gpus", "group_nodes"),
    [
        (WITHOUT_TABLE, 4, 1, 1),
        (WITHOUT_TABLE, 16, 4, 4),
        (HALF_TABLE, 16, 1, 4),
        (HALF_TABLE, 4, 4, 1),
        (QUARTER_TABLE, 4, 4, 3),  # the counted node is alone in its group, and leads all slices
        (HALF_TABLE, 48, 8, 1),
    ],
    ids=["no table", "no table, leaders", "leaders", "four GPUs", "lone leader", "eight GPUs"],
)
def test_the_dense_start_fits_where_later_steps_do_and_plan_covers_both(
    model, nodes, gpus, group_nodes
):
    job = replace(model, nodes=nodes, ranks_per_node=gpus)
    start, later = count_peaks(job, group_nodes=group_nodes, bucket_mib=1.0)
    assert start <= 1.05 * later

    work = Workload(10**9, 0.5, 1000, ranks_per_node=gpus, has_gpus=True)
    (topk,) = (method for method in METHODS if method.name == "topk")
    planned = forecast(work, GIGABIT, topk, nodes, 0).extra_bytes / work.parameters
    assert max(start, later) <= planned
